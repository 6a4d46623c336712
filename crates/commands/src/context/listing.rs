//! `KEYS` and `SCAN` within a call. The keys are fetched like a missing row, and corrected by the
//! call's own writes. They are not checked, so they can lack a key that is created meanwhile.

use super::{Context, Stop};
use crate::key_list::{Listed, hash_cursor};
use crate::pass::overlay::Entry;
use crate::{FIRST_SAVED_CURSOR, KeyQuery, ScanStart, ScanStep};
use flotilla_api::redis::{Pattern, Value};
use flotilla_types::{Key, KeyAccess, ValueType};
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

/// Each step needs a cursor at a leader, so steps must not be tiny.
const STEP_KEYS_MIN: usize = 100;
/// Each further fetch of a call reads this many times as far, so a loop needs few runs.
const READ_AHEAD_GROWTH: usize = 4;
const KEY_UNITS: usize = 10;

type TypedKey = (Key, ValueType);

impl Context<'_> {
    pub(super) fn keys(&mut self, pattern: Pattern) -> Result<Value, Stop> {
        let query = self.query(pattern)?;
        for list in self.source.lists().iter().filter(|list| list.query == query) {
            if let Listed::Whole(keys) = &list.content {
                return self.keys_by_hash(&query, keys, 0..u64::MAX, |_| true);
            }
        }
        self.wanted.query = Some(query);
        Err(Stop::Missing)
    }

    pub(super) fn scan(
        &mut self,
        cursor: u64,
        pattern: Pattern,
        count: u64,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<Value, Stop> {
        let query = self.query(pattern)?;
        let count = (count as usize).max(STEP_KEYS_MIN);
        let reply = |next: u64, keys| Value::Array(vec![Value::bulk(next), keys]);
        let mut examined_max = count;
        for list in self.source.lists().iter().filter(|list| list.query == query) {
            match &list.content {
                Listed::Steps(steps) if let Some(step) = steps.get(&cursor) => {
                    return Ok(reply(step.next_cursor, self.keys_of_step(&query, step, accepts)?));
                }
                Listed::Whole(keys) if cursor < FIRST_SAVED_CURSOR => {
                    let end = position(keys, cursor).saturating_add(count);
                    let next = keys.get(end).map(|(key, _)| hash_cursor(key).max(cursor + 1));
                    let cursors = cursor..next.unwrap_or(u64::MAX);
                    let keys = self.keys_by_hash(&query, keys, cursors, accepts)?;
                    return Ok(reply(next.unwrap_or(0), keys));
                }
                _ => examined_max = examined_max.saturating_mul(READ_AHEAD_GROWTH),
            }
        }
        self.wanted.query = Some(query);
        self.wanted.scan = Some(ScanStart { cursor, count, examined_max });
        Err(Stop::Missing)
    }

    fn query(&mut self, pattern: Pattern) -> Result<KeyQuery, Stop> {
        if !self
            .caller()
            .rights
            .allows_range(KeyAccess::Read, &pattern.range().in_space(self.space))
        {
            return Err(self
                .deny("all keys: SCAN and KEYS work with a pattern that begins with your prefix"));
        }
        Ok(KeyQuery { space: self.space, pattern })
    }

    fn keys_of_step(
        &mut self,
        query: &KeyQuery,
        step: &ScanStep,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<Value, Stop> {
        let start = step.after.as_ref().map_or(Unbounded, Excluded);
        let end = step.last.as_ref().map_or(Unbounded, Included);
        self.charge(self.overlay.entries_in((start, end)).count() * KEY_UNITS)?;
        let entries = self.overlay.entries_in((start, end));
        let own = entries.filter(|entry| self.overlay.is_own_write(&entry.key));
        self.merge(query, &step.keys, own.filter_map(typed_key).collect(), accepts)
    }

    fn keys_by_hash(
        &mut self,
        query: &KeyQuery,
        keys: &[TypedKey],
        cursors: Range<u64>,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<Value, Stop> {
        let listed = &keys[position(keys, cursors.start)..position(keys, cursors.end)];
        self.charge(self.overlay.own_writes().count())?;
        let own = self.overlay.own_writes().filter_map(typed_key);
        let own = own.filter(|(key, _)| cursors.contains(&hash_cursor(key))).collect();
        self.merge(query, listed, own, accepts)
    }

    /// `own` has the keys that the call has stored in the range of `listed`.
    fn merge(
        &mut self,
        query: &KeyQuery,
        listed: &[TypedKey],
        own: Vec<TypedKey>,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<Value, Stop> {
        self.charge(listed.len() * KEY_UNITS)?;
        self.hold((listed.len() + own.len()) * size_of::<Value>())?;
        let mut found = Vec::new();
        for (key, value_type) in listed {
            if accepts(*value_type) && !self.overlay.is_own_write(key) {
                found.push(Value::Bulk(key.to_bytes()));
            }
        }
        for (key, value_type) in own {
            self.charge(key.as_bytes().len())?;
            if accepts(value_type) && query.matches(&key) {
                found.push(Value::Bulk(key.to_bytes()));
            }
        }
        Ok(Value::Array(found))
    }
}

fn typed_key(entry: &Entry) -> Option<TypedKey> {
    entry.row.as_ref().map(|row| (entry.key.clone(), row.tag.value_type))
}

fn position(keys: &[TypedKey], cursor: u64) -> usize {
    keys.partition_point(|(key, _)| hash_cursor(key) < cursor)
}
