//! Removes ranges of any size (decision 0069).
//!
//! A small removal deletes its pages at once. A large one rewrites only the pages at both ends of
//! the range, and detaches the subtrees between them for the sweeper.

use super::read::{Source, within};
use super::{Collection, Item, Tree, gather};
use crate::{Context, Stop};
use flotilla_types::page::entries;
use std::ops::Range;

/// The usual size of an item in a page, besides its key and value.
const ITEM_OVERHEAD: usize = 4;
/// The memory of an item while it is copied, besides its key and value.
const COPIED_ITEM_BYTES: u64 = 192;
/// A sorted set has each member in two trees.
const COPIES: usize = 2;
/// An estimate of sizes does not look into a subtree of up to this many pages.
const ESTIMATED_PAGES_MAX: u64 = 64;
const NO_ITEMS: [(&[u8], &[u8]); 0] = [];

/// The work that a call has spent on freeing space. All of it could be left for later, so it is
/// limited for the whole call: many removals together must not exceed the call's limits either.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RemovalWork {
    pub(super) freed_items: u64,
    pub(super) examined_entries: u64,
    copied_bytes: u64,
}

/// What happens to a subtree whose items are all removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Disposal {
    #[default]
    Delete,
    Detach,
}

impl Collection {
    pub(crate) fn remove_range(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
    ) -> Result<(), Stop> {
        if ranks.start == 0 {
            return self.trim(cx, tree, ranks.end..u64::MAX);
        }
        self.cut_out(cx, tree, ranks)
    }

    /// Removes all items outside the range.
    pub(crate) fn trim(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        kept: Range<u64>,
    ) -> Result<(), Stop> {
        let kept = self.clamp(tree, kept);
        gather([kept.end..u64::MAX, 0..kept.start], |ranks| self.cut_out(cx, tree, ranks)).map(drop)
    }

    /// Reads the ranges of a sorted set that remain after a removal, if they are a small part of
    /// `total` items, and their copy fits into the call.
    pub(crate) fn rest_to_copy(
        &self,
        cx: &mut Context,
        total: u64,
        rest: impl Iterator<Item = (Tree, Range<u64>)> + Clone,
    ) -> Result<Option<Vec<Vec<Item>>>, Stop> {
        let count: u64 = rest.clone().map(|(_, ranks)| ranks.end - ranks.start).sum();
        let is_cheaper =
            count < total / 8 && self.head.page_bytes() > 32 * cx.limits().page_bytes as u64;
        if !is_cheaper {
            return Ok(None);
        }
        // The copy is optional, so it leaves most of the limits to the rest of the call.
        let limits = cx.limits();
        if count > limits.memory_bytes_max as u64 / 4 / COPIED_ITEM_BYTES {
            return Ok(None);
        }
        let sizes = gather(rest.clone(), |(tree, ranks)| self.bytes_in(cx, tree, ranks))?;
        let copied = sizes.into_iter().fold(cx.removal_work().copied_bytes, u64::saturating_add);
        if copied > (limits.new_bytes_max / 4 / COPIES) as u64 {
            return Ok(None);
        }
        cx.removal_work().copied_bytes = copied;
        let rest = cx.step(|cx| gather(rest, |(tree, ranks)| self.items(cx, tree, ranks)));
        let rest = match rest {
            Err(Stop::Limit(_)) => return Ok(None),
            rest => rest?,
        };
        let size = |item: &Item| ITEM_OVERHEAD + item.key.len() + item.value.len();
        let bytes = COPIES * rest.iter().flatten().map(size).sum::<usize>();
        // The margin is for parents, and for the keys of pages.
        Ok((bytes + bytes / 4 <= cx.limits().new_bytes_max).then_some(rest))
    }

    /// Estimates the stored size of a range. It reads only some pages above its ends.
    pub(super) fn bytes_in(
        &self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
    ) -> Result<u64, Stop> {
        let root = self.root(tree);
        let estimated_max = ESTIMATED_PAGES_MAX * cx.limits().page_bytes as u64;
        bytes_below(&mut self.rows(cx), &root.page, root.level, &ranks, estimated_max)
    }

    /// Whether freeing this many items may be left for later.
    pub(super) fn can_defer(&self, count: u64) -> bool {
        count > 1 && self.has_pages()
    }

    /// Deletes the pages at once, so the range must be small.
    pub(super) fn delete_range(
        &mut self,
        cx: &mut Context,
        tree: Tree,
        ranks: Range<u64>,
    ) -> Result<(), Stop> {
        self.replace(cx, tree, ranks, NO_ITEMS)
    }

    fn cut_out(&mut self, cx: &mut Context, tree: Tree, ranks: Range<u64>) -> Result<(), Stop> {
        let ranks = self.clamp(tree, ranks);
        let count = ranks.end - ranks.start;
        if self.can_defer(count) {
            if count <= freeable_items(cx) {
                cx.removal_work().freed_items += count;
            } else {
                self.changes.disposal = Disposal::Detach;
            }
        }
        let result = self.replace(cx, tree, ranks, NO_ITEMS);
        self.changes.disposal = Disposal::Delete;
        result
    }
}

/// How many more items the call may free at once.
pub(super) fn freeable_items(cx: &mut Context) -> u64 {
    cx.limits().freed_items_max - cx.removal_work().freed_items
}

/// In a subtree of up to `estimated_max` bytes, all items count as equally large.
fn bytes_below(
    source: &mut impl Source,
    page: &[u8],
    level: u8,
    ranks: &Range<u64>,
    estimated_max: u64,
) -> Result<u64, Stop> {
    let mut total = 0u64;
    let mut own = 0..0u64;
    for entry in entries(page) {
        own = own.end..own.end.saturating_add(entry.count());
        let part = within(ranks, &own);
        let count = part.end - part.start;
        let bytes = match entry.child() {
            _ if own.start >= ranks.end => break,
            _ if count == 0 => continue,
            None => entry.span.len() as u64,
            Some(child) if count == child.count => child.bytes,
            Some(child) if child.bytes <= estimated_max => child.bytes / child.count * count,
            Some(child) => {
                let (page, level) = source.descend(&child, level)?;
                bytes_below(source, &page, level, &part, estimated_max)?
            }
        };
        total = total.saturating_add(bytes);
    }
    Ok(total)
}
