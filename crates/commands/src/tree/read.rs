//! Finds a key, and reads a range of ranks.

use super::Item;
use super::head::Root;
use super::path::{Path, Place, Visit};
use crate::Stop;
use bytes::Bytes;
use flotilla_types::page::{Child, Content, Entry, LEAF, entries};
use std::cmp::Ordering;
use std::ops::Range;

/// A search compares one of this many entries while it reads a page, and then bisects.
const STRIDE: usize = 8;
/// The size of a longer range is checked before its pages are read.
const SHORT_RANGE_MAX: u64 = 16;

/// The pages of one collection.
pub(super) trait Source {
    fn load(&mut self, child: &Child) -> Result<Bytes, Stop>;

    /// Fails if pages of this size would not fit into the memory of the call.
    fn check_room(&self, bytes: u64) -> Result<(), Stop>;

    fn path(&self) -> &Path;

    /// The error for pages that contradict each other.
    fn damaged(&self) -> Stop;

    /// Loads a child of a page of this level, and returns it with its own level.
    fn descend(&mut self, child: &Child, level: u8) -> Result<(Bytes, u8), Stop> {
        let level = level.checked_sub(1).ok_or_else(|| self.damaged())?;
        Ok((self.load(child)?, level))
    }
}

/// Where a key is, or would be inserted.
#[derive(Clone, Debug)]
pub(crate) struct Position {
    pub(crate) rank: u64,
    pub(crate) is_found: bool,
    /// The value, unless the item has its own page.
    pub(super) value: Option<Bytes>,
}

/// Which parts of items a reader needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Parts {
    Keys,
    All,
}

impl Position {
    pub(super) fn absent(rank: u64) -> Position {
        Position { rank, is_found: false, value: None }
    }

    pub(super) fn found(rank: u64, page: &Bytes, entry: &Entry) -> Position {
        let value = match entry.content {
            Content::Value(value) => Some(page.slice_ref(value)),
            Content::Child(_) => None,
        };
        Position { rank, is_found: true, value }
    }

    /// The ranks that an item with this key replaces.
    pub(crate) fn ranks(&self) -> Range<u64> {
        self.rank..self.rank + u64::from(self.is_found)
    }
}

/// Searches a tree whose keys are sorted.
pub(super) fn find(source: &mut impl Source, root: &Root, key: &[u8]) -> Result<Position, Stop> {
    let mut page = root.page.clone();
    let mut level = root.level;
    let mut ranks = 0..root.count;
    let mut starts = Vec::with_capacity(STRIDE);
    let mut parent_entry = None;
    source.path().clear();
    loop {
        if !list_candidates(&page, &ranks, key, &mut starts) {
            return Err(source.damaged());
        }

        if let Some(&(offset, rank)) = starts.first() {
            let place = Place { offset, rank: rank - ranks.start };
            source.path().add(Visit { child: parent_entry, page: page.clone(), place });
        }
        // Find the last entry that does not begin after the key.
        let mut candidates = &starts[..];
        let mut last = None;
        while let (before, [(offset, rank), after @ ..]) = candidates.split_at(candidates.len() / 2)
        {
            let entry = Entry::at(&page, *offset).expect("it was read above");
            match compare(source, &entry, level, key)? {
                Ordering::Greater => candidates = before,
                Ordering::Equal if level == LEAF => {
                    return Ok(Position::found(*rank, &page, &entry));
                }
                _ => {
                    last = Some((entry.child(), *rank));
                    candidates = after;
                }
            }
        }
        match last {
            None => return Ok(Position::absent(ranks.start)),
            Some((Some(child), rank)) if level > LEAF => {
                ranks = rank..rank + child.count;
                parent_entry = Some(child);
                (page, level) = source.descend(&child, level)?;
            }
            Some((_, rank)) => return Ok(Position::absent(rank + 1)),
        }
    }
}

/// Lists the offset and the first rank of the entries around `key`, and reads no later ones.
/// Returns whether their counts agree with the `ranks` of the page.
fn list_candidates(
    page: &[u8],
    ranks: &Range<u64>,
    key: &[u8],
    starts: &mut Vec<(usize, u64)>,
) -> bool {
    starts.clear();
    let mut rank = ranks.start;
    for entry in entries(page) {
        if !starts.is_empty() && starts.len().is_multiple_of(STRIDE) {
            // The entry may have only a prefix of its key, so only a different byte decides.
            match entry.key.iter().zip(key).find(|(own, wanted)| own != wanted) {
                Some((own, wanted)) if own < wanted => starts.clear(),
                Some(_) => return rank < ranks.end,
                None => {}
            }
        }
        starts.push((entry.span.start, rank));
        rank = rank.saturating_add(entry.count());
    }
    rank == ranks.end
}

/// Compares the first key of an entry with `key`.
pub(super) fn compare(
    source: &mut impl Source,
    entry: &Entry,
    level: u8,
    key: &[u8],
) -> Result<Ordering, Stop> {
    match entry.child() {
        Some(child) if entry.is_prefix && key.starts_with(entry.key) => {
            let (page, level) = source.descend(&child, level)?;
            let first = Entry::at(&page, 0).ok_or_else(|| source.damaged())?;
            compare(source, &first, level, key)
        }
        _ => Ok(entry.key.cmp(key)),
    }
}

/// Appends the items with these ranks, counted from the start of the page.
pub(super) fn collect(
    source: &mut impl Source,
    page: &Bytes,
    level: u8,
    ranks: Range<u64>,
    parts: Parts,
    out: &mut Vec<Item>,
) -> Result<(), Stop> {
    let mut end = 0u64;
    let ranked = entries(page).map(|entry| {
        let start = end;
        end = end.saturating_add(entry.count());
        (start..end, entry)
    });
    let wanted = ranked
        .skip_while(|(own, _)| own.end <= ranks.start)
        .take_while(|(own, _)| own.start < ranks.end);
    if parts == Parts::All && ranks.end - ranks.start > SHORT_RANGE_MAX {
        source.check_room(bytes_within(page, &ranks))?;
    }
    gather(wanted, |(own, entry)| {
        let value = match entry.content {
            Content::Value(value) => page.slice_ref(value),
            _ if parts == Parts::Keys && level == LEAF && !entry.is_prefix => Bytes::new(),
            Content::Child(child) => {
                let (page, level) = source.descend(&child, level)?;
                return collect(source, &page, level, within(&ranks, &own), parts, out);
            }
        };
        out.push(Item { key: page.slice_ref(entry.key), value });
        Ok(())
    })?;
    Ok(())
}

/// The size of the children that are wholly within the ranks.
fn bytes_within(page: &[u8], ranks: &Range<u64>) -> u64 {
    let mut bytes = 0u64;
    let mut start = 0u64;
    for entry in entries(page) {
        let end = start.saturating_add(entry.count());
        if ranks.start <= start && end <= ranks.end {
            bytes = bytes.saturating_add(entry.child().map_or(0, |child| child.bytes));
        }
        start = end;
    }
    bytes
}

/// Calls `each` for this child of a page of `level`, and for all pages below it. It does not load
/// the pages of large items.
pub(super) fn walk<S: Source>(
    source: &mut S,
    child: &Child,
    level: u8,
    each: &mut impl FnMut(&mut S, &Child) -> Result<(), Stop>,
) -> Result<(), Stop> {
    if level > LEAF {
        let (page, level) = source.descend(child, level)?;
        let children = entries(&page).filter_map(|entry| entry.child());
        gather(children, |child| walk(source, &child, level, each))?;
    }
    each(source, child)
}

/// The part of `ranks` that is in a child with the ranks `own`, counted from the child's start.
pub(super) fn within(ranks: &Range<u64>, own: &Range<u64>) -> Range<u64> {
    let local = |rank: u64| rank.clamp(own.start, own.end) - own.start;
    local(ranks.start)..local(ranks.end)
}

/// Runs a step for each input. After a missing page it continues, and fails at the end. So one
/// round fetches the pages of all steps.
pub(crate) fn gather<I, T>(
    inputs: impl IntoIterator<Item = I>,
    mut step: impl FnMut(I) -> Result<T, Stop>,
) -> Result<Vec<T>, Stop> {
    let inputs = inputs.into_iter();
    let mut results = Vec::with_capacity(inputs.size_hint().0);
    let mut is_missing = false;
    for input in inputs {
        match step(input) {
            Ok(result) => results.push(result),
            Err(Stop::Missing) => is_missing = true,
            // The unfinished step may have caused this error.
            Err(Stop::Error(_)) if is_missing => break,
            Err(stop) => return Err(stop),
        }
    }
    if is_missing { Err(Stop::Missing) } else { Ok(results) }
}
