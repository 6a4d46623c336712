//! The rows of a shard, as searches and the indexer read them.

use crate::document::Document;
use crate::error::shown;
use crate::hash::{self, ReadHash};
use crate::limits::HASH_BYTES_MAX;
use crate::{Error, WantedPage};
use bytes::Bytes;
use flotilla_types::index::Indexes;
use flotilla_types::{Key, KeyRange, Pages, PlantedFault, Stored, Tag, ValueType};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

/// Gets the name and the value of a row of an index, and decides whether to continue.
pub type IndexVisitor<'a> = &'a mut dyn FnMut(&[u8], &[u8]) -> ControlFlow<()>;

/// The keys of one shard at one moment. A search does not see those that had expired by then.
///
/// The defaults are for a shard without index rows.
pub trait Rows {
    type Error;

    fn get(&self, key: &Key) -> Result<Option<Stored>, Self::Error>;

    /// The first values of this type in the ranges, which are in order. It stops after passing
    /// `bytes_max` bytes of any rows.
    fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
    ) -> Result<Listing, Self::Error>;

    fn indexes(&self) -> Indexes {
        Indexes::default()
    }

    /// Whether its indexes may also count keys of other shards.
    fn has_foreign_rows(&self) -> bool {
        false
    }

    fn index_row(&self, _number: u32, _name: &[u8]) -> Result<Option<Bytes>, Self::Error> {
        Ok(None)
    }

    /// Visits the rows in the order of their names.
    fn scan_index(
        &self,
        _number: u32,
        _names: Range<&[u8]>,
        _visit: IndexVisitor<'_>,
    ) -> Result<(), Self::Error> {
        Ok(())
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

/// Why the work on rows ends early.
pub(crate) enum Stop<E> {
    Rows(E),
    Refused(Error),
    NeedsPages(Vec<WantedPage>),
    /// The result may have changed since the view was taken.
    Conflict,
}

impl<E> From<Error> for Stop<E> {
    fn from(error: Error) -> Stop<E> {
        Stop::Refused(error)
    }
}

/// With its pages.
pub(crate) fn value_bytes(tag: Tag, value: &[u8]) -> usize {
    value.len().saturating_add(Pages::bytes_below(tag, value) as usize)
}

/// `fetched` has pages from other shards.
pub(crate) fn read_document<R: Rows>(
    rows: &R,
    fetched: &BTreeMap<Key, Bytes>,
    key: &Key,
    tag: Tag,
    value: &Bytes,
) -> Result<Document, Stop<R::Error>> {
    let name = || shown(key.as_bytes());
    let invalid = || Error::new(format!("the value of {} is invalid", name())).into();
    if tag.value_type == ValueType::Json {
        return Document::of_json(value).ok_or_else(invalid);
    }
    if value_bytes(tag, value) > HASH_BYTES_MAX {
        let subject = format!("the hash {} under the index's prefix", name());
        let error = Error::over_limit(subject, HASH_BYTES_MAX, "bytes");
        return Err(Error::new(format!("{error}: give the index a PREFIX without it")).into());
    }
    let load = |wanted: &WantedPage| {
        let page = match fetched.get(&wanted.key) {
            Some(page) => Some(page.clone()),
            None => rows.get(&wanted.key)?.map(|stored| stored.value),
        };
        Ok(page.filter(|page| wanted.accepts(page)))
    };
    match hash::read(tag, value, load).map_err(Stop::Rows)? {
        ReadHash::Whole(hash) => Ok(Document::of_hash(hash)),
        ReadHash::Lacks(pages) => Err(Stop::NeedsPages(pages)),
        ReadHash::Invalid => Err(invalid()),
    }
}
