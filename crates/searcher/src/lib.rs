//! Defines indexes, and runs searches over all shards (decision 112), for Redis and HTTP alike.
//!
//! Like `feed`, this crate has futures without a runtime, so the simulation runs the same code.
//!
//! | Module | Content |
//! |---|---|
//! | `definitions`, `aliases` | creates, reads, alters and drops indexes; their further names |
//! | `views` | the two rounds that give all shards one moment; the steps on their views |
//! | `evaluation` | repeats a search until it is exact, and merges the results of the shards |
//! | `aggregation` | pipelines, facets and fused rankings |

mod aggregation;
mod aliases;
mod definitions;
mod evaluation;
mod views;

pub use aggregation::{Facets, Ranked, TagCounts};
pub use aliases::AliasChange;
pub use definitions::{Access, Index};
pub use evaluation::{Counts, Results, Versions};

use bytes::Bytes;
use flotilla_gateway::{Admission, Gateway, PendingResult, TypedRequest};
use flotilla_protocol::request::{Failure, LARGE_REQUEST_BYTES};
use flotilla_search::{Edition, Search, Statement};
use flotilla_types::{Feature, Rng};
use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub struct Searcher<'a> {
    pub node: Rc<dyn Gateway>,
    pub admission: &'a Arc<Admission>,
    /// The most memory for the results of one search.
    pub result_bytes_max: usize,
    /// For each request that reads or writes a definition.
    pub timeout: Duration,
    /// The ids of indexes come from it, so it must be random for each start of each node.
    pub rng: &'a RefCell<Rng>,
}

#[derive(Debug)]
pub enum Error {
    /// A definition, a query or a key is invalid, or exceeds a limit.
    Refused(String),
    /// The results need more than this many bytes.
    TooManyResults(usize),
    /// With the name of the index.
    Absent(Bytes),
    Exists,
    /// The name no longer stands for the index as it was loaded. Nothing has happened, so the
    /// caller loads it again, and repeats its work.
    Changed,
    Failed(Failure),
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        Error::Failed(failure)
    }
}

impl From<flotilla_search::Error> for Error {
    fn from(error: flotilla_search::Error) -> Error {
        Error::Refused(error.to_string())
    }
}

impl Searcher<'_> {
    /// Parses the words of `FT.SEARCH` with the meaning that all leaders give them.
    pub fn parse<'s>(&self, index: &'s Index, words: Vec<Bytes>) -> Result<Statement<'s>, Error> {
        let is_current = self.node.allows(Feature::RedisSearches);
        let edition = if is_current { Edition::Current } else { Edition::Level6 };
        Ok(Statement { search: Search::parse(&index.schema, &words, edition)?, words })
    }

    /// For what nodes of an earlier format level lack, such as facets.
    pub fn check_level(&self, subject: &str) -> Result<(), Error> {
        let feature = Feature::RedisSearches;
        if self.node.allows(feature) {
            Ok(())
        } else {
            Err(Error::Refused(feature.refusal(subject)))
        }
    }

    fn submit<T>(
        &self,
        request: TypedRequest<T>,
        timeout: Duration,
    ) -> Result<PendingResult<T>, Failure> {
        // The caller has a permit for what a large request contains.
        let bytes = Some(request.request().bytes()).filter(|bytes| *bytes <= LARGE_REQUEST_BYTES);
        let permit = self.admission.admit_bytes(bytes.unwrap_or(0))?;
        Ok(request.send_by_effect(Rc::clone(&self.node), Some(permit), timeout))
    }

    async fn request<T>(&self, request: TypedRequest<T>) -> Result<T, Failure> {
        self.submit(request, self.timeout)?.await
    }

    fn random_number(&self) -> u64 {
        self.rng.borrow_mut().next_u64()
    }
}
