//! The rows of a shard, as searches and the indexer read them.

use crate::document::Document;
use crate::hash::{self, ReadHash};
use crate::limits::HASH_BYTES_MAX;
use crate::stop::Stop;
use crate::{Error, LackingHash, Scale, WantedPage};
use bytes::Bytes;
use flotilla_types::index::Indexes;
use flotilla_types::{
    Key, KeyRange, Pages, PlantedFault, Slots, Stored, Timestamp, ValueType, Version,
};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// Gets the name and the value of a row of an index, and decides whether to continue.
pub type IndexVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// The store has failed. The [`Rows`] keep the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unreadable;

/// The keys of one shard at one moment. A search does not see those that had expired by then.
///
/// The defaults are for a shard without an index.
pub trait Rows {
    fn get(&self, key: &Key) -> Result<Option<Stored>, Unreadable>;

    /// Like [`Rows::get`], for a result. Later searches may return it too.
    fn get_often(&self, key: &Key) -> Result<Option<Stored>, Unreadable> {
        self.get(key)
    }

    /// The first values of this type in the ranges, which are in order. It stops after passing
    /// `bytes_max` bytes of any rows.
    fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
    ) -> Result<Listing, Unreadable>;

    fn version(&self, key: &Key) -> Result<Option<Version>, Unreadable> {
        Ok(self.get(key)?.map(|stored| stored.head.version))
    }

    fn indexes(&self) -> Indexes {
        Indexes::default()
    }

    /// It hides the keys that have expired by this time. Its indexes may still have them.
    fn clock(&self) -> Timestamp {
        Timestamp(0)
    }

    /// The slots that it shows, if its indexes may also have keys of others.
    fn own_slots(&self) -> Option<Slots> {
        None
    }

    fn index_row(&self, _number: u32, _name: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        Ok(None)
    }

    /// Like [`Rows::index_row`], for one of the many long rows that a search passes.
    fn bulk_index_row(&self, number: u32, name: &[u8]) -> Result<Option<Bytes>, Unreadable> {
        self.index_row(number, name)
    }

    /// Visits the rows in the order of their names.
    fn scan_index(
        &self,
        _number: u32,
        _names: Range<&[u8]>,
        _visit: IndexVisitor<'_>,
    ) -> Result<(), Unreadable> {
        Ok(())
    }

    /// A search has found an invalid row, so the index must be built again.
    fn note_invalid_index(&self, _number: u32) {}

    fn scale(&self) -> Scale {
        Scale::default()
    }

    fn has_fault(&self, _fault: PlantedFault) -> bool {
        false
    }
}

pub struct Listing {
    pub rows: Vec<(Key, Stored)>,
    /// The last key that it has passed, if more may follow.
    pub stopped_at: Option<Key>,
}

/// With its pages.
pub(crate) fn value_bytes(Stored { head, value, .. }: &Stored) -> usize {
    value.len().saturating_add(Pages::bytes_below(head.tag, value) as usize)
}

/// The work of [`read_document`].
pub(crate) fn read_cost(key: &Key, stored: &Stored) -> usize {
    let is_refused = |bytes: &usize| stored.head.tag.has_pages && *bytes > HASH_BYTES_MAX;
    key.as_bytes().len() + Some(value_bytes(stored)).filter(|bytes| !is_refused(bytes)).unwrap_or(0)
}

/// `None` unless it has this type.
pub(crate) fn find(
    rows: &dyn Rows,
    key: &Key,
    of: ValueType,
) -> Result<Option<Stored>, Unreadable> {
    Ok(rows.get(key)?.filter(|stored| stored.head.tag.value_type == of))
}

/// `fetched` is like [`crate::Task::pages`].
pub(crate) fn read_document(
    rows: &dyn Rows,
    fetched: &BTreeMap<Key, Bytes>,
    key: &Key,
    stored: &Stored,
) -> Result<Document, Stop> {
    let Stored { head, value, .. } = stored;
    if head.tag.value_type == ValueType::Json {
        return Ok(Document::of_json(value));
    }
    if value_bytes(stored) > HASH_BYTES_MAX {
        return Ok(Document::unusable(Error::over_limit("the hash", HASH_BYTES_MAX, "bytes")));
    }
    if fetched.contains_key(key) {
        return Ok(Document::unusable("the hash is damaged, because it has lost a page"));
    }
    let load = |wanted: &WantedPage| {
        let page = match fetched.get(&wanted.key) {
            Some(page) => Some(page.clone()),
            None => rows.get(&wanted.key)?.map(|stored| stored.value),
        };
        Ok::<_, Unreadable>(page.filter(|page| wanted.accepts(page)))
    };
    match hash::read(head.tag, value, load)? {
        ReadHash::Whole(hash) => Ok(Document::of_hash(hash)),
        ReadHash::Invalid => Ok(Document::unusable("the hash is invalid")),
        ReadHash::Lacks(pages) => {
            let bytes = value_bytes(stored) as u32;
            let lacking = LackingHash { key: key.clone(), version: head.version, bytes, pages };
            Err(Stop::NeedsPages(Box::new(lacking)))
        }
    }
}
