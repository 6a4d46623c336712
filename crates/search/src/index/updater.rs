//! Gives some keys the entries of their present values: it deletes their old entries, and adds the
//! new ones as one segment.

use super::IndexRows;
use super::changed_rows::ChangedRows;
use super::manifest::{Home, Manifest, encode};
use crate::document::Document;
use crate::entry::term::{self, Class};
use crate::entry::{Batch, Built, Entry, Shape, vector_row};
use crate::fields::Fields;
use crate::meter::{Meter, ROW_COST};
use crate::rows::{read_cost, read_document};
use crate::segment::{Bitmap, NEVER, Part, Reader, RowSource, postings};
use crate::stop::{Stop, Valid};
use crate::{Kind, Rows, Schema};
use flotilla_types::index::IndexCounts;
use flotilla_types::{Key, Stored, Timestamp, planted_bug};
use std::collections::{BTreeMap, BTreeSet};

pub(super) struct Updater<'a, 'c> {
    /// Whether a hash that lacks pages must wait. Otherwise it is unlisted.
    pub(super) awaits_pages: bool,
    index: IndexRows<'a>,
    schema: &'a Schema,
    manifest: &'a mut Manifest,
    changes: &'a mut ChangedRows<'c>,
    counts: IndexCounts,
    batch: Batch<'a>,
    updated: BTreeSet<Key>,
    /// By the positions of their segments: the keys whose entries it deletes, and their words.
    retired: BTreeMap<usize, Vec<(Key, u32)>>,
}

/// `None` if it is a hash that lacks pages.
pub(super) fn own_document(
    rows: &dyn Rows,
    key: &Key,
    stored: &Stored,
) -> Result<Option<Document>, Stop> {
    match read_document(rows, &BTreeMap::new(), key, stored) {
        Err(Stop::NeedsPages(_)) => Ok(None),
        document => document.map(Some),
    }
}

impl<'a, 'c> Updater<'a, 'c> {
    pub(super) fn new(
        index: IndexRows<'a>,
        schema: &'a Schema,
        shape: &'a Shape<'a>,
        manifest: &'a mut Manifest,
        changes: &'a mut ChangedRows<'c>,
        counts: IndexCounts,
    ) -> Updater<'a, 'c> {
        Updater {
            awaits_pages: false,
            index,
            schema,
            batch: Batch::new(schema, shape, manifest.next_number(), index.rows.scale()),
            manifest,
            changes,
            counts,
            updated: BTreeSet::new(),
            retired: BTreeMap::new(),
        }
    }

    pub(super) fn schema(&self) -> &'a Schema {
        self.schema
    }

    /// Whether it has updated the key.
    pub(super) fn has(&self, key: &Key) -> bool {
        self.updated.contains(key)
    }

    pub(super) fn delete_marks(&mut self, row: Vec<u8>) {
        self.changes.replace(row, Some(&[]), None);
    }

    /// Returns false if the key must wait. Each key may be updated once.
    pub(super) fn update(
        &mut self,
        key: Key,
        stored: Option<Stored>,
        meter: &Meter,
    ) -> Result<bool, Stop> {
        meter.spend(2 * (ROW_COST + key.as_bytes().len()));
        let old = Home::read(&self.index, key.as_bytes())?;
        if let Some(stored) = stored {
            meter.spend(read_cost(&key, &stored));
            let document = own_document(self.index.rows, &key, &stored)?;
            if document.is_none() && self.awaits_pages {
                return Ok(false);
            }
            let fields = document.as_ref().map(|document| Fields::new(self.schema, document));
            let entry = Entry { deadline: stored.head.end(), fields: fields.as_ref() };
            let memory_before = self.batch.memory_bytes();
            self.replace(&key, old, entry, meter)?;
            meter.spend(self.batch.memory_bytes() - memory_before);
            meter.spend(document.as_ref().map_or(0, Document::steps));
        } else {
            self.set_home(&key, old, None, meter)?;
        }
        assert!(self.updated.insert(key), "a batch has one entry for each key");
        Ok(true)
    }

    fn replace(
        &mut self,
        key: &Key,
        old: Option<Home>,
        entry: Entry,
        meter: &Meter,
    ) -> Result<(), Stop> {
        let mut digest = entry.digest();
        planted_bug!(self.index.rows, DeadlineNotIndexed, {
            digest = Entry { deadline: None, ..entry }.digest();
        });
        if old.is_some_and(|old| old.digest == digest) {
            return Ok(());
        }
        let words = self.batch.add(key, entry)?;
        let is_rejected = entry.fields.is_some_and(Fields::is_rejected);
        let new = Home { batch: self.manifest.next_number(), words, is_rejected, digest };
        self.set_home(key, old, Some(new), meter)
    }

    fn set_home(
        &mut self,
        key: &Key,
        old: Option<Home>,
        new: Option<Home>,
        meter: &Meter,
    ) -> Result<(), Stop> {
        let [old_row, new_row] = [old, new].map(|home| home.as_ref().map(encode));
        self.changes.replace(Home::row(key.as_bytes()), old_row.as_deref(), new_row);
        if let Some(new) = new {
            *new.count_in(&mut self.counts) += 1;
        }
        let Some(old) = old else { return Ok(()) };
        planted_bug!(self.index.rows, OldEntryKept, {
            if new.is_some() {
                return Ok(());
            }
        });
        let count = old.count_in(&mut self.counts);
        *count = count.checked_sub(1).valid()?;
        let position = self.manifest.position_of(old)?;
        self.retired.entry(position).or_default().push((key.clone(), old.words));
        for (field, definition) in self.schema.fields.iter().enumerate() {
            if let Kind::Vector(_) = definition.kind {
                let name = vector_row(field, old.batch, key.as_bytes());
                let row = self.changes.get(&name)?;
                meter.spend(ROW_COST + name.len() + row.as_ref().map_or(0, |row| row.len() / 8));
                self.changes.replace(name, row.as_deref(), None);
            }
        }
        Ok(())
    }

    /// Returns the new counts of keys.
    pub(super) fn finish(mut self, meter: &Meter) -> Result<IndexCounts, Stop> {
        for (position, keys) in std::mem::take(&mut self.retired) {
            self.delete_entries(position, keys, meter)?;
        }
        if !self.batch.is_empty() {
            let Built { segment, rows } = self.batch.build();
            assert_eq!(segment.number, self.manifest.take_number(), "no merge began meanwhile");
            meter.spend(rows.len() * ROW_COST / 4);
            self.changes.add(rows);
            self.manifest.segments.push(segment);
        }
        Ok(self.counts)
    }

    fn delete_entries(
        &mut self,
        position: usize,
        mut keys: Vec<(Key, u32)>,
        meter: &Meter,
    ) -> Result<(), Stop> {
        let segment = &mut self.manifest.segments[position];
        let reader = Reader::new(&*self.changes, *segment, meter);
        let mut deleted = reader.deleted()?;
        keys.sort_unstable();
        for (key, words) in keys {
            let id = Some(reader.id_of(key.as_bytes())?).filter(|id| !deleted.contains(*id));
            deleted.insert(id.valid()?);
            segment.words = segment.words.checked_sub(words.into()).valid()?;
            segment.deleted += 1;
        }
        // Otherwise each search would pass the terms of the keys that have expired.
        for (time, class) in segment.first_times.iter_mut().zip(term::TIMES) {
            if *time != NEVER {
                *time = first_live_time(&reader, class, *time, &deleted)?;
            }
        }
        drop(reader);
        self.changes.set(segment.row(Part::Deleted, 0), Some(deleted.encode()))
    }
}

fn first_live_time(
    reader: &Reader,
    class: Class,
    from: Timestamp,
    deleted: &Bitmap,
) -> Result<Timestamp, Stop> {
    let mut terms = reader.terms()?;
    terms.seek(&term::of_time(class, from))?;
    while let Some(time) = terms.term().and_then(|own| term::time_of(class, own)) {
        let mut is_live = false;
        let note = |id, _| {
            is_live |= !deleted.contains(id);
            Some(())
        };
        terms.with_list(|list| postings::for_each(list, reader.segment().len(), note))?.valid()?;
        if is_live {
            return Ok(time);
        }
        terms.advance()?;
    }
    Ok(NEVER)
}
