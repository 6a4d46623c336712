//! Replaces a range of ranks with new items. `merge` builds on it for many scattered keys.
//!
//! Pages are rewritten from the leaves up, under their old numbers. A page is cut if it is too
//! large, and merged with a sibling if it is less than a quarter full. The pages at both ends of a
//! tree are different: they fill and drain completely, so a queue never moves an item.

use super::head::{LEVEL_MAX, Root};
use super::read::{Source, gather, within};
use crate::Stop;
use bytes::Bytes;
use flotilla_types::page::{
    Child, Entry, LEAF, Totals, entries, entries_from, totals, write_child, write_item,
};
use std::ops::Range;

pub(super) trait Sink: Source {
    /// Returns an unused page number.
    fn allocate(&mut self) -> u64;
    fn store(&mut self, number: u64, page: Bytes);
    fn delete(&mut self, number: u64);
    /// Frees a child of a page of `level`, and all pages below it.
    fn dispose(&mut self, child: &Child, level: u8) -> Result<(), Stop>;
}

/// The sizes that a writer aims for. They are not part of the format.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) page: usize,
    /// Smaller than a page, because every command reads the head.
    root: usize,
    /// A larger item gets its own page.
    item: usize,
    /// Of the key in the entry of a child.
    key: usize,
}

/// Which pages are full after a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fill {
    First,
    Last,
    Evenly,
}

/// Whether a page is at an end of its tree.
#[derive(Clone, Copy, Debug)]
struct Ends {
    is_first: bool,
    is_last: bool,
}

/// A page whose number can be used again.
pub(super) struct OldPage {
    number: u64,
    pub(super) bytes: Bytes,
    totals: Totals,
}

pub(super) struct Splice<'a, S> {
    pub(super) sink: &'a mut S,
    pub(super) sizes: Sizes,
    pub(super) fill: Fill,
}

impl Sizes {
    /// Keeps everything in the root.
    pub(super) const UNLIMITED: Sizes = Sizes::new(usize::MAX);

    pub(super) const fn new(page: usize) -> Sizes {
        assert!(page >= 64, "a page needs room for two children");
        Sizes { page, root: page / 2, item: page / 4, key: page / 16 }
    }
}

/// Returns the new root. `ranks` must be within the tree. After an error, the sink may contain a
/// part of the change.
pub(super) fn splice(
    sink: &mut impl Sink,
    sizes: Sizes,
    root: &Root,
    ranks: Range<u64>,
    items: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
) -> Result<Root, Stop> {
    let mut added = Vec::new();
    let mut count = root.count - (ranks.end - ranks.start);
    let mut new_bytes = 0;
    for (key, value) in items {
        new_bytes += key.as_ref().len() + value.as_ref().len();
        // Small items are copied into their pages once more.
        sink.check_room((new_bytes + added.len()) as u64)?;
        write_leaf_entry(sink, sizes, key.as_ref(), value.as_ref(), &mut added);
        count += 1;
    }
    let fill = match ranks {
        Range { start, .. } if start == root.count => Fill::First,
        Range { end: 0, .. } => Fill::Last,
        _ => Fill::Evenly,
    };
    let mut splice = Splice { sink, sizes, fill };
    let ends = Ends { is_first: true, is_last: true };
    let page =
        splice.rewrite(&root.page, root.level, ranks, &added, ends, &mut Totals::default())?;
    splice.fit(Root { page: page.into(), level: root.level, count })
}

fn replace_entries(page: &[u8], span: Range<usize>, new: &[u8], sums: &mut Totals) -> Vec<u8> {
    sums.subtract(totals(&page[span.clone()]));
    sums.add(totals(new));
    [&page[..span.start], new, &page[span.end..]].concat()
}

pub(super) fn write_leaf_entry(
    sink: &mut impl Sink,
    sizes: Sizes,
    key: &[u8],
    value: &[u8],
    out: &mut Vec<u8>,
) {
    if key.len() + value.len() <= sizes.item {
        return write_item(key, value, out);
    }
    let mut page = Vec::new();
    write_item(key, value, &mut page);
    let number = sink.allocate();
    write_child(number, &page, totals(&page), sizes.key, out);
    sink.store(number, page.into());
}

impl<S: Sink> Splice<'_, S> {
    /// Adds or removes levels until the root has the right size.
    pub(super) fn fit(&mut self, mut root: Root) -> Result<Root, Stop> {
        if root.page.is_empty() {
            return Ok(Root::default());
        }
        while root.level > LEAF
            && let Some(only) = Entry::at(&root.page, 0)
            && only.span.end == root.page.len()
        {
            let child = self.open(&only)?;
            // The margin keeps a root from moving in and out of the head with each change.
            if child.bytes.len() > self.sizes.root / 4 * 3 {
                break;
            }
            self.sink.delete(child.number);
            root.page = child.bytes;
            root.level -= 1;
        }
        while root.page.len() > self.sizes.root && root.level < LEVEL_MAX {
            let sums = totals(&root.page);
            root.page = self.store(root.page, sums, Vec::new())?.into();
            root.level += 1;
        }
        Ok(root)
    }

    /// Returns the new entries of a page. There may be none, or too many for one page.
    /// `sums` gets the change of its totals.
    fn rewrite(
        &mut self,
        page: &[u8],
        level: u8,
        ranks: Range<u64>,
        added: &[u8],
        ends: Ends,
        sums: &mut Totals,
    ) -> Result<Vec<u8>, Stop> {
        if level > LEAF {
            return self.rewrite_branch(page, level, ranks, added, ends, sums);
        }
        let place = self.sink.path().place_before(page, ranks.start);
        let mut entries = entries_from(page, place.offset);
        let mut span = place.offset..place.offset;
        for rank in place.rank..ranks.end {
            let entry = entries.next().ok_or_else(|| self.sink.damaged())?;
            span.end = entry.span.end;
            if rank < ranks.start {
                span.start = entry.span.end;
            } else if let Some(child) = entry.child() {
                self.sink.delete(child.number);
            }
        }
        Ok(replace_entries(page, span, added, sums))
    }

    fn rewrite_branch(
        &mut self,
        page: &[u8],
        level: u8,
        ranks: Range<u64>,
        mut added: &[u8],
        ends: Ends,
        sums: &mut Totals,
    ) -> Result<Vec<u8>, Stop> {
        let ends_of = |span: &Range<usize>| Ends {
            is_first: ends.is_first && span.start == 0,
            is_last: ends.is_last && span.end == page.len(),
        };

        // Find the children that change.
        let place = self.sink.path().place_before(page, ranks.start);
        let mut changing = Vec::new();
        let mut span = place.offset..place.offset;
        let mut end = place.rank;
        for entry in entries_from(page, place.offset) {
            let start = end;
            end = end.saturating_add(entry.count());
            span.end = entry.span.end;
            if end <= ranks.start && span.end < page.len() {
                span.start = span.end;

                continue;
            }
            changing.push((entry, within(&ranks, &(start..end))));
            if end >= ranks.end {
                break;
            }
        }
        if end < ranks.end || changing.is_empty() {
            return Err(self.sink.damaged());
        }

        // Join their new entries. The first child gets the added items.
        let mut joined = Vec::new();
        let mut joined_sums = Totals::default();
        let mut old_pages = Vec::new();
        gather(changing, |(entry, ranks)| {
            let added = std::mem::take(&mut added);
            if added.is_empty() && ranks == (0..entry.count()) {
                let child = self.child(&entry)?;
                return self.sink.dispose(&child, level);
            }
            let old = self.open(&entry)?;
            joined_sums.add(old.totals);
            let ends = ends_of(&entry.span);
            let new = self.rewrite(&old.bytes, level - 1, ranks, added, ends, &mut joined_sums)?;
            if joined.is_empty() {
                joined = new;
            } else {
                joined.extend(new);
            }
            old_pages.push(old);
            Ok(())
        })?;

        let Ends { is_first, is_last } = ends_of(&span);
        if (1..self.sizes.page / 4).contains(&joined.len()) && !is_first && !is_last {
            if let Some(next) = Entry::at(page, span.end) {
                let sibling = self.open(&next)?;
                joined.extend_from_slice(&sibling.bytes);
                joined_sums.add(sibling.totals);
                old_pages.push(sibling);
                span.end = next.span.end;
            } else if let Some(previous) = entries(&page[..span.start]).last() {
                let sibling = self.open(&previous)?;
                joined = [&sibling.bytes[..], &joined].concat();
                joined_sums.add(sibling.totals);
                old_pages.insert(0, sibling);
                span.start = previous.span.start;
            }
        }
        let children = self.store(joined.into(), joined_sums, old_pages)?;
        Ok(replace_entries(page, span, &children, sums))
    }

    fn child(&self, entry: &Entry) -> Result<Child, Stop> {
        entry.child().ok_or_else(|| self.sink.damaged())
    }

    pub(super) fn open(&mut self, entry: &Entry) -> Result<OldPage, Stop> {
        let child = self.child(entry)?;
        let bytes = self.sink.load(&child)?;
        Ok(OldPage { number: child.number, totals: Totals::of_child(&child, &bytes), bytes })
    }

    /// Stores entries in place of the old pages, and returns the entries for the parent.
    pub(super) fn store(
        &mut self,
        joined: Bytes,
        sums: Totals,
        old_pages: Vec<OldPage>,
    ) -> Result<Vec<u8>, Stop> {
        let pages = self.cut(joined).ok_or_else(|| self.sink.damaged())?;
        // A number stays with its old entries, so that the difference is small.
        let first_reused = match self.fill {
            Fill::Last => pages.len().saturating_sub(old_pages.len()),
            Fill::First | Fill::Evenly => 0,
        };
        let is_cut = pages.len() > 1;
        let mut old_pages = old_pages.into_iter();
        let mut children = Vec::with_capacity(32 * pages.len());
        for (index, page) in pages.into_iter().enumerate() {
            let old = if index < first_reused { None } else { old_pages.next() };
            let number = old.as_ref().map_or_else(|| self.sink.allocate(), |old| old.number);
            let sums = if is_cut { totals(&page) } else { sums };
            write_child(number, &page, sums, self.sizes.key, &mut children);
            if old.is_none_or(|old| old.bytes != page) {
                self.sink.store(number, page);
            }
        }
        for unused in old_pages {
            self.sink.delete(unused.number);
        }
        Ok(children)
    }

    /// Divides entries into pages. Returns `None` if they are invalid.
    fn cut(&self, mut joined: Bytes) -> Option<Vec<Bytes>> {
        let limit = self.sizes.page;
        if (1..=limit).contains(&joined.len()) {
            return Entry::at(&joined, 0).is_some().then(|| vec![joined]);
        }
        if totals(&joined).end != joined.len() {
            return None;
        }
        let mut lengths: Vec<usize> = entries(&joined).map(|entry| entry.span.len()).collect();
        if self.fill == Fill::Last {
            lengths.reverse();
        }
        let mut lengths = lengths.into_iter().peekable();
        let mut pages = Vec::new();
        while let Some(mut size) = lengths.next() {
            let target = match self.fill {
                Fill::Evenly => joined.len() / joined.len().div_ceil(limit),
                Fill::First | Fill::Last => limit,
            };
            while let Some(next) = lengths.next_if(|next| size < target && size + next <= limit) {
                size += next;
            }
            let page = match self.fill {
                Fill::Last => joined.split_off(joined.len() - size),
                Fill::First | Fill::Evenly => joined.split_to(size),
            };
            // A slice in a cache would keep all the others in memory.
            pages.push(Bytes::copy_from_slice(&page));
        }
        if self.fill == Fill::Last {
            pages.reverse();
        }
        Some(pages)
    }
}
