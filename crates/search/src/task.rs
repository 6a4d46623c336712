//! The steps of a search in one shard. Each runs on a view, and reads a limited number of bytes.
//!
//! A step carries all that it needs, so a leader keeps nothing but the view. The client's node
//! decides whether another one follows.

use crate::document::Document;
use crate::error::shown;
use crate::fields::Fields;
use crate::hash::{self, ReadHash};
use crate::limits::HASH_BYTES_MAX;
use crate::query::Verdict;
use crate::{Content, Error, Hit, Schema, Search, Statistics, WantedPage};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{
    Key, KeyRange, Pages, PlantedFault, Space, Stored, Tag, Timestamp, ValueType, planted_bug,
};
use std::collections::{BTreeMap, BTreeSet};

const FORMAT: u8 = 1;
/// Other reads get the thread after a step has read this much.
const STEP_BYTES: usize = 1 << 20;
/// So many conditions cost as much as reading a document.
const CONDITIONS_PER_READ: usize = 16;
/// A check ends in doubt after reading this many steps' worth of old values.
const CHECK_STEPS_MAX: usize = 4;
const DUE_KEYS_MAX: usize = 128;

/// The keys of one shard at one moment, without those that had expired by then.
pub trait Rows {
    type Error;

    fn get(&self, key: &Key) -> Result<Option<Stored>, Self::Error>;

    /// The first values of this type in the ranges, which are in order. It stops after passing
    /// `bytes_max` bytes of any rows.
    fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
    ) -> Result<Listing, Self::Error>;

    fn has_fault(&self, _fault: PlantedFault) -> bool {
        false
    }
}

pub struct Listing {
    pub rows: Vec<(Key, Stored)>,
    /// The last key that it has passed, if more may follow.
    pub stopped_at: Option<Key>,
}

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
    pub after: Option<Key>,
    pub output: Output,
    /// A match that has expired by this clock conflicts.
    pub checked_until: Timestamp,
    /// A match must have no field that was due at this time.
    pub requested_at: Timestamp,
}

/// What a scan returns besides its counts.
#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Output {
    /// Those of its matches.
    #[default]
    Statistics,
    /// Its best matches. Their scores use these statistics of all shards.
    Hits(Statistics),
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub enum Answer {
    /// No write affects the result, up to this clock of the shard.
    Unchanged(Timestamp),
    /// The result may have changed since the view was taken.
    Conflict,
    Scanned(Scanned),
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
    pub matches: u64,
    /// Documents that meet the conditions, but do not fit the schema.
    pub rejected: u64,
    /// One of them.
    pub rejection: Option<Rejection>,
    pub statistics: Statistics,
    pub hits: Vec<Hit>,
    /// The next step begins after this key. `None` after the last step.
    pub stopped_at: Option<Key>,
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Rejection {
    pub key: Key,
    pub cause: String,
}

/// Why a step ends early.
enum Stop<E> {
    Rows(E),
    Refused(Error),
    NeedsPages(Vec<WantedPage>),
}

impl<E> From<Error> for Stop<E> {
    fn from(error: Error) -> Stop<E> {
        Stop::Refused(error)
    }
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
            Step::Scan(scan) => run.scan(scan),
            Step::Load(keys) => run.load(keys),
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

    fn scan(&mut self, scan: &Scan) -> Result<Answer, Stop<R::Error>> {
        let search = self.search;
        let ranges = self.ranges_after(scan.after.as_ref());
        let Listing { rows, stopped_at } = self
            .rows
            .list(&ranges, search.schema.value_type, self.bytes_max)
            .map_err(Stop::Rows)?;
        let mut scanned = Scanned { stopped_at, ..Scanned::default() };
        let mut ranking = search.ranking();
        let mut due = Vec::new();
        let mut last = None;
        for (key, Stored { head, value }) in rows {
            let Some(document) = self.read_next(&key, head.tag, &value)? else {
                scanned.stopped_at = last;
                break;
            };
            let fields = Fields::new(search.schema, &document);
            match search.query.judge(&fields) {
                Verdict::Mismatch => {}
                Verdict::Rejected => {
                    scanned.rejected += 1;
                    scanned.rejection.get_or_insert_with(|| rejection(&key, &fields));
                }
                Verdict::Match if head.is_expired(scan.checked_until) => {
                    return Ok(Answer::Conflict);
                }
                Verdict::Match if document.has_field_due_at(scan.requested_at) => {
                    due.push(key.clone());
                }
                Verdict::Match => {
                    scanned.matches += 1;
                    match &scan.output {
                        Output::Hits(all) => {
                            ranking.add(search.hit(key.clone(), head.version, &fields, all))
                        }
                        Output::Statistics => {
                            scanned.statistics.count(&search.query.count_terms(&fields))
                        }
                    }
                }
            }
            self.read_bytes += document.finish(key.as_bytes())?;
            last = Some(key);
        }
        if !due.is_empty() {
            due.truncate(DUE_KEYS_MAX);
            return Ok(Answer::Due(due));
        }
        scanned.hits = ranking.into_candidates();
        Ok(Answer::Scanned(scanned))
    }

    fn ranges_after(&self, after: Option<&Key>) -> Vec<KeyRange> {
        let rest_of = |prefix: &Bytes| {
            let range = KeyRange::of_prefix(prefix).in_space(self.task.database);
            match after {
                Some(key) => range.intersection(&range.behind(key.as_bytes())),
                None => range,
            }
        };
        let prefixes = self.search.schema.distinct_prefixes();
        prefixes.iter().map(rest_of).filter(|range| !range.is_empty()).collect()
    }

    fn load(&mut self, keys: &[Key]) -> Result<Answer, Stop<R::Error>> {
        let mut contents = Vec::new();
        for key in keys {
            let stored = self.rows.get(key).map_err(Stop::Rows)?;
            let Some(stored) = stored.filter(|stored| self.is_indexed(stored.head.tag)) else {
                return Ok(Answer::Conflict);
            };
            let Some(document) = self.read_next(key, stored.head.tag, &stored.value)? else {
                break;
            };
            let content = self.search.content(key, &Fields::new(self.search.schema, &document))?;
            self.read_bytes += content.bytes() + document.finish(key.as_bytes())?;
            contents.push(content);
        }
        Ok(Answer::Loaded(contents))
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
        if self.read_bytes >= self.bytes_max {
            return Ok(None);
        }
        match self.read(key, tag, value) {
            Err(Stop::NeedsPages(_)) if !is_first => Ok(None),
            document => document.map(Some),
        }
    }

    fn read(&mut self, key: &Key, tag: Tag, value: &Bytes) -> Result<Document, Stop<R::Error>> {
        let name = || shown(key.as_bytes());
        let invalid = || Error::new(format!("the value of {} is invalid", name())).into();
        let bytes = value.len().saturating_add(Pages::bytes_below(tag, value) as usize);
        self.read_bytes += key.as_bytes().len() + bytes;
        if tag.value_type == ValueType::Json {
            return Document::of_json(value).ok_or_else(invalid);
        }
        if bytes > HASH_BYTES_MAX {
            let subject = format!("the hash {} under the index's prefix", name());
            let error = Error::over_limit(subject, HASH_BYTES_MAX, "bytes");
            return Err(Error::new(format!("{error}: give the index a PREFIX without it")).into());
        }
        let load = |wanted: &WantedPage| {
            let page = match self.task.pages.get(&wanted.key) {
                Some(page) => Some(page.clone()),
                None => self.rows.get(&wanted.key)?.map(|stored| stored.value),
            };
            Ok(page.filter(|page| wanted.accepts(page)))
        };
        match hash::read(tag, value, load).map_err(Stop::Rows)? {
            ReadHash::Whole(hash) => Ok(Document::of_hash(hash)),
            ReadHash::Lacks(pages) => Err(Stop::NeedsPages(pages)),
            ReadHash::Invalid => Err(invalid()),
        }
    }
}

fn rejection(key: &Key, fields: &Fields) -> Rejection {
    let field = fields.first_invalid().expect("the document is rejected");
    let (kind, name) = (field.kind.name(), shown(&field.name));
    Rejection { key: key.clone(), cause: format!("a value does not fit the {kind} field `{name}`") }
}
