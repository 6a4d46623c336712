//! The fields that have a deadline. They are stored like a sorted set: one tree orders them by
//! deadline, and has their values. With pages, an [`Index`] finds the deadline of a field.

use super::{Field, Hash};
use crate::collections::hash_order::{self, Batch};
use crate::tree::{Index, Item, Position, Tree, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::Timestamp;

pub(super) const BY_DEADLINE: Tree = Tree(1);
const BY_FIELD: Tree = Tree(2);
pub(super) const INDEX: Index = Index {
    primary: BY_DEADLINE,
    tree: BY_FIELD,
    primary_key: |entry| Some(key(decode(&entry.value)?, &hash_order::member(&entry.key))),
};
const DEADLINE_BYTES: usize = 8;

pub(super) fn encode(deadline: Timestamp) -> [u8; DEADLINE_BYTES] {
    deadline.0.to_be_bytes()
}

/// Reads the deadline at the start of a key or a value.
pub(super) fn decode(bytes: &[u8]) -> Option<Timestamp> {
    Some(Timestamp(u64::from_be_bytes(*bytes.first_chunk()?)))
}

pub(super) fn field_of(key: &Bytes) -> Bytes {
    key.slice(DEADLINE_BYTES.min(key.len())..)
}

fn key(deadline: Timestamp, field: &[u8]) -> Vec<u8> {
    [&encode(deadline), field].concat()
}

impl Field {
    pub(super) fn expiring(Item { key, value }: Item) -> Option<Field> {
        Some(Field { name: field_of(&key), value, deadline: Some(decode(&key)?) })
    }
}

impl Hash {
    /// `None` if the field has no deadline, or is absent.
    pub(crate) fn deadline(
        &self,
        cx: &mut Context,
        field: &[u8],
    ) -> Result<Option<Timestamp>, Stop> {
        Ok(self.find_expiring(cx, field)?.map(|(deadline, _)| deadline))
    }

    /// The deadline of a field, and its position in [`BY_DEADLINE`].
    pub(super) fn find_expiring(
        &self,
        cx: &mut Context,
        field: &[u8],
    ) -> Result<Option<(Timestamp, Position)>, Stop> {
        if self.0.len(BY_DEADLINE) == 0 {
            return Ok(None);
        }
        if !self.0.has_pages() {
            let mut deadline = None;
            let position = self.0.find_inline(cx, BY_DEADLINE, |key| {
                deadline = decode(key).filter(|_| &key[DEADLINE_BYTES..] == field);
                deadline.is_some()
            })?;
            return Ok(deadline.map(|deadline| (deadline, position)));
        }
        let entry = self.0.get(cx, BY_FIELD, &hash_order::key(&self.0, field))?;
        let Some(entry) = entry else { return Ok(None) };
        let deadline = self.decode(&entry)?;
        let position = self.0.find(cx, BY_DEADLINE, &key(deadline, field))?;
        Ok(position.is_found.then_some((deadline, position)))
    }

    /// The field must be absent.
    pub(super) fn add_expiring(
        &mut self,
        cx: &mut Context,
        field: &[u8],
        value: &[u8],
        deadline: Timestamp,
    ) -> Result<(), Stop> {
        self.0.put(cx, BY_DEADLINE, &key(deadline, field), value)?;
        if !self.0.has_pages() {
            return self.add_pages_if_needed(cx);
        }
        self.0.put_entry(cx, INDEX, &hash_order::key(&self.0, field), &encode(deadline))
    }

    /// Returns whether the field existed with a deadline.
    pub(super) fn remove_expiring(&mut self, cx: &mut Context, field: &[u8]) -> Result<bool, Stop> {
        let Some((_, position)) = self.find_expiring(cx, field)? else { return Ok(false) };
        self.0.remove_range(cx, BY_DEADLINE, position.ranks())?;
        if self.0.has_pages() {
            self.remove_entry(cx, field)?;
        }
        Ok(true)
    }

    /// Removes the fields with the earliest deadlines, in a time that does not grow with `count`.
    pub(super) fn remove_earliest(&mut self, cx: &mut Context, count: u64) -> Result<(), Stop> {
        if self.0.try_defer_removal(cx, INDEX, 0..count)? {
            return Ok(());
        }
        if self.0.has_pages() {
            gather(self.fields(cx, 0..count)?, |field| self.remove_entry(cx, &field))?;
        }
        self.0.remove_range(cx, BY_DEADLINE, 0..count)
    }

    /// Fills both empty trees with the items that [`BY_DEADLINE`] had without pages.
    pub(super) fn fill_expiring(&mut self, cx: &mut Context, items: &[Item]) -> Result<(), Stop> {
        self.0.splice(cx, BY_DEADLINE, 0..0, items.iter().map(|item| (&item.key, &item.value)))?;
        let entries = gather(items, |item| Ok((field_of(&item.key), self.decode(&item.key)?)))?;
        let entries = entries.iter().map(|(field, deadline)| (field, encode(*deadline)));
        hash_order::fill(cx, &mut self.0, BY_FIELD, entries)
    }

    /// A step of a scan that stops at the cursor `end`, or before it.
    pub(super) fn scan_expiring(
        &self,
        cx: &mut Context,
        cursor: u64,
        count: u64,
        end: u64,
    ) -> Result<Batch<Field>, Stop> {
        if !self.0.has_pages() || self.0.len(BY_DEADLINE) == 0 {
            let items = self.0.items(cx, BY_DEADLINE, 0..u64::MAX)?;
            let items =
                gather(items, |item| Field::expiring(item).ok_or_else(|| self.0.damaged()))?;
            return Ok(Batch { items, cursor: end });
        }
        let mut count = count.min(self.0.batch_items_max(cx, BY_DEADLINE));
        loop {
            match cx.step(|cx| self.scan_index(cx, cursor, count, end)) {
                // These values are far larger than the average.
                Err(Stop::Limit(_)) if count > 1 => count = count.div_ceil(4),
                Err(stop) => return Err(stop),
                Ok(batch) => return cx.hold(cx.last_step_bytes()).map(|()| batch),
            }
        }
    }

    pub(super) fn decode(&self, bytes: &[u8]) -> Result<Timestamp, Stop> {
        decode(bytes).ok_or_else(|| self.0.damaged())
    }

    fn scan_index(
        &self,
        cx: &mut Context,
        cursor: u64,
        count: u64,
        end: u64,
    ) -> Result<Batch<Field>, Stop> {
        let mut entries = hash_order::scan(cx, &self.0, BY_FIELD, cursor, count)?;
        let cursor = [entries.cursor, end].into_iter().filter(|next| *next != 0).min().unwrap_or(0);
        entries.items.retain(|entry| hash_order::is_before(&self.0, &entry.key, cursor));
        let fields = gather(entries.items, |Item { key: name, value }| {
            let deadline = self.decode(&value)?;
            let value = self.0.get(cx, BY_DEADLINE, &key(deadline, &name))?;
            Ok(value.map(|value| Field { name, value, deadline: Some(deadline) }))
        })?;
        Ok(Batch { items: fields.into_iter().flatten().collect(), cursor })
    }

    fn remove_entry(&mut self, cx: &mut Context, field: &[u8]) -> Result<bool, Stop> {
        self.0.remove(cx, BY_FIELD, &hash_order::key(&self.0, field))
    }
}
