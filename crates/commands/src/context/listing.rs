//! `KEYS` and `SCAN` within a call. The list is fetched like a missing row, and corrected by the
//! call's own writes. It is not checked, so it can lack a key that is created meanwhile.

use super::{Context, Stop};
use crate::{KeyList, KeyQuery};
use flotilla_api::redis::{Pattern, Value};
use flotilla_types::{Key, KeyAccess, ValueType};
use std::ops::Range;

/// Each step of a scan looks at all writes of the call, so steps must not be tiny.
const STEP_KEYS_MIN: usize = 100;
const KEY_UNITS: usize = 10;

impl<'a> Context<'a> {
    pub(super) fn keys(&mut self, pattern: Pattern) -> Result<Value, Stop> {
        let list = self.list(pattern)?;
        self.keys_at(list, 0..u64::MAX, |_| true)
    }

    pub(super) fn scan(
        &mut self,
        cursor: u64,
        pattern: Pattern,
        count: u64,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<Value, Stop> {
        let list = self.list(pattern)?;
        let end = position(list, cursor).saturating_add((count as usize).max(STEP_KEYS_MIN));
        let next = list.keys.get(end).map(|(key, _)| KeyList::cursor_of(key).max(cursor + 1));
        let keys = self.keys_at(list, cursor..next.unwrap_or(u64::MAX), accepts)?;
        Ok(Value::Array(vec![Value::bulk(next.unwrap_or(0)), keys]))
    }

    fn list(&mut self, pattern: Pattern) -> Result<&'a KeyList, Stop> {
        if !self.caller().rights.allows_range(KeyAccess::Read, &pattern.range()) {
            return Err(self
                .deny("all keys: SCAN and KEYS work with a pattern that begins with your prefix"));
        }
        let query = KeyQuery { space: self.space, pattern };
        self.source.list(&query).ok_or_else(|| {
            self.wanted.query = Some(query);
            Stop::Missing
        })
    }

    fn keys_at(
        &mut self,
        list: &KeyList,
        cursors: Range<u64>,
        accepts: impl Fn(ValueType) -> bool,
    ) -> Result<Value, Stop> {
        let listed = &list.keys[position(list, cursors.start)..position(list, cursors.end)];
        self.charge(listed.len() * KEY_UNITS + self.overlay.usage().rows)?;
        let mut found = Vec::new();
        for (key, value_type) in listed {
            if accepts(*value_type) && !self.overlay.is_own_write(key) {
                found.push(Value::Bulk(key.to_bytes()));
            }
        }
        let own = self.overlay.own_writes().filter(|entry| {
            entry.row.as_ref().is_some_and(|row| accepts(row.tag.value_type))
                && cursors.contains(&KeyList::cursor_of(&entry.key))
        });
        for key in own.map(|entry| entry.key.clone()).collect::<Vec<Key>>() {
            self.charge(key.as_bytes().len())?;
            if list.query.matches(&key) {
                found.push(Value::Bulk(key.to_bytes()));
            }
        }
        Ok(Value::Array(found))
    }
}

fn position(list: &KeyList, cursor: u64) -> usize {
    list.keys.partition_point(|(key, _)| KeyList::cursor_of(key) < cursor)
}
