//! Puts and removes many keys of a sorted tree at once, and rewrites each page only once.

use super::head::Root;
use super::read::{compare, gather};
use super::splice::{Fill, OldPage, Sink, Sizes, Splice, write_leaf_entry};
use crate::Stop;
use flotilla_types::page::{Entry, LEAF, entries, totals};
use std::cmp::Ordering;

/// The new state of a key.
#[derive(Debug)]
pub(crate) struct Update<'a> {
    pub(crate) key: Vec<u8>,
    /// `None` removes it.
    pub(crate) value: Option<&'a [u8]>,
}

struct Merge<'a, S> {
    splice: Splice<'a, S>,
    /// The updated keys that the tree had.
    found: u64,
    /// A comparison has lacked a page, so the result is a guess.
    has_guessed: bool,
}

/// The new entries of adjacent children, which are not stored yet.
#[derive(Default)]
struct Joined {
    entries: Vec<u8>,
    old_pages: Vec<OldPage>,
}

/// Returns the new root, and how many of the keys the tree had. The updates must be sorted and
/// distinct. After an error, the sink may contain a part of the change.
pub(super) fn merge(
    sink: &mut impl Sink,
    sizes: Sizes,
    root: &Root,
    updates: &[Update],
) -> Result<(Root, u64), Stop> {
    let splice = Splice { sink, sizes, fill: Fill::Evenly };
    let mut merge = Merge { splice, found: 0, has_guessed: false };
    let page = merge.page(&root.page, root.level, updates, true);
    if merge.has_guessed {
        return Err(Stop::Missing);
    }
    let page = page?;
    let count = totals(&page).count;
    let root = merge.splice.fit(Root { page: page.into(), level: root.level, count })?;
    Ok((root, merge.found))
}

impl<S: Sink> Merge<'_, S> {
    /// Returns the new entries of a page. There may be none, or too many for one page.
    fn page(
        &mut self,
        page: &[u8],
        level: u8,
        updates: &[Update],
        is_last: bool,
    ) -> Result<Vec<u8>, Stop> {
        if level > LEAF {
            self.branch(page, level, updates, is_last)
        } else {
            self.leaf(page, updates, is_last)
        }
    }

    /// Continues after a missing page, so that one round fetches the pages of all keys. An entry
    /// needs its page only if its prefix matches, and then the keys are probably equal.
    fn compare(&mut self, entry: &Entry, level: u8, key: &[u8]) -> Result<Ordering, Stop> {
        match compare(self.splice.sink, entry, level, key) {
            Err(Stop::Missing) => {
                self.has_guessed = true;
                Ok(Ordering::Equal)
            }
            result => result,
        }
    }

    fn leaf(&mut self, page: &[u8], updates: &[Update], is_last: bool) -> Result<Vec<u8>, Stop> {
        let mut new = Vec::with_capacity(page.len() + 32 * updates.len());
        let mut offset = 0;
        self.splice.fill = if is_last { Fill::First } else { Fill::Evenly };
        for Update { key, value } in updates {
            let mut kept = offset..offset;
            let mut old = None;
            while let Some(entry) = Entry::at(page, kept.end) {
                match self.compare(&entry, LEAF, key)? {
                    Ordering::Less => kept.end = entry.span.end,
                    order => {
                        // Only keys that follow all others leave full pages behind.
                        self.splice.fill = Fill::Evenly;
                        old = order.is_eq().then_some(entry);
                        break;
                    }
                }
            }
            offset = old.as_ref().map_or(kept.end, |entry| entry.span.end);
            new.extend_from_slice(&page[kept]);
            let Splice { sink, sizes, .. } = &mut self.splice;
            if let Some(entry) = old {
                self.found += 1;
                if let Some(child) = entry.child() {
                    sink.delete(child.number);
                }
            }
            if let Some(value) = value {
                sink.check_room((new.len() + key.len() + value.len()) as u64)?;
                write_leaf_entry(*sink, *sizes, key, value, &mut new);
            }
        }
        new.extend_from_slice(&page[offset..]);
        Ok(new)
    }

    fn branch(
        &mut self,
        page: &[u8],
        level: u8,
        mut updates: &[Update],
        is_last: bool,
    ) -> Result<Vec<u8>, Stop> {
        let children: Vec<Entry> = entries(page).collect();
        if children.last().is_none_or(|last| last.span.end != page.len()) {
            return Err(self.splice.sink.damaged());
        }
        // Each child gets the keys before the first one of the next child.
        let mut shares = Vec::with_capacity(children.len());
        for next in &children[1..] {
            let mut count = 0;
            while let Some(update) = updates.get(count)
                && self.compare(next, level, &update.key)?.is_gt()
            {
                count += 1;
            }
            shares.push(updates.split_off(..count).expect("it has counted them"));
        }
        shares.push(updates);

        let mut new = Vec::with_capacity(page.len());
        let mut joined = Joined::default();
        gather(children.iter().zip(shares), |(entry, share)| {
            if share.is_empty() && joined.old_pages.is_empty() {
                new.extend_from_slice(&page[entry.span.clone()]);
                return Ok(());
            }
            let ends_page = entry.span.end == page.len();
            let old = self.splice.open(entry)?;
            let own = match share {
                [] => old.bytes.to_vec(),
                _ => self.page(&old.bytes, level - 1, share, is_last && ends_page)?,
            };
            let has_shrunk = own.len() < old.bytes.len();
            if joined.entries.is_empty() {
                joined.entries = own;
            } else {
                joined.entries.extend(own);
            }
            joined.old_pages.push(old);
            // A page that is less than a quarter full joins the next one.
            let is_small = (1..self.splice.sizes.page / 4).contains(&joined.entries.len());
            if !(has_shrunk && is_small) || ends_page {
                let Joined { entries, old_pages } = std::mem::take(&mut joined);
                let sums = totals(&entries);
                new.extend(self.splice.store(entries.into(), sums, old_pages)?);
            }
            Ok(())
        })?;
        Ok(new)
    }
}
