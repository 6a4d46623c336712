//! A hash. A small one keeps its fields in the order of insertion, as in Redis.
//!
//! Each field is in one of two trees. Those with a deadline are in the second (`deadlines`), and
//! have the first ranks. No command sees an expired one, because `expiry` removes it first.

mod deadlines;
mod expiry;
#[cfg(test)]
mod tests;

use super::hash_order::{self, Batch};
use crate::tree::{Collection, Head, Item, MANY_MIN, Position, Tree, Update, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use deadlines::BY_DEADLINE;
use flotilla_types::wire::DecodeError;
use flotilla_types::{Key, Timestamp, ValueType};
use std::ops::Range;

/// The fields without a deadline.
pub(super) const FIELDS: Tree = Tree(0);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    pub name: Bytes,
    pub value: Bytes,
    pub deadline: Option<Timestamp>,
}

impl Field {
    fn lasting(Item { key: name, value }: Item) -> Field {
        Field { name, value, deadline: None }
    }
}

pub(super) fn count_true(results: &[bool]) -> u64 {
    results.iter().filter(|result| **result).count() as u64
}

/// The fields of a hash without pages.
pub(super) fn inline_fields(head: &Head) -> Result<Vec<Field>, DecodeError> {
    let expiring = head.inline_items_of(BY_DEADLINE).map(Field::expiring);
    let lasting = head.inline_items().map(Field::lasting).map(Some);
    expiring.chain(lasting).collect::<Option<_>>().ok_or(DecodeError::Short("a deadline"))
}

#[derive(Debug)]
pub(crate) struct Hash(pub(super) Collection);

impl Hash {
    /// Includes the fields that are due, but not yet removed. An absent key gives an empty hash.
    pub(crate) fn open_as_stored(cx: &mut Context, key: &Key) -> Result<Hash, Stop> {
        Collection::open_or_new(cx, key, ValueType::Hash).map(Hash)
    }

    pub(crate) fn save(mut self, cx: &mut Context) -> Result<(), Stop> {
        if self.0.has_changed_with_more_trees() {
            self.update_times(cx)?;
        }
        self.0.save(cx)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len(FIELDS) + self.0.len(BY_DEADLINE)
    }

    pub(crate) fn contains(&self, cx: &mut Context, field: &[u8]) -> Result<bool, Stop> {
        Ok(self.find(cx, field)?.is_found || self.deadline(cx, field)?.is_some())
    }

    pub(crate) fn get(&self, cx: &mut Context, field: &[u8]) -> Result<Option<Bytes>, Stop> {
        let position = self.find(cx, field)?;
        if position.is_found {
            return self.0.value(cx, FIELDS, position);
        }
        let Some((_, position)) = self.find_expiring(cx, field)? else { return Ok(None) };
        self.0.value(cx, BY_DEADLINE, position)
    }

    /// Replaces the value and the deadline. Returns whether the field is new.
    pub(crate) fn set(
        &mut self,
        cx: &mut Context,
        field: &[u8],
        value: &[u8],
        deadline: Option<Timestamp>,
    ) -> Result<bool, Stop> {
        if let Some(deadline) = deadline {
            let existed = self.remove(cx, field)?;
            self.add_expiring(cx, field, value, deadline)?;
            return Ok(!existed);
        }
        let position = self.find(cx, field)?;
        let existed = position.is_found || self.remove_expiring(cx, field)?;
        self.replace(cx, position.ranks(), field, value)?;
        Ok(!existed)
    }

    /// Returns whether the field existed.
    pub(crate) fn remove(&mut self, cx: &mut Context, field: &[u8]) -> Result<bool, Stop> {
        let position = self.find(cx, field)?;
        self.0.remove_range(cx, FIELDS, position.ranks())?;
        Ok(position.is_found || self.remove_expiring(cx, field)?)
    }

    /// Like [`Hash::set`] without deadlines. Returns the number of new fields.
    pub(crate) fn set_all(&mut self, cx: &mut Context, pairs: &[[Bytes; 2]]) -> Result<u64, Stop> {
        if !self.prepare_for_many(cx, pairs.iter().map(|[field, _]| field))? {
            let added = gather(pairs, |[field, value]| self.set(cx, field, value, None))?;
            return Ok(count_true(&added));
        }
        // Like Redis, it counts as a change even if the values stay the same.
        self.0.mark_changed();
        let updates = pairs.iter().map(|[field, value]| (field, Some(&value[..])));
        self.update_all(cx, updates).map(|(count, found)| count - found)
    }

    /// Returns how many of the fields existed.
    pub(crate) fn remove_all(&mut self, cx: &mut Context, fields: &[Bytes]) -> Result<u64, Stop> {
        if fields.len() < MANY_MIN || !self.0.has_pages() || self.0.len(BY_DEADLINE) > 0 {
            return Ok(count_true(&gather(fields, |field| self.remove(cx, field))?));
        }
        self.update_all(cx, fields.iter().map(|field| (field, None))).map(|(_, found)| found)
    }

    /// Whether these fields are added page by page. If they will need pages, it gets them now.
    #[inline]
    pub(super) fn prepare_for_many<'a>(
        &mut self,
        cx: &mut Context,
        fields: impl ExactSizeIterator<Item = &'a Bytes>,
    ) -> Result<bool, Stop> {
        if fields.len() < MANY_MIN || self.0.len(BY_DEADLINE) > 0 {
            return Ok(false);
        }
        let small_max = cx.limits().small_items_max;
        if !self.0.has_pages() && fields.len() > small_max {
            let mut distinct = std::collections::BTreeSet::new();
            if fields.into_iter().any(|field| distinct.insert(field) && distinct.len() > small_max)
            {
                self.add_pages(cx)?;
            }
        }
        Ok(self.0.has_pages())
    }

    /// See [`Collection::update_all`].
    pub(super) fn update_all<'a>(
        &mut self,
        cx: &mut Context,
        updates: impl Iterator<Item = (&'a Bytes, Option<&'a [u8]>)>,
    ) -> Result<(u64, u64), Stop> {
        let updates =
            updates.map(|(field, value)| Update { key: hash_order::key(&self.0, field), value });
        let updates = updates.collect();
        self.0.update_all(cx, FIELDS, updates)
    }

    /// The keys of the items are the fields.
    pub(crate) fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Item>, Stop> {
        self.read(ranks, |tree, ranks| {
            let items = self.0.items(cx, tree, ranks)?.into_iter();
            Ok(items.map(|item| Item { key: self.field(tree, item.key), ..item }).collect())
        })
    }

    pub(crate) fn fields(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Bytes>, Stop> {
        self.read(ranks, |tree, ranks| {
            Ok(self.0.keys(cx, tree, ranks)?.into_iter().map(|key| self.field(tree, key)).collect())
        })
    }

    pub(crate) fn scan(
        &self,
        cx: &mut Context,
        cursor: u64,
        count: u64,
    ) -> Result<Batch<Field>, Stop> {
        let lasting = self.scan_lasting(cx, cursor, count)?;
        let Batch { mut items, cursor } = self.scan_expiring(cx, cursor, count, lasting.cursor)?;
        let is_whole = cursor == lasting.cursor;
        let is_passed = |item: &Item| is_whole || hash_order::is_before(&self.0, &item.key, cursor);
        items.extend(lasting.items.into_iter().take_while(is_passed).map(Field::lasting));
        Ok(Batch { items, cursor })
    }

    /// Scans the fields without a deadline.
    pub(super) fn scan_lasting(
        &self,
        cx: &mut Context,
        cursor: u64,
        count: u64,
    ) -> Result<Batch<Item>, Stop> {
        if self.0.has_pages() {
            return hash_order::scan(cx, &self.0, FIELDS, cursor, count);
        }
        Ok(Batch { items: self.0.items(cx, FIELDS, 0..u64::MAX)?, cursor: 0 })
    }

    /// Searches the fields without a deadline.
    pub(super) fn find(&self, cx: &mut Context, field: &[u8]) -> Result<Position, Stop> {
        if self.0.has_pages() {
            self.0.find(cx, FIELDS, &hash_order::key(&self.0, field))
        } else {
            self.0.find_inline(cx, FIELDS, |key| key == field)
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
        self.add_pages_if_needed(cx)
    }

    fn add_pages_if_needed(&mut self, cx: &mut Context) -> Result<(), Stop> {
        if self.0.needs_pages(cx) { self.add_pages(cx) } else { Ok(()) }
    }

    fn add_pages(&mut self, cx: &mut Context) -> Result<(), Stop> {
        let items = self.0.items(cx, FIELDS, 0..u64::MAX)?;
        let expiring = self.0.items(cx, BY_DEADLINE, 0..u64::MAX)?;
        self.0.restart_with_pages(cx);
        self.fill_expiring(cx, &expiring)?;
        hash_order::fill(cx, &mut self.0, FIELDS, items.iter().map(|item| (&item.key, &item.value)))
    }

    /// Joins the parts of a range in both trees.
    fn read<T>(
        &self,
        ranks: Range<u64>,
        mut read_part: impl FnMut(Tree, Range<u64>) -> Result<Vec<T>, Stop>,
    ) -> Result<Vec<T>, Stop> {
        let expiring = self.0.len(BY_DEADLINE);
        let rest = ranks.start.saturating_sub(expiring)..ranks.end.saturating_sub(expiring);
        if ranks.start >= expiring {
            return read_part(FIELDS, rest);
        }
        let parts = [(BY_DEADLINE, ranks), (FIELDS, rest)];
        Ok(gather(parts, |(tree, ranks)| read_part(tree, ranks))?.into_iter().flatten().collect())
    }

    fn field(&self, tree: Tree, key: Bytes) -> Bytes {
        match tree {
            BY_DEADLINE => deadlines::field_of(&key),
            _ if self.0.has_pages() => hash_order::member(&key),
            _ => key,
        }
    }
}
