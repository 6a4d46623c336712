//! Verifies that the entries of each index are those of its keys. It needs the memory of the
//! marks, and a few bytes for each id of one segment.

use super::IndexRows;
use super::manifest::{Home, Manifest};
use super::updater::own_document;
use crate::entry::term::{self, Class};
use crate::entry::{Batch, Built, Entry, Shape, TERM_RULES, key_of_vector_row, vector_row};
use crate::fields::Fields;
use crate::meter::Meter;
use crate::segment::postings::{self, Posting};
use crate::segment::{Reader, RowSource};
use crate::stop::{Stop, Valid};
use crate::{Error, Rows, Scale, Schema, Unreadable};
use bytes::Bytes;
use flotilla_types::index::{IndexCounts, IndexPart, IndexStage};
use flotilla_types::{Key, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const LISTED_BYTES_MAX: usize = 1 << 20;

struct Audit<'a> {
    index: IndexRows<'a>,
    schema: &'a Schema,
    shape: &'a Shape<'a>,
    manifest: Manifest,
    marked: BTreeSet<Bytes>,
}

/// Describes the first fault in the rows of any index. The view must hide no key.
///
/// # Errors
/// If the rows cannot be read.
pub fn audit(rows: &dyn Rows) -> Result<Option<String>, Unreadable> {
    let indexes = rows.indexes();
    for (number, index) in indexes.live().filter(|(_, one)| one.scope.term_rules == TERM_RULES) {
        let fault = match check_index(IndexRows { rows, number, index }) {
            Ok(()) => continue,
            Err(Stop::Unreadable) => return Err(Unreadable),
            Err(Stop::Refused(fault)) => fault.to_string(),
            Err(_) => "a row is missing or invalid".to_owned(),
        };
        return Ok(Some(format!("index {}: {fault}", index.scope.name.escape_ascii())));
    }
    Ok(None)
}

fn ensure(holds: bool, fault: impl FnOnce() -> String) -> Result<(), Stop> {
    if holds { Ok(()) } else { Err(Error::new(fault()).into()) }
}

fn check_index(index: IndexRows) -> Result<(), Stop> {
    let schema = index.schema()?;
    let audit = Audit {
        index,
        schema: &schema,
        shape: &Shape::whole(&schema),
        manifest: Manifest::read(&index, index.index.state.progress.counts)?,
        marked: index.marked_keys()?,
    };
    audit.check_counts()?;
    for position in 0..audit.manifest.segments.len() {
        audit.check_segment(position)?;
    }
    audit.check_keys()
}

impl Audit<'_> {
    /// As many homes as live entries exist. So if each entry has its home, each home has its entry.
    fn check_counts(&self) -> Result<(), Stop> {
        let mut counts =
            IndexCounts { stale_bytes: self.manifest.stale_bytes(), ..Default::default() };
        let mut stray = None;
        self.index.scan(&[IndexPart::Homes as u8]..&[u8::MAX], &mut |name, value| {
            counts.bytes += IndexPart::counted_bytes(name, value);
            if name[0] == IndexPart::Homes as u8
                && let Ok(home) = borsh::from_slice::<Home>(value)
            {
                *home.count_in(&mut counts) += 1;
            } else if !self.has_owner(name) {
                stray = Some(name.to_vec());
            }
            ControlFlow::Continue(())
        })?;
        if let Some(name) = stray {
            return ensure(false, || format!("the row {} has no owner", name.escape_ascii()));
        }
        let stated = self.index.index.state.progress.counts;
        ensure(counts == stated, || format!("the rows have {counts:?}, the state {stated:?}"))
    }

    fn has_owner(&self, name: &[u8]) -> bool {
        if name[0] == IndexPart::Segments as u8 {
            let Some(number) = name[1..].first_chunk().copied().map(u64::from_be_bytes) else {
                return false;
            };
            let Manifest { segments, merging, garbage, .. } = &self.manifest;
            // Only a merge in progress knows the number of its output.
            return segments.iter().any(|segment| segment.number == number)
                || garbage.iter().any(|(own, _)| *own == number)
                || !merging.is_empty();
        }
        if name[0] == IndexPart::Vectors as u8 {
            let Some(key) = key_of_vector_row(name) else { return false };
            let is_own = |home: Home| vector_row(0, home.batch, key)[3..] == name[3..];
            return Home::read(&self.index, key).is_ok_and(|home| home.is_some_and(is_own));
        }
        name[0] == IndexPart::Manifest as u8
    }

    fn check_segment(&self, position: usize) -> Result<(), Stop> {
        let segment = self.manifest.segments[position];
        let meter = Meter::unlimited();
        let reader = Reader::new(self.index, segment, &meter);
        let fingerprints = fingerprints(&reader)?;
        let mut words = 0;
        for id in reader.live()?.ids() {
            let key = self.index.key(&reader.key(id)?)?;
            let home = Home::read(&self.index, key.as_bytes())?.valid()?;
            let is_here =
                self.manifest.position_of(home)? == position && reader.id_of(key.as_bytes())? == id;
            ensure(is_here, || format!("{key} has an entry outside of its home"))?;
            words += u64::from(home.words);
            if !self.marked.contains(key.as_bytes()) {
                self.check_entry(&key, home, fingerprints[id])?;
            }
        }
        ensure(words == segment.words, || format!("a segment has {words} words: {segment:?}"))
    }

    fn check_entry(&self, key: &Key, home: Home, fingerprint: u64) -> Result<(), Stop> {
        let Some(stored) = self.index.find(key)? else {
            return ensure(false, || format!("{key} is gone and not marked, but has an entry"));
        };
        // The pages of a hash may have come or gone since it was indexed.
        let Some(document) = own_document(self.index.rows, key, &stored)? else { return Ok(()) };
        let fields = Fields::new(self.schema, &document);
        let mut entry = Entry { deadline: stored.head.end(), fields: None };
        if !stored.head.tag.has_pages || entry.digest() != home.digest {
            entry.fields = Some(&fields);
        }
        let mut batch = Batch::new(self.schema, self.shape, home.batch, Scale::default());
        batch.add(key, entry)?;
        let Built { segment, rows } = batch.build();
        let rows = BTreeMap::from_iter(rows.into_iter().map(|(name, row)| (name, row.into())));
        let mut is_right = entry.digest() == home.digest
            && fingerprints(&Reader::new(&rows, segment, &Meter::unlimited()))? == [fingerprint];
        for (name, vectors) in rows.iter().filter(|(name, _)| name[0] == IndexPart::Vectors as u8) {
            is_right &= self.index.get(name)?.as_ref() == Some(vectors);
        }
        ensure(is_right, || format!("{key} is not marked, and has the entry of another value"))
    }

    fn check_keys(&self) -> Result<(), Stop> {
        let index = self.index.index;
        let awaits_backfill = |key: &Key| match &index.state.progress.stage {
            IndexStage::Backfill { after, .. } => after.as_ref() < Some(key),
            _ => false,
        };
        let mut after = None;
        loop {
            let ranges = self.schema.ranges_after(index.scope.database, after.as_ref());
            let listing =
                self.index.rows.list(&ranges, self.schema.value_type, LISTED_BYTES_MAX)?;
            for (key, _) in listing.rows {
                let is_known = awaits_backfill(&key)
                    || self.marked.contains(key.as_bytes())
                    || Home::read(&self.index, key.as_bytes())?.is_some();
                ensure(is_known, || format!("{key} is not marked, and has no entry"))?;
            }
            after = listing.stopped_at;
            if after.is_none() {
                return Ok(());
            }
        }
    }
}

/// For each id, a sum over its terms and cells. It also checks what the segment's record says of
/// the terms.
fn fingerprints(reader: &Reader) -> Result<Vec<u64>, Stop> {
    let segment = reader.segment();
    let live = reader.live()?;
    let mut sums = vec![0u64; segment.len()];
    let mut terms = reader.terms()?;
    terms.seek(&[])?;
    while let Some(own) = terms.term() {
        let seed = xxh3_64_with_seed(own, 0);
        let is_early = |(class, first): (Class, Timestamp)| {
            term::time_of(class, own).is_some_and(|time| time < first)
        };
        let is_unannounced = term::TIMES.into_iter().zip(segment.first_times).any(is_early)
            || Class::is_exception(own) && !segment.has_exceptions;
        let mut is_valid = true;
        let [list, positions] = terms.list_and_positions()?;
        let add = |Posting { id, count, positions }| {
            let hash = xxh3_64_with_seed(positions, seed.wrapping_add(count as u64));
            sums[id] = sums[id].wrapping_add(hash);
            is_valid &= !(is_unannounced && live.contains(id));
        };
        postings::for_each_posting(&list, &positions, segment.len(), add).valid()?;
        ensure(is_valid, || format!("the record of a segment omits {}", own.escape_ascii()))?;
        terms.advance()?;
    }
    for column in 0..segment.layout.columns {
        reader.for_each_cell(column.into(), &live, |id, cell| {
            sums[id] = sums[id].wrapping_add(xxh3_64_with_seed(cell, column.into()));
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(sums)
}
