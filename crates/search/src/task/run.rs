//! What the parts of one step share, and the steps other than a scan.

use super::collector::{Collector, Goal};
use super::opened::Opened;
use super::{Answer, Changes, Output, Scan, Step, Task, Write};
use crate::aggregate::Pipeline;
use crate::document::Document;
use crate::entry::{Batch, Built, Column, Entry, Shape};
use crate::fields::Fields;
use crate::meter::{Meter, ROW_COST};
use crate::query::Plan;
use crate::request::Property;
use crate::rows::{self, read_cost, read_document, value_bytes};
use crate::segment::Reader;
use crate::stop::Stop;
use crate::{Content, Rows, Scale, Search};
use bytes::Bytes;
use flotilla_types::{Key, KeyHead, Stored, Tag, Version, planted_bug};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

/// A check ends in doubt after this much work.
const CHECK_WORK_MAX: usize = 4 << 20;

pub(super) struct Run<'a> {
    pub(super) task: &'a Task,
    pub(super) search: &'a Search<'a>,
    pub(super) pipeline: Option<&'a Pipeline>,
    pub(super) rows: &'a dyn Rows,
    pub(super) meter: &'a Meter,
    pub(super) plan: &'a Plan<'a>,
    /// That of the segments that it builds.
    pub(super) shape: &'a Shape<'a>,
    pub(super) has_read_document: Cell<bool>,
}

/// Values, of which only matters whether any matches.
pub(super) struct Probe<'r, 'a> {
    run: &'r Run<'a>,
    batch: Batch<'a>,
    count: u32,
}

/// The parts of an entry that the search reads.
pub(super) fn shape_of<'a>(search: &'a Search, step: &Step) -> Shape<'a> {
    let mut columns = Vec::new();
    if search.needs_statistics() {
        columns.push(Column::Length);
    }
    if !search.query.distances.is_empty() {
        columns.push(Column::Batch);
    }
    if search.schema.score_field.is_some() {
        columns.push(Column::Score);
    }
    if let Some(Property::Field(field)) = search.sort_by {
        columns.push(Column::SortValue(field));
    }
    let mut sieve = search.query.sieve();
    if let Step::Scan(Scan { output: Output::Tags(field), .. }) = step {
        sieve.add_tags_of((*field).into());
    }
    Shape { columns, sieve: Some(sieve) }
}

impl<'a> Run<'a> {
    /// A write conflicts if its key matches in the view, or with any new value.
    pub(super) fn check(&self, Changes { mut writes, clock }: Changes) -> Result<Answer, Stop> {
        planted_bug!(self.rows, SearchComparesResults, writes = self.net_effect(writes)?);
        let mut probe = self.probe();
        let mut add = |key: &Key, stored: &Stored| {
            if self.meter.spent() > CHECK_WORK_MAX {
                return Err(Stop::Conflict);
            }
            match self.read(key, stored) {
                Err(Stop::NeedsPages(_)) => Err(Stop::Conflict),
                document => probe.add(&document?),
            }
        };
        for Write { key, value } in &writes {
            let is_indexed = |(tag, _): &&(_, _)| self.is_indexed(*tag);
            let Some((tag, value)) = value.as_ref().filter(is_indexed) else { continue };
            // The changes lack the pages of that moment.
            if tag.has_pages {
                return Err(Stop::Conflict);
            }
            let head = KeyHead::of_value(Version(0), *tag, value, None);
            add(key, &Stored::new(head, value.clone()))?;
        }
        planted_bug!(self.rows, SearchChecksOnlyNewValues, writes.clear());
        for key in BTreeSet::from_iter(writes.iter().map(|write| &write.key)) {
            if let Some(old) = self.find(key)? {
                add(key, &old)?;
            }
        }
        Ok(if probe.has_match()? { Answer::Conflict } else { Answer::Unchanged(clock) })
    }

    /// Only for a planted bug: the writes that a second reading of the shard would notice.
    fn net_effect(&self, writes: Vec<Write>) -> Result<Vec<Write>, Stop> {
        let mut net = Vec::new();
        let last: BTreeMap<_, _> = writes.into_iter().map(|one| (one.key, one.value)).collect();
        for (key, value) in last {
            if self.rows.get(&key)?.map(|old| (old.head.tag, old.value)) != value {
                net.push(Write { key, value });
            }
        }
        Ok(net)
    }

    /// The contents of the first keys: at least one, unless that one's value exceeds `bytes_max`.
    pub(super) fn load(&self, keys: &[Key], bytes_max: usize) -> Result<Vec<Content>, Stop> {
        let mut contents = Vec::new();
        let mut bytes = 0;
        for key in keys {
            let stored = self.rows.get_often(key)?.filter(|own| self.is_indexed(own.head.tag));
            let stored = stored.ok_or(Stop::Conflict)?;
            self.meter.spend(ROW_COST);
            if bytes + value_bytes(&stored) > bytes_max {
                break;
            }
            let Some(document) = self.read_next(key, &stored)? else { break };
            let fields = Fields::new(self.search.schema, &document);
            let content = self.search.content(key, &fields, self.meter)?;
            self.meter.spend(content.bytes() + document.steps());
            bytes += content.bytes();
            contents.push(content);
        }
        Ok(contents)
    }

    pub(super) fn key(&self, name: &[u8]) -> Result<Key, Stop> {
        Key::in_space(self.task.database, name.to_vec()).map_err(|_| Stop::InvalidIndex)
    }

    /// `None` unless it has the type of the index.
    pub(super) fn find(&self, key: &Key) -> Result<Option<Stored>, Stop> {
        let stored = rows::find(self.rows, key, self.search.schema.value_type)?;
        self.meter.spend(ROW_COST);
        Ok(stored)
    }

    fn is_indexed(&self, tag: Tag) -> bool {
        tag.value_type == self.search.schema.value_type
    }

    /// `None` if the step should end before this document. The first one is always read.
    pub(super) fn read_next(&self, key: &Key, stored: &Stored) -> Result<Option<Document>, Stop> {
        if !self.has_read_document.get() {
            return self.read(key, stored).map(Some);
        }
        if self.meter.is_spent() {
            return Ok(None);
        }
        match self.read(key, stored) {
            Err(Stop::NeedsPages(_)) => {
                self.meter.exhaust();
                Ok(None)
            }
            document => document.map(Some),
        }
    }

    pub(super) fn read(&self, key: &Key, stored: &Stored) -> Result<Document, Stop> {
        let document = read_document(self.rows, &self.task.pages, key, stored)?;
        self.meter.spend(read_cost(key, stored));
        self.has_read_document.set(true);
        Ok(document)
    }

    pub(super) fn batch(&self) -> Batch<'a> {
        Batch::new(self.search.schema, self.shape, 0, Scale::default())
    }

    /// Pays for the entry. Returns why it is rejected, if it is.
    pub(super) fn add_to(
        &self,
        batch: &mut Batch,
        key: &Key,
        entry: Entry,
    ) -> Result<Option<String>, Stop> {
        let memory_before = batch.memory_bytes();
        batch.add(key, entry)?;
        let steps = entry.fields.map_or(0, |fields| fields.document().steps());
        self.meter.spend(steps + batch.memory_bytes() - memory_before);
        Ok(entry.fields.and_then(Fields::rejection))
    }

    pub(super) fn open_in_memory(&self, batch: Batch) -> Result<Opened<'a>, Stop> {
        let Built { segment, rows } = batch.build();
        let rows = rows.into_iter().map(|(name, value)| (name, Bytes::from(value)));
        let reader = Reader::new(BTreeMap::from_iter(rows), segment, self.meter);
        Opened::in_memory(self.plan, reader, self.shape)
    }

    pub(super) fn probe(&self) -> Probe<'_, 'a> {
        Probe { run: self, batch: self.batch(), count: 0 }
    }
}

impl Probe<'_, '_> {
    pub(super) fn add(&mut self, document: &Document) -> Result<(), Stop> {
        // A key can have several values, but a segment has each key once.
        self.count += 1;
        let key = self.run.key(&self.count.to_be_bytes())?;
        let fields = Fields::new(self.run.search.schema, document);
        self.run.meter.spend(ROW_COST);
        self.run.add_to(&mut self.batch, &key, Entry { deadline: None, fields: Some(&fields) })?;
        Ok(())
    }

    pub(super) fn has_match(self) -> Result<bool, Stop> {
        if self.batch.is_empty() {
            return Ok(false);
        }
        let scan = Scan::default();
        let mut collector = Collector::new(self.run, &scan, Goal::Counts);
        collector.visit_whole(&self.run.open_in_memory(self.batch)?)?;
        Ok(collector.scanned.matches > 0)
    }
}
