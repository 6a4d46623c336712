//! Subtrees that a range removal has cut out of a tree, and the order in which they are deleted.
//!
//! A marker names their top pages (docs/internals/formats.md). Neither the marker nor the pages
//! ever change. A page is deleted after all pages below it, and the marker last. So a missing page
//! stands for a finished subtree, and any leader can continue from the marker alone.

use bytes::{BufMut, Bytes};
use flotilla_types::page::{Child, entries};
use flotilla_types::wire::{DecodeError, Reader};
use flotilla_types::{Key, Pages, Stored};
use xxhash_rust::xxh3::xxh3_64;

const FORMAT: u8 = 1;
/// A sweep holds the children of this many pages for each level.
const READS_MAX: usize = 64;
const DELETES_MAX: usize = 1000;

/// A page with all pages below it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Subtree {
    /// 0 if no page is left below it.
    level: u8,
    number: u64,
    checksum: u64,
}

/// The sweep of one marker.
#[derive(Debug)]
pub struct DetachedPages {
    /// `None` after the last step.
    marker: Option<Key>,
    pages: Pages,
    /// Children are above their parents.
    stack: Vec<Subtree>,
    deletable: Vec<Key>,
}

#[derive(Debug)]
pub enum SweepStep {
    /// Read these rows linearizably, and pass them to [`DetachedPages::handle_read`].
    Read(Vec<Key>),
    /// Delete these rows. After a failure, start again from the marker.
    Delete(Vec<Key>),
    Done,
}

impl Subtree {
    pub(super) fn new(child: &Child, parent_level: u8) -> Subtree {
        Subtree { level: parent_level - 1, number: child.number, checksum: child.checksum }
    }
}

/// The key and the value of the marker, if there are any subtrees.
pub(super) fn marker(pages: &Pages, subtrees: &[Subtree]) -> Option<(Key, Bytes)> {
    let key = pages.detached_marker(subtrees.first()?.number);
    let mut value = pages.encode().to_vec();
    value.put_u8(FORMAT);
    for subtree in subtrees {
        value.put_u8(subtree.level);
        value.put_u64_le(subtree.number);
        value.put_u64_le(subtree.checksum);
    }
    Some((key, value.into()))
}

impl DetachedPages {
    /// # Errors
    /// If the value is not that of a marker.
    pub fn decode(marker: &Key, value: &Bytes) -> Result<DetachedPages, DecodeError> {
        let pages = Pages::decode(value).ok_or(DecodeError::Short("the id of a collection"))?;
        let mut reader = Reader::new(value.slice(Pages::BYTES..));
        let format = reader.u8("a marker")?;
        if format != FORMAT {
            return Err(DecodeError::Format("a marker", format));
        }
        let mut stack = Vec::new();
        while reader.remaining() > 0 {
            stack.push(Subtree {
                level: reader.u8("a level")?,
                number: reader.u64("a page number")?,
                checksum: reader.u64("a checksum")?,
            });
        }
        Ok(DetachedPages { marker: Some(marker.clone()), pages, stack, deletable: Vec::new() })
    }

    pub fn next_step(&mut self) -> SweepStep {
        while let Some(page) = self.stack.pop_if(|top| top.level == 0) {
            self.deletable.push(self.pages.key(page.number));
            if self.deletable.len() == DELETES_MAX {
                return SweepStep::Delete(std::mem::take(&mut self.deletable));
            }
        }
        if !self.stack.is_empty() {
            let unread = &self.stack[self.next_read()..];
            return SweepStep::Read(unread.iter().map(|top| self.pages.key(top.number)).collect());
        }
        let Some(marker) = self.marker.take() else { return SweepStep::Done };
        self.deletable.push(marker);
        SweepStep::Delete(std::mem::take(&mut self.deletable))
    }

    pub fn handle_read(&mut self, rows: Vec<Option<Stored>>) {
        let read = self.stack.split_off(self.next_read());
        let mut children = Vec::new();
        for (subtree, row) in read.into_iter().zip(rows) {
            // A damaged page could name pages that are in use. It stays until its key is removed.
            let Some(page) = row.filter(|page| xxh3_64(&page.value) == subtree.checksum) else {
                continue;
            };
            self.stack.push(Subtree { level: 0, ..subtree });
            let below = entries(&page.value).filter_map(|entry| entry.child());
            children.extend(below.map(|child| Subtree::new(&child, subtree.level)));
        }
        self.stack.append(&mut children);
    }

    /// The position in the stack from which on pages are read together.
    fn next_read(&self) -> usize {
        let unread = self.stack.iter().rev().take_while(|subtree| subtree.level > 0);
        self.stack.len() - unread.take(READS_MAX).count()
    }
}
