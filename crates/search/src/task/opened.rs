//! Divides the entries of a segment into those that a search trusts, those whose keys it must read,
//! and those that it does not see.

use crate::entry::term::{self, Class};
use crate::entry::{Column, Shape};
use crate::index::{Home, IndexRows, Manifest};
use crate::meter::{Meter, ROW_COST};
use crate::query::{Matcher, Plan};
use crate::segment::{Bitmap, Reader};
use crate::stop::{Stop, Valid};
use bytes::Bytes;
use flotilla_types::index::{IndexStage, LAG_COST_MAX};
use flotilla_types::{Key, Slot, Slots, Timestamp, planted_bug};
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{ControlFlow, Range};

/// Each step reads all marks. With more, and above twice the usual lag, it reads the prefixes.
const MARKS_MAX: u64 = 1_000;

/// The segments of an index, in a view.
pub(super) struct StoredIndex<'a> {
    index: IndexRows<'a>,
    manifest: Manifest,
    /// During a backfill, the segments answer only for the keys up to this one.
    pub(super) last_key: Option<&'a Key>,
    /// The names of the marked keys among those.
    pub(super) marked: BTreeSet<Bytes>,
    /// The same, by the positions of the segments with their entries.
    outdated: Option<BTreeMap<usize, Vec<Bytes>>>,
}

pub(super) struct Opened<'a> {
    pub(super) matcher: Matcher<'a>,
    pub(super) rejected: Bitmap,
    /// The entries that are unlisted, or have a field that is due. Their keys must be read.
    pub(super) untrusted: Bitmap,
    /// `None` in memory. Otherwise its index, and the batches in the names of its vectors.
    pub(super) stored: Option<(IndexRows<'a>, Range<u64>)>,
    /// See [`Matcher::possible_matches`]. All portions of a step share them.
    pub(super) possible: OnceCell<Bitmap>,
}

/// The entries with a time of this class up to `last`. Deleted ones may be missing.
pub(super) fn ids_until(reader: &Reader, class: Class, last: Timestamp) -> Result<Bitmap, Stop> {
    let first = reader.segment().first_times[class as usize];
    if first > last {
        return Ok(Bitmap::none(reader.segment().len()));
    }
    reader.ids_in(&(term::of_time(class, first)..term::after(term::of_time(class, last))))
}

impl<'a> StoredIndex<'a> {
    /// `None` if it is quicker to read all keys.
    pub(super) fn open(index: IndexRows<'a>) -> Result<Option<StoredIndex<'a>>, Stop> {
        let progress = &index.index.state.progress;
        let lag = index.index.lag();
        let last_key = match &progress.stage {
            _ if lag.keys > MARKS_MAX && lag.cost() > 2 * LAG_COST_MAX => return Ok(None),
            IndexStage::Complete => None,
            IndexStage::Backfill { after: Some(last), .. } => Some(last),
            IndexStage::Backfill { after: None, .. } | IndexStage::Dropped { .. } => {
                return Ok(None);
            }
        };
        let mut marked = index.marked_keys()?;
        marked.retain(|name| last_key.is_none_or(|last| &name[..] <= last.as_bytes()));
        let manifest = Manifest::read(&index, progress.counts)?;
        Ok(Some(StoredIndex { index, manifest, last_key, marked, outdated: None }))
    }

    pub(super) fn segments(&self) -> usize {
        self.manifest.segments.len()
    }

    /// A field is due if its deadline is not after `requested_at`.
    pub(super) fn open_segment(
        &mut self,
        position: usize,
        plan: &'a Plan<'a>,
        shape: &'a Shape<'a>,
        meter: &'a Meter,
        requested_at: Timestamp,
    ) -> Result<Opened<'a>, Stop> {
        let (index, rows) = (self.index, self.index.rows);
        let reader = Reader::new(index, *self.manifest.segments.get(position).valid()?, meter);
        let mut visible = reader.live()?;
        if let Some(last) = self.last_key {
            visible.keep_below(reader.ids_up_to(last.as_bytes())?);
        }

        let mut outdated = visible.cleared();
        for name in self.outdated(meter)?.get(&position).into_iter().flatten() {
            outdated.insert(reader.id_of(name)?);
        }
        planted_bug!(rows, MarkedKeysNotHidden, outdated = outdated.cleared());
        visible.remove(&outdated);

        // Such a key is marked only when it is swept.
        let mut expired = ids_until(&reader, Class::Deadline, rows.clock())?;
        planted_bug!(rows, ExpiredEntriesNotHidden, expired = expired.cleared());
        visible.remove(&expired);

        let mut own_slots = rows.own_slots();
        planted_bug!(rows, ForeignSlotsNotHidden, own_slots = None);
        if let Some(slots) = own_slots {
            visible = in_slots(&reader, shape, &visible, slots)?;
        }

        let mut due = ids_until(&reader, Class::Due, requested_at)?;
        due.keep(&visible);
        visible.remove(&due);
        let mut opened = Opened::new(plan, reader, shape, visible)?;
        opened.untrusted.add(&due);
        opened.stored = Some((index, self.manifest.batches_of(position)));
        Ok(opened)
    }

    fn outdated(&mut self, meter: &Meter) -> Result<&BTreeMap<usize, Vec<Bytes>>, Stop> {
        if self.outdated.is_none() {
            let mut outdated: BTreeMap<usize, Vec<Bytes>> = BTreeMap::new();
            for name in &self.marked {
                if let Some(home) = Home::read(&self.index, name)? {
                    outdated
                        .entry(self.manifest.position_of(home)?)
                        .or_default()
                        .push(name.clone());
                }
            }
            // Each step repeats this work, so it gets as much again for its progress.
            meter.extend(2 * ROW_COST * self.marked.len());
            self.outdated = Some(outdated);
        }
        Ok(self.outdated.get_or_insert_default())
    }
}

fn in_slots(reader: &Reader, shape: &Shape, ids: &Bitmap, slots: Slots) -> Result<Bitmap, Stop> {
    let column = shape.position_of(Column::Slot).expect("each stored segment has this column");
    let mut own = ids.cleared();
    reader.for_each_cell(column, ids, |id, cell| {
        if slots.contains(Slot(u16::from_be_bytes(cell.try_into().ok().valid()?))) {
            own.insert(id);
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(own)
}

impl<'a> Opened<'a> {
    pub(super) fn in_memory(
        plan: &'a Plan<'a>,
        reader: Reader<'a>,
        shape: &'a Shape<'a>,
    ) -> Result<Opened<'a>, Stop> {
        let all = Bitmap::all(reader.segment().len());
        Opened::new(plan, reader, shape, all)
    }

    fn new(
        plan: &'a Plan<'a>,
        reader: Reader<'a>,
        shape: &'a Shape<'a>,
        mut visible: Bitmap,
    ) -> Result<Opened<'a>, Stop> {
        let mut take = |class: Class| {
            if !reader.segment().has_exceptions {
                return Ok::<_, Stop>(visible.cleared());
            }
            let mut ids = reader.ids_in(&term::exactly(vec![class as u8]))?;
            ids.keep(&visible);
            visible.remove(&ids);
            Ok(ids)
        };
        let (rejected, untrusted) = (take(Class::Rejected)?, take(Class::Unlisted)?);
        let matcher = Matcher::new(plan, reader, shape, visible);
        Ok(Opened { matcher, rejected, untrusted, stored: None, possible: OnceCell::new() })
    }
}
