//! Connects trees to the rows of a call.

use super::detached::{self, Subtree};
use super::head::{Head, Paging};
use super::index::IndexChanges;
use super::path::Path;
use super::read::{Source, gather, walk};
use super::removal::Disposal;
use super::splice::Sink;
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::page::{Child, entries};
use flotilla_types::{Key, Pages, Tag};
use std::collections::BTreeMap;
use std::ops::Deref;

/// The work of reading a page's entries, in the units of `Context::charge`.
pub(super) const PAGE_WORK: usize = 50;
/// The memory of a change besides its page.
const CHANGE_BYTES: usize = 64;

/// The pages that a command has changed. It may change one many times, but stores it only once.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// `None` deletes the page.
    pages: BTreeMap<u64, Option<Bytes>>,
    /// The size of these pages.
    bytes: usize,
    /// The part of its memory that the call has counted.
    held_bytes: usize,
    /// Pages from this number on have no row yet.
    first_new_number: u64,
    next_number: u64,
    detached: Vec<Subtree>,
    path: Path,
    /// For the running splice.
    pub(super) disposal: Disposal,
    pub(super) index: IndexChanges,
}

/// The pages for one operation. `C` is a shared or a mutable reference to [`Changes`].
pub(super) struct Rows<'a, 'call, C> {
    cx: &'a mut Context<'call>,
    key: &'a Key,
    pages: Option<Pages>,
    changes: C,
    /// Items are slices of pages, so an operation may keep all that it loads.
    loaded_bytes: usize,
}

impl<'a, 'call, C> Rows<'a, 'call, C> {
    pub(super) fn new(cx: &'a mut Context<'call>, key: &'a Key, head: &Head, changes: C) -> Self {
        Rows { cx, key, pages: head.paging.map(|paging| paging.pages), changes, loaded_bytes: 0 }
    }

    pub(super) fn loaded_bytes(&self) -> usize {
        self.loaded_bytes
    }
}

impl Changes {
    pub(super) fn new(head: &Head) -> Changes {
        let next_number = head.paging.map_or(0, |paging| paging.next_number);
        Changes { first_new_number: next_number, next_number, ..Changes::default() }
    }

    /// Counts its growth as memory of the call.
    pub(super) fn hold(&mut self, cx: &mut Context) -> Result<(), Stop> {
        let bytes = self.bytes + self.pages.len() * CHANGE_BYTES;
        cx.hold(bytes.saturating_sub(self.held_bytes))?;
        self.held_bytes = self.held_bytes.max(bytes);
        Ok(())
    }

    pub(super) fn save(self, cx: &mut Context, paging: &mut Paging) -> Result<(), Stop> {
        paging.next_number = self.next_number;
        // From now on, the pages count as rows.
        cx.release(self.held_bytes);
        if let Some((key, value)) = detached::marker(&paging.pages, &self.detached) {
            cx.store_marker(&key, value)?;
        }
        for (number, page) in self.pages {
            match page {
                Some(page) => cx.store_page(&paging.pages, number, page)?,
                None => cx.delete_page(&paging.pages, number)?,
            }
        }
        Ok(())
    }
}

impl<C: Deref<Target = Changes>> Source for Rows<'_, '_, C> {
    fn load(&mut self, child: &Child) -> Result<Bytes, Stop> {
        self.cx.charge(PAGE_WORK)?;
        let page = match (self.changes.pages.get(&child.number), &self.pages) {
            (Some(Some(page)), _) => return Ok(page.clone()),
            // After a failed change, a root may refer to a page that never had a row. Fetching it
            // would look like damage.
            (None, Some(pages)) if child.number < self.changes.first_new_number => {
                match self.changes.path.page(child) {
                    Some(page) => page,
                    None => self.cx.page(pages, child.number, child.checksum)?,
                }
            }
            _ => return Err(self.damaged()),
        };
        self.loaded_bytes += page.len();
        self.check_room(0)?;
        Ok(page)
    }

    fn check_room(&self, bytes: u64) -> Result<(), Stop> {
        self.cx.check_room(self.loaded_bytes.saturating_add(bytes as usize))
    }

    fn path(&self) -> &Path {
        &self.changes.path
    }

    fn damaged(&self) -> Stop {
        Stop::damaged(self.key)
    }
}

impl Sink for Rows<'_, '_, &mut Changes> {
    fn allocate(&mut self) -> u64 {
        self.changes.next_number += 1;
        self.changes.next_number - 1
    }

    fn store(&mut self, number: u64, page: Bytes) {
        self.changes.bytes += page.len();
        let old = self.changes.pages.insert(number, Some(page));
        self.changes.bytes -= old.flatten().map_or(0, |old| old.len());
    }

    fn dispose(&mut self, child: &Child, level: u8) -> Result<(), Stop> {
        if self.changes.disposal == Disposal::Detach {
            self.changes.detached.push(Subtree::new(child, level));
            return Ok(());
        }
        walk(self, child, level, &mut |rows, child| {
            rows.delete(child.number);
            Ok(())
        })
    }

    fn delete(&mut self, number: u64) {
        let old = if number < self.changes.first_new_number {
            self.changes.pages.insert(number, None)
        } else {
            self.changes.pages.remove(&number)
        };
        self.changes.bytes -= old.flatten().map_or(0, |old| old.len());
    }
}

/// A new id, in the slot of the key.
pub(super) fn new_pages(cx: &mut Context, key: &Key) -> Pages {
    let id = u128::from(cx.rng().next_u64()) << 64 | u128::from(cx.rng().next_u64());
    Pages { id, slot: key.slot() }
}

/// Copies the pages of a value, if it has any. Returns the value to store for `to`.
pub(crate) fn copy(
    cx: &mut Context,
    from: &Key,
    tag: Tag,
    value: &Bytes,
    to: &Key,
) -> Result<Bytes, Stop> {
    if !tag.has_pages {
        return Ok(value.clone());
    }
    let mut head = Head::decode(tag, value).map_err(|_| Stop::damaged(from))?;
    cx.check_room(head.page_bytes() as usize)?;
    let pages = new_pages(cx, to);
    let unchanged = Changes::new(&head);
    let mut rows = Rows::new(cx, from, &head, &unchanged);
    let children = head.roots.iter().flat_map(|root| {
        entries(&root.page).filter_map(|entry| Some((entry.child()?, root.level)))
    });
    gather(children, |(child, level)| {
        walk(&mut rows, &child, level, &mut |rows, child| {
            let page = rows.load(child)?;
            rows.cx.store_page(&pages, child.number, page)
        })
    })?;
    head.paging = head.paging.map(|paging| Paging { pages, ..paging });
    Ok(head.encode())
}
