//! A hash. A small one keeps its fields in the order of insertion, as in Redis.

use super::hash_order::{self, Batch};
use crate::tree::{Collection, Item, Position, Tree};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::{Key, ValueType};
use std::ops::Range;

const FIELDS: Tree = Tree(0);

#[derive(Debug)]
pub(crate) struct Hash(pub(super) Collection);

impl Hash {
    /// An absent key gives an empty collection.
    pub(crate) fn open_or_new(cx: &mut Context, key: &Key) -> Result<Hash, Stop> {
        Collection::open_or_new(cx, key, ValueType::Hash).map(Hash)
    }

    pub(crate) fn save(self, cx: &mut Context) -> Result<(), Stop> {
        self.0.save(cx)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len(FIELDS)
    }

    pub(crate) fn contains(&self, cx: &mut Context, field: &[u8]) -> Result<bool, Stop> {
        Ok(self.find(cx, field)?.is_found)
    }

    pub(crate) fn get(&self, cx: &mut Context, field: &[u8]) -> Result<Option<Bytes>, Stop> {
        let position = self.find(cx, field)?;
        self.0.value(cx, FIELDS, position)
    }

    /// Returns whether the field is new.
    pub(crate) fn set(
        &mut self,
        cx: &mut Context,
        field: &[u8],
        value: &[u8],
    ) -> Result<bool, Stop> {
        let position = self.find(cx, field)?;
        self.replace(cx, position.ranks(), field, value)?;
        Ok(!position.is_found)
    }

    /// Returns whether the field existed.
    pub(crate) fn remove(&mut self, cx: &mut Context, field: &[u8]) -> Result<bool, Stop> {
        let position = self.find(cx, field)?;
        self.0.remove_range(cx, FIELDS, position.ranks())?;
        Ok(position.is_found)
    }

    /// The keys of the items are the fields.
    pub(crate) fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Item>, Stop> {
        let items = self.0.items(cx, FIELDS, ranks)?.into_iter();
        Ok(items.map(|item| Item { key: self.field(item.key), ..item }).collect())
    }

    pub(crate) fn fields(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Bytes>, Stop> {
        Ok(self.0.keys(cx, FIELDS, ranks)?.into_iter().map(|key| self.field(key)).collect())
    }

    pub(crate) fn scan(
        &self,
        cx: &mut Context,
        cursor: u64,
        count: u64,
    ) -> Result<Batch<Item>, Stop> {
        if self.0.has_pages() {
            return hash_order::scan(cx, &self.0, FIELDS, cursor, count);
        }
        Ok(Batch { items: self.range(cx, 0..self.len())?, cursor: 0 })
    }

    pub(super) fn find(&self, cx: &mut Context, field: &[u8]) -> Result<Position, Stop> {
        if self.0.has_pages() {
            self.0.find(cx, FIELDS, &hash_order::key(&self.0, field))
        } else {
            self.0.find_inline(cx, |key| key == field)
        }
    }

    pub(super) fn replace(
        &mut self,
        cx: &mut Context,
        ranks: Range<u64>,
        field: &[u8],
        value: &[u8],
    ) -> Result<(), Stop> {
        if self.0.has_pages() {
            let key = hash_order::key(&self.0, field);
            return self.0.splice(cx, FIELDS, ranks, [(key, value)]);
        }
        self.splice_small(cx, ranks, [(field, value)])
    }

    /// Changes a hash that has no pages, and converts it if it grows too large.
    pub(super) fn splice_small<'a>(
        &mut self,
        cx: &mut Context,
        ranks: Range<u64>,
        items: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Result<(), Stop> {
        self.0.splice(cx, FIELDS, ranks, items)?;
        if !self.0.needs_pages(cx) {
            return Ok(());
        }
        let items = self.range(cx, 0..self.len())?;
        self.0.restart_with_pages(cx);
        hash_order::fill(cx, &mut self.0, FIELDS, items.iter().map(|item| (&item.key, &item.value)))
    }

    fn field(&self, key: Bytes) -> Bytes {
        if self.0.has_pages() { hash_order::member(&key) } else { key }
    }
}
