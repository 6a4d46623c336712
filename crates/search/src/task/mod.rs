//! The steps of a search in one shard. Each runs on a view, and reads a limited number of bytes.
//!
//! A step carries all that it needs, so a leader keeps nothing but the view. The client's node
//! decides whether another one follows.

mod scan;

pub use scan::Cursor;

use crate::document::Document;
use crate::fields::Fields;
use crate::query::Verdict;
use crate::rows::{Stop, read_document, value_bytes};
use crate::{Content, Hit, Horizon, Rows, Schema, Search, Statistics, WantedPage};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::index::IndexId;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{Key, Space, Stored, Tag, Timestamp, planted_bug};
use std::collections::{BTreeMap, BTreeSet};

const FORMAT: u8 = 1;
/// Other reads get the thread after a step has read this much.
const STEP_BYTES: usize = 1 << 20;
/// So many conditions cost as much as reading a document.
const CONDITIONS_PER_READ: usize = 16;
/// A check ends in doubt after reading this many steps' worth of old values.
const CHECK_STEPS_MAX: usize = 4;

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
    pub index: IndexId,
    pub database: Space,
    /// The words of [`Schema::parse`].
    pub definition: Vec<Bytes>,
    /// The words of [`Search::parse`].
    pub search: Vec<Bytes>,
    pub step: Step,
    /// Those that an earlier [`Answer::NeedsPages`] has asked for.
    pub pages: BTreeMap<Key, Bytes>,
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Step {
    /// Finds out whether the [`Changes`] affect the result.
    Check,
    Scan(Scan),
    /// Reads the content of the first keys, at least one.
    Load(Vec<Key>),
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
    /// Those of its matches.
    #[default]
    Statistics,
    /// Its best matches. Their scores use these statistics of all shards.
    Hits(Statistics),
    /// Nothing else. Its query must be `*`.
    Counts,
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
}

#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Scanned {
    /// With `KNN`, it may omit those beyond the horizon.
    pub matches: u64,
    /// Documents that meet the conditions, but do not fit the schema.
    pub rejected: u64,
    /// One of them.
    pub rejection: Option<Rejection>,
    pub statistics: Statistics,
    pub hits: Vec<Hit>,
    /// Those of the first hits, if they are small. That saves a round trip.
    pub contents: Vec<Content>,
    /// Only from the first step: the keys with index rows, and whether others have yet to get them.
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

struct Run<'a, R> {
    task: &'a Task,
    search: &'a Search<'a>,
    rows: &'a R,
    bytes_max: usize,
    read_bytes: usize,
}

impl Answer {
    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, self)
    }

    pub fn decode(bytes: Bytes) -> Result<Answer, DecodeError> {
        decode_with_format(FORMAT, "the answer to a search", bytes)
    }
}

impl Task {
    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, self)
    }

    pub fn decode(bytes: Bytes) -> Result<Task, DecodeError> {
        decode_with_format(FORMAT, "the step of a search", bytes)
    }

    /// Only [`Step::Check`] has changes.
    ///
    /// # Errors
    /// If the rows cannot be read.
    pub fn run<R: Rows>(&self, rows: &R, changes: Changes) -> Result<Answer, R::Error> {
        match self.try_run(rows, changes) {
            Ok(answer) => Ok(answer),
            Err(Stop::Refused(error)) => Ok(Answer::Refused(error.to_string())),
            Err(Stop::NeedsPages(pages)) => Ok(Answer::NeedsPages(pages)),
            Err(Stop::Conflict) => Ok(Answer::Conflict),
            Err(Stop::Rows(error)) => Err(error),
        }
    }

    fn try_run<R: Rows>(&self, rows: &R, changes: Changes) -> Result<Answer, Stop<R::Error>> {
        let schema = Schema::parse(&self.definition)?;
        let search = Search::parse(&schema, &self.search)?;
        let bytes_max = STEP_BYTES / (1 + search.query.conditions / CONDITIONS_PER_READ);
        let mut run = Run { task: self, search: &search, rows, bytes_max, read_bytes: 0 };
        match &self.step {
            Step::Check => run.check(changes),
            Step::Scan(scan) => scan::run(&mut run, scan),
            Step::Load(keys) => run.load(keys).map(Answer::Loaded),
        }
    }
}

impl<R: Rows> Run<'_, R> {
    /// A write conflicts if its key matches in the view, or with any new value.
    fn check(&mut self, Changes { mut writes, clock }: Changes) -> Result<Answer, Stop<R::Error>> {
        planted_bug!(self.rows, SearchComparesResults, writes = self.net_effect(writes)?);
        for Write { key, value } in &writes {
            if let Some((tag, value)) = value
                // The changes lack the pages of that moment.
                && (self.is_indexed(*tag) && tag.has_pages || self.may_match(key, *tag, value)?)
            {
                return Ok(Answer::Conflict);
            }
        }
        planted_bug!(self.rows, SearchChecksOnlyNewValues, return Ok(Answer::Unchanged(clock)));
        for key in BTreeSet::from_iter(writes.iter().map(|write| &write.key)) {
            if let Some(old) = self.rows.get(key).map_err(Stop::Rows)?
                && self.may_match(key, old.head.tag, &old.value)?
            {
                return Ok(Answer::Conflict);
            }
        }
        Ok(Answer::Unchanged(clock))
    }

    fn may_match(&mut self, key: &Key, tag: Tag, value: &Bytes) -> Result<bool, Stop<R::Error>> {
        if self.read_bytes > CHECK_STEPS_MAX * self.bytes_max {
            return Ok(true);
        }
        if !self.is_indexed(tag) {
            self.read_bytes += value.len();
            return Ok(false);
        }
        match self.read(key, tag, value) {
            Ok(document) => {
                let fields = Fields::new(self.search.schema, &document);
                let is_match = self.search.query.judge(&fields) == Verdict::Match;
                self.read_bytes += document.finish(key.as_bytes())?;
                Ok(is_match)
            }
            Err(Stop::NeedsPages(_)) => Ok(true),
            Err(stop) => Err(stop),
        }
    }

    /// Only for a planted bug: the writes that a second reading of the shard would notice.
    fn net_effect(&self, writes: Vec<Write>) -> Result<Vec<Write>, Stop<R::Error>> {
        let mut net = Vec::new();
        let last: BTreeMap<_, _> = writes.into_iter().map(|one| (one.key, one.value)).collect();
        for (key, value) in last {
            let old = self.rows.get(&key).map_err(Stop::Rows)?;
            if old.map(|old| (old.head.tag, old.value)) != value {
                net.push(Write { key, value });
            }
        }
        Ok(net)
    }

    fn load(&mut self, keys: &[Key]) -> Result<Vec<Content>, Stop<R::Error>> {
        let mut contents = Vec::new();
        for key in keys {
            let stored = self.find(key)?.ok_or(Stop::Conflict)?;
            let Some(document) = self.read_next(key, stored.head.tag, &stored.value)? else {
                break;
            };
            let content = self.search.content(key, &Fields::new(self.search.schema, &document))?;
            self.read_bytes += content.bytes() + document.finish(key.as_bytes())?;
            contents.push(content);
        }
        Ok(contents)
    }

    /// `None` unless it has the type of the index.
    fn find(&self, key: &Key) -> Result<Option<Stored>, Stop<R::Error>> {
        let stored = self.rows.get(key).map_err(Stop::Rows)?;
        Ok(stored.filter(|stored| self.is_indexed(stored.head.tag)))
    }

    fn is_spent(&self) -> bool {
        self.read_bytes >= self.bytes_max
    }

    fn is_indexed(&self, tag: Tag) -> bool {
        tag.value_type == self.search.schema.value_type
    }

    /// `None` if the step should end before this document. The first one is always read.
    fn read_next(
        &mut self,
        key: &Key,
        tag: Tag,
        value: &Bytes,
    ) -> Result<Option<Document>, Stop<R::Error>> {
        let is_first = self.read_bytes == 0;
        if self.is_spent() {
            return Ok(None);
        }
        match self.read(key, tag, value) {
            Err(Stop::NeedsPages(_)) if !is_first => Ok(None),
            document => document.map(Some),
        }
    }

    fn read(&mut self, key: &Key, tag: Tag, value: &Bytes) -> Result<Document, Stop<R::Error>> {
        self.read_bytes += key.as_bytes().len() + value_bytes(tag, value);
        read_document(self.rows, &self.task.pages, key, tag, value)
    }
}
