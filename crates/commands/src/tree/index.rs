//! A tree that has the items of another tree in a second order (decision 0069).
//!
//! A range of the primary tree is scattered over its index. So a large removal leaves the entries
//! of the index behind. Such an entry is *stale*: the primary tree does not have its key. Readers
//! skip stale entries, and each later write of the collection purges some.
//!
//! Invariants, which the model tests check:
//! 1. Each item of the primary tree has an entry. So none is stale if the lengths are equal.
//! 2. While an entry is stale, the head has a [`Stale`] whose bounds include its primary key.

use super::removal::freeable_items;
use super::{Collection, Item, State, Tree, gather};
use crate::{Context, Stop};
use flotilla_types::page::totals;
use std::ops::{Range, RangeInclusive};

/// A call examines this many entries for each item that it may free at once. They are adjacent, so
/// they need far fewer pages.
const EXAMINED_PER_FREED: u64 = 8;
/// The work of a call is enough for this many ordinary writes.
const WRITES_PER_CALL: u64 = 128;
/// Beyond that, for each added entry. So the purge outruns any writer.
const EXAMINED_PER_ADDED: u64 = 2;
/// An entry counts once more for each part of this size.
const ENTRY_BYTES: u64 = 128;
const BATCH_ENTRIES_MAX: u64 = 256;
const BATCH_BYTES_MAX: u64 = 128 << 10;

/// A collection has at most one.
#[derive(Clone, Copy)]
pub(crate) struct Index {
    pub(crate) primary: Tree,
    pub(crate) tree: Tree,
    /// The key of an entry's item in the primary tree. `None` if the entry is damaged.
    pub(crate) primary_key: fn(&Item) -> Option<Vec<u8>>,
}

/// The state of an index with stale entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stale {
    /// The lowest and the highest [`prefix`] of the removed keys. Other keys need no search.
    pub(super) bounds: RangeInclusive<u128>,
    /// Where the purge continues. Writes shift the ranks, so it may need another round.
    pub(super) next_rank: u64,
}

/// What the current command has done to the index.
#[derive(Debug, Default)]
pub(super) struct IndexChanges {
    added_entries: u64,
    has_left_entries: bool,
}

impl Collection {
    /// Removes a large range of the primary tree, and leaves its entries stale. Returns `false` for
    /// a small range, which the caller must remove from both trees.
    pub(crate) fn try_defer_removal(
        &mut self,
        cx: &mut Context,
        index: Index,
        ranks: Range<u64>,
    ) -> Result<bool, Stop> {
        let count = ranks.end - ranks.start;
        if !self.can_defer(count) {
            return Ok(false);
        }
        if let Some(pages_max) = freeable_items(cx).checked_sub(count) {
            // The caller has to read the items, so each page of them counts as one more.
            let bytes = self.bytes_in(cx, index.primary, ranks.clone())?;
            let pages = bytes / cx.limits().page_bytes as u64;
            if pages <= pages_max {
                cx.removal_work().freed_items += pages;
                return Ok(false);
            }
        }
        let ends = gather([ranks.start, ranks.end - 1], |rank| {
            let item = cx.step(|cx| self.at(cx, index.primary, rank))?;
            item.map(|item| prefix(&item.key)).ok_or_else(|| self.damaged())
        })?;
        self.remove_range(cx, index.primary, ranks)?;
        let stale =
            self.head.stale.get_or_insert(Stale { bounds: ends[0]..=ends[1], next_rank: 0 });
        stale.bounds = ends[0].min(*stale.bounds.start())..=ends[1].max(*stale.bounds.end());
        self.changes.index.has_left_entries = true;
        Ok(true)
    }

    /// Adds or replaces an entry.
    pub(crate) fn put_entry(
        &mut self,
        cx: &mut Context,
        index: Index,
        key: &[u8],
        value: &[u8],
    ) -> Result<(), Stop> {
        if self.put(cx, index.tree, key, value)? {
            self.changes.index.added_entries += 1;
        }
        Ok(())
    }

    /// Like [`Collection::put_entry`], for many.
    pub(crate) fn put_entries(
        &mut self,
        cx: &mut Context,
        index: Index,
        entries: Vec<super::Update>,
    ) -> Result<(), Stop> {
        let (count, replaced) = self.update_all(cx, index.tree, entries)?;
        self.changes.index.added_entries += count - replaced;
        Ok(())
    }

    pub(crate) fn has_stale_entries(&self) -> bool {
        self.head.stale.is_some()
    }

    /// Whether the entry with this primary key is stale.
    pub(crate) fn is_stale(
        &self,
        cx: &mut Context,
        index: Index,
        primary_key: impl FnOnce() -> Vec<u8>,
    ) -> Result<bool, Stop> {
        let Some(stale) = &self.head.stale else { return Ok(false) };
        let key = primary_key();
        Ok(stale.bounds.contains(&prefix(&key)) && !self.find(cx, index.primary, &key)?.is_found)
    }

    /// Makes [`Collection::purge`] do all the work that a call may, even if nothing else changes.
    pub(crate) fn hasten_purge(&mut self) {
        if self.has_stale_entries() {
            self.changes.index.has_left_entries = true;
            self.mark_changed();
        }
    }

    /// Removes some stale entries. Call this before [`Collection::save`]. It never turns a read
    /// into a write, so `WATCH` and watches do not notice it.
    pub(crate) fn purge(&mut self, cx: &mut Context, index: Index) -> Result<(), Stop> {
        if self.state == State::Unchanged {
            return Ok(());
        }
        let Some(mut stale) = self.head.stale.take() else { return Ok(()) };
        if self.len(index.primary) == 0 {
            return self.remove_range(cx, index.tree, 0..u64::MAX);
        }
        let root = self.root(index.tree);
        let weight = 1 + totals(&root.page).bytes_below / root.count.max(1) / ENTRY_BYTES;
        let mut count = self.take_work(cx, index, weight);
        while self.len(index.tree) > self.len(index.primary) {
            if count == 0 {
                self.head.stale = Some(stale);
                break;
            }
            let start = if stale.next_rank < self.len(index.tree) { stale.next_rank } else { 0 };
            let (ranks, bytes) = self.next_batch(cx, index, start..start + count)?;
            stale.next_rank = ranks.end - self.purge_batch(cx, index, &stale, ranks.clone())?;
            // These entries may be far larger than the average.
            count = count.saturating_sub((ranks.end - start).max(bytes / ENTRY_BYTES / weight));
        }
        Ok(())
    }

    /// The number of entries that this command examines. Each counts `weight` times.
    fn take_work(&self, cx: &mut Context, index: Index, weight: u64) -> u64 {
        let IndexChanges { added_entries, has_left_entries } = self.changes.index;
        let work_max = EXAMINED_PER_FREED * cx.limits().freed_items_max;
        // If most entries are stale, each change of a page removes a long run of them.
        let run = self.len(index.tree) / self.len(index.primary);
        let ordinary = work_max.div_ceil(WRITES_PER_CALL) * run.clamp(1, 16);
        let desired = if has_left_entries { work_max } else { ordinary.max(weight) };
        let work = desired.min(work_max - cx.removal_work().examined_entries);
        cx.removal_work().examined_entries += work;
        self.len(index.tree).min(work.div_ceil(weight) + EXAMINED_PER_ADDED * added_entries)
    }

    /// The first of these ranks that are read together, and their size.
    fn next_batch(
        &self,
        cx: &mut Context,
        index: Index,
        ranks: Range<u64>,
    ) -> Result<(Range<u64>, u64), Stop> {
        let Range { start, end } = self.clamp(index.tree, ranks);
        let mut count = BATCH_ENTRIES_MAX.min(end - start);
        loop {
            let bytes = self.bytes_in(cx, index.tree, start..start + count)?;
            if bytes <= BATCH_BYTES_MAX || count == 1 {
                return Ok((start..start + count, bytes));
            }
            count /= 2;
        }
    }

    /// Returns the number of removed entries.
    fn purge_batch(
        &mut self,
        cx: &mut Context,
        index: Index,
        stale: &Stale,
        ranks: Range<u64>,
    ) -> Result<u64, Stop> {
        let found = match cx.step(|cx| self.find_stale(cx, index, stale, ranks)) {
            // A huge entry must not make all writes fail. The next round tries it again.
            Err(Stop::Limit(_)) => return Ok(0),
            found => found?,
        };
        let runs = found.chunk_by(|rank, next| rank + 1 == *next).rev();
        gather(runs, |run| self.delete_range(cx, index.tree, run[0]..run[0] + run.len() as u64))?;
        Ok(found.len() as u64)
    }

    /// The ranks of the stale entries in a range.
    fn find_stale(
        &self,
        cx: &mut Context,
        index: Index,
        stale: &Stale,
        ranks: Range<u64>,
    ) -> Result<Vec<u64>, Stop> {
        // Usually no item is left within the bounds, which saves a search for each entry.
        let first = self.rank(cx, index.primary, &first_key(*stale.bounds.start()))?;
        let is_gap = match stale.bounds.end().checked_add(1) {
            Some(after) => first == self.rank(cx, index.primary, &first_key(after))?,
            None => false,
        };
        let entries = self.items(cx, index.tree, ranks.clone())?;
        let found = gather(ranks.zip(entries), |(rank, entry)| {
            let key = (index.primary_key)(&entry).ok_or_else(|| self.damaged())?;
            let is_stale = stale.bounds.contains(&prefix(&key))
                && (is_gap || !self.find(cx, index.primary, &key)?.is_found);
            Ok(is_stale.then_some(rank))
        })?;
        Ok(found.into_iter().flatten().collect())
    }
}

/// The first bytes of a key, filled up with zeros. A larger key never has a smaller prefix.
fn prefix(key: &[u8]) -> u128 {
    u128::from_be_bytes(std::array::from_fn(|index| key.get(index).copied().unwrap_or(0)))
}

/// The smallest key with this prefix.
fn first_key(prefix: u128) -> Vec<u8> {
    let bytes = prefix.to_be_bytes();
    bytes[..bytes.len() - prefix.trailing_zeros() as usize / 8].to_vec()
}
