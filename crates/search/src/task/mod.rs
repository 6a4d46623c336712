//! The steps of a search in one shard. Each runs on a view, and does a limited amount of work.
//!
//! A step carries all that it needs, so a leader keeps nothing but the view. The client's node
//! decides whether another one follows.
//!
//! | Module | Content |
//! |---|---|
//! | `run` | what the parts share; the second round, and the content of the page |
//! | `scan`, `opened` | walks the segments and the other keys; which entries it trusts |
//! | `collector`, `hits` | the matches of one segment; the best ones |
//! | `bounds`, `vectors` | which of their vectors can be near; their distances |
//! | `gathering` | the rows of a pipeline, and the counts of tags |

mod bounds;
mod collector;
mod gathering;
mod hits;
mod opened;
mod run;
mod scan;
mod vectors;

use crate::aggregate::{Gathered, Pipeline, PipelineText, Value, Wanted};
use crate::meter::Meter;
use crate::query::Plan;
use crate::stop::Stop;
use crate::{
    Content, Edition, Hit, Horizon, LackingHash, Rows, Schema, Search, Statistics, Unreadable,
    WantedPage,
};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::index::IndexId;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{Key, Space, Tag, Timestamp};
use run::Run;
use std::collections::BTreeMap;
use std::ops::Range;

/// That of all answers, and of the tasks of [`Edition::Level6`].
const FORMAT: u8 = 1;
const CURRENT_TASK_FORMAT: u8 = 2;
/// Other reads get the thread after a step has done this much.
const STEP_WORK: usize = 1 << 20;
const INVALID_INDEX: &str = "a row of the index is invalid, so the index is built again: try again";

/// What has happened under the prefixes of the index since the view was taken.
#[derive(Debug, Default)]
pub struct Changes {
    /// In order.
    pub writes: Vec<Write>,
    /// The shard's clock after them.
    pub clock: Timestamp,
}

#[derive(Debug)]
pub struct Write {
    pub key: Key,
    /// `None` if the key was removed.
    pub value: Option<(Tag, Bytes)>,
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Task {
    /// The format of its encoding tells it.
    #[borsh(skip)]
    pub edition: Edition,
    pub index: IndexId,
    pub database: Space,
    /// The words of [`Schema::parse`].
    pub definition: Vec<Bytes>,
    /// The words of [`Search::parse`].
    pub search: Vec<Bytes>,
    pub step: Step,
    /// Those that an earlier [`Answer::NeedsPages`] has asked for. The key of a hash itself
    /// says that one of its pages is lost.
    pub pages: BTreeMap<Key, Bytes>,
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Step {
    /// Finds out whether the [`Changes`] affect the result.
    Check,
    Scan(Scan),
    /// Reads the content of the first keys, at least one.
    Load(Vec<Key>),
    /// Likewise, the values that a pipeline needs. Not in [`Edition::Level6`].
    Values(PipelineText, Vec<Key>),
}

#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Scan {
    /// `None` in the first step.
    pub from: Option<Cursor>,
    pub output: Output,
    /// A match that has expired by this clock conflicts.
    pub checked_until: Timestamp,
    /// A match must have no field that was due at this time.
    pub requested_at: Timestamp,
    /// From the hits of all earlier steps.
    pub horizon: Option<Horizon>,
}

/// What a scan returns besides its counts.
#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Output {
    /// Those of its documents.
    #[default]
    Statistics,
    /// Like [`Output::Ranked`] with these statistics, and with versions.
    Hits(Statistics),
    /// Nothing else. Its query must be `*`.
    Counts,
    /// Its best matches. Not in [`Edition::Level6`].
    Ranked {
        /// Those of all shards, for the scores. `None` if it is the only shard.
        statistics: Option<Statistics>,
        /// They cost a read of each key.
        has_versions: bool,
    },
    /// The first stage of a pipeline, for its matches. Not in [`Edition::Level6`].
    Rows { statistics: Statistics, pipeline: PipelineText, wanted: Wanted },
    /// How many matches have each tag of the field at this position. Not in [`Edition::Level6`].
    Tags(u16),
}

/// Where the next step begins. The client's node returns it to the leader unread.
#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Cursor {
    /// Only leaders of release 0.7 make these two.
    Prefixes(Option<Key>),
    Rows(Vec<Range<Vec<u8>>>, bool, Vec<u8>),
    Own(Bytes),
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Answer {
    /// No write affects the result, up to this clock of the shard.
    Unchanged(Timestamp),
    /// The result may have changed since the view was taken.
    Conflict,
    Scanned(Box<Scanned>),
    Loaded(Vec<Content>),
    /// The step must be repeated with these pages.
    NeedsPages(Vec<WantedPage>),
    /// The search must start again after these hashes are purged.
    Due(Vec<Key>),
    /// The message for the client.
    Refused(String),
    /// In place of [`Answer::NeedsPages`]. Not in [`Edition::Level6`].
    NeedsHash(LackingHash),
    /// In place of [`Answer::Scanned`], for [`Output::Rows`] and [`Output::Tags`].
    Gathered(Box<Scanned>, Gathered),
    /// For each key, one for each source of the pipeline.
    Values(Vec<Vec<Option<Value>>>),
}

#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Scanned {
    /// With `KNN`, it may omit those beyond the horizon.
    pub matches: u64,
    /// Documents that do not fit the schema, whatever the query.
    pub rejected: u64,
    /// One of them, for [`Output::Counts`].
    pub rejection: Option<Rejection>,
    pub statistics: Statistics,
    pub hits: Vec<Hit>,
    /// Those of the first hits, if they are small. That saves a round trip.
    pub contents: Vec<Content>,
    /// Only from the first step: the keys with entries, and whether others have yet to get them.
    pub indexed: u64,
    pub is_backfilling: bool,
    /// `None` after the last step.
    pub next: Option<Cursor>,
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Rejection {
    pub key: Key,
    pub cause: String,
}

impl Answer {
    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, self)
    }

    pub fn decode(bytes: Bytes) -> Result<Answer, DecodeError> {
        decode_with_format(FORMAT, "the answer to a search", bytes)
    }
}

impl Output {
    fn is_of_only_shard(&self) -> bool {
        matches!(self, Output::Ranked { statistics: None, .. })
    }

    fn has_versions(&self) -> bool {
        matches!(self, Output::Hits(_) | Output::Ranked { has_versions: true, .. })
    }
}

impl Task {
    pub fn encode(&self) -> Bytes {
        let is_current = self.edition == Edition::Current;
        encode_with_format(if is_current { CURRENT_TASK_FORMAT } else { FORMAT }, self)
    }

    pub fn decode(bytes: Bytes) -> Result<Task, DecodeError> {
        let (format, edition) = match bytes.first() {
            Some(&FORMAT) => (FORMAT, Edition::Level6),
            _ => (CURRENT_TASK_FORMAT, Edition::Current),
        };
        Ok(Task { edition, ..decode_with_format(format, "the step of a search", bytes)? })
    }

    /// Only [`Step::Check`] has changes.
    ///
    /// # Errors
    /// If the rows cannot be read.
    pub fn run(&self, rows: &dyn Rows, changes: Changes) -> Result<Answer, Unreadable> {
        Ok(match self.try_run(rows, changes) {
            Ok(answer) => answer,
            Err(Stop::Refused(error)) => Answer::Refused(error.to_string()),
            Err(Stop::InvalidIndex) => Answer::Refused(INVALID_INDEX.to_owned()),
            Err(Stop::NeedsPages(hash)) if self.edition == Edition::Level6 => {
                Answer::NeedsPages(hash.pages)
            }
            Err(Stop::NeedsPages(hash)) => Answer::NeedsHash(*hash),
            Err(Stop::Conflict) => Answer::Conflict,
            Err(Stop::Unreadable) => return Err(Unreadable),
        })
    }

    fn try_run(&self, rows: &dyn Rows, changes: Changes) -> Result<Answer, Stop> {
        let schema = Schema::parse(&self.definition)?;
        let search = Search::parse(&schema, &self.search, self.edition)?;
        let pipeline = match &self.step {
            Step::Scan(Scan { output: Output::Rows { pipeline, .. }, .. })
            | Step::Values(pipeline, _) => Some(Pipeline::new(pipeline, &search)?),
            _ => None,
        };
        let run = Run {
            pipeline: pipeline.as_ref(),
            task: self,
            search: &search,
            rows,
            meter: &Meter::new(rows.scale().of(STEP_WORK)),
            plan: &Plan::new(&search),
            shape: &run::shape_of(&search, &self.step),
            has_read_document: false.into(),
        };
        match &self.step {
            Step::Check => run.check(changes),
            Step::Scan(scan) => scan::run(&run, scan),
            Step::Load(keys) => run.load(keys, usize::MAX).map(Answer::Loaded),
            Step::Values(_, keys) => run.values(keys).map(Answer::Values),
        }
    }
}
