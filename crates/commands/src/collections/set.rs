//! A set: a hash with empty values. A small set of integers is sorted, as in Redis.

use super::hash::{FIELDS, count_true};
use super::{Batch, Hash, hash_order};
use crate::tree::{Collection, Item, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::{Key, ValueType, parse_integer};
use std::ops::Range;

/// Redis returns this many integers in order, and some applications rely on it.
const SORTED_INTEGERS_MAX: usize = 512;

#[derive(Debug)]
pub(crate) struct Set(Hash);

impl Set {
    /// An absent key gives an empty collection.
    pub(crate) fn open_or_new(cx: &mut Context, key: &Key) -> Result<Set, Stop> {
        Collection::open_or_new(cx, key, ValueType::Set).map(Hash).map(Set)
    }

    pub(crate) fn save(self, cx: &mut Context) -> Result<(), Stop> {
        self.0.save(cx)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Replaces the key with a set of these distinct members.
    pub(crate) fn store(cx: &mut Context, key: &Key, members: &[Bytes]) -> Result<(), Stop> {
        let mut hash = Hash(Collection::new(key, ValueType::Set));
        if members.len() > cx.limits().small_items_max {
            hash.0.restart_with_pages(cx);
            hash_order::fill(cx, &mut hash.0, FIELDS, members.iter().map(|member| (member, b"")))?;
        } else {
            hash.splice_small(cx, 0..0, members.iter().map(|member| (&member[..], &[][..])))?;
        }
        hash.save(cx)
    }

    pub(crate) fn contains(&self, cx: &mut Context, member: &[u8]) -> Result<bool, Stop> {
        self.0.contains(cx, member)
    }

    /// Returns whether the member is new.
    pub(crate) fn add(&mut self, cx: &mut Context, member: &[u8]) -> Result<bool, Stop> {
        let position = self.0.find(cx, member)?;
        if position.is_found {
            return Ok(false);
        }
        let Hash(collection) = &self.0;
        let mut rank = position.rank;
        if !collection.has_pages()
            && let number @ Some(_) = parse_integer(member)
            && !collection.find_inline(cx, FIELDS, |other| parse_integer(other).is_none())?.is_found
        {
            rank = collection.find_inline(cx, FIELDS, |other| parse_integer(other) > number)?.rank;
        }
        self.0.replace(cx, rank..rank, member, &[])?;
        Ok(true)
    }

    /// Returns the number of new members.
    pub(crate) fn add_all(&mut self, cx: &mut Context, members: &[Bytes]) -> Result<u64, Stop> {
        // A large member would get a new page, so the set would count as changed.
        let are_small =
            |cx: &Context| members.iter().all(|member| member.len() < cx.limits().page_bytes / 8);
        if !(self.0.prepare_for_many(cx, members.iter())? && are_small(cx)) {
            return Ok(count_true(&gather(members, |member| self.add(cx, member))?));
        }
        let updates = members.iter().map(|member| (member, Some(&[][..])));
        self.0.update_all(cx, updates).map(|(count, found)| count - found)
    }

    /// Returns how many of the members existed.
    pub(crate) fn remove_all(&mut self, cx: &mut Context, members: &[Bytes]) -> Result<u64, Stop> {
        self.0.remove_all(cx, members)
    }

    /// Returns whether the member existed.
    pub(crate) fn remove(&mut self, cx: &mut Context, member: &[u8]) -> Result<bool, Stop> {
        self.0.remove(cx, member)
    }

    pub(crate) fn members(&self, cx: &mut Context) -> Result<Vec<Bytes>, Stop> {
        self.range(cx, 0..self.len()).map(sort_integers)
    }

    pub(crate) fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Bytes>, Stop> {
        self.0.fields(cx, ranks)
    }

    /// The keys of the items are the members.
    pub(crate) fn scan(
        &self,
        cx: &mut Context,
        cursor: u64,
        count: u64,
    ) -> Result<Batch<Item>, Stop> {
        self.0.scan_lasting(cx, cursor, count)
    }
}

/// Sorts the members if Redis would.
pub(crate) fn sort_integers(mut members: Vec<Bytes>) -> Vec<Bytes> {
    let is_small = members.len() <= SORTED_INTEGERS_MAX;
    if is_small && members.iter().all(|member| parse_integer(member).is_some()) {
        members.sort_by_cached_key(|member| parse_integer(member));
    }
    members
}
