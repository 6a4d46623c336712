//! Fetches the keys for `KEYS` and `SCAN` within a call.
//!
//! A scan goes through all shards in key order. Its cursor is a number for which a leader knows the
//! last key. Without that key, the scan starts again. So keys may repeat, but none is missed.

use crate::fetch::{key_scan, scan, too_large};
use crate::pools::CallPermit;
use flotilla_commands::{FIRST_SAVED_CURSOR, KeyList, KeyQuery, ScanStart, ScanStep};
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::Failure;
use flotilla_protocol::scan::PageFill;
use flotilla_types::{Instant, Key, KeyRange, ShardId, Slot, Slots, ValueType};
use std::collections::BTreeMap;

/// The memory of the longest pattern. A script can list the keys of any number of them.
const QUERY_BYTES: usize = 32 << 10;

/// Beyond this many steps in one fetch, they grow: their cursors replace those of other clients.
const STEPS_MAX: usize = 16;
/// Far below the limit of `unpack`.
const GROWN_STEP_KEYS_MAX: usize = 2000;

pub(crate) struct Listing<'a> {
    node: &'a dyn Gateway,
    query: KeyQuery,
    deadline: Instant,
    rest: Option<KeyRange>,
    keys: Vec<(Key, ValueType)>,
    last_examined: Option<Key>,
    bytes: usize,
}

impl<'a> Listing<'a> {
    pub(crate) fn new(node: &'a dyn Gateway, query: KeyQuery, deadline: Instant) -> Listing<'a> {
        let rest = Some(query.pattern.range().in_space(query.space));
        Listing {
            node,
            query,
            deadline,
            rest,
            keys: Vec::new(),
            last_examined: None,
            bytes: QUERY_BYTES,
        }
    }

    /// Returns the list and its memory, by which `permit` grows.
    pub(crate) async fn fetch(
        mut self,
        start: Option<ScanStart>,
        bytes_max: usize,
        permit: &mut CallPermit,
    ) -> Result<(KeyList, usize), Failure> {
        permit.resize(permit.bytes() + self.bytes)?;
        let Some(start) = start.filter(|start| !start.has_hash_cursor()) else {
            self.read(usize::MAX, PageFill::Whole, bytes_max, permit).await?;
            if self.bytes > bytes_max {
                return Err(too_large(bytes_max));
            }
            return Ok((KeyList::whole(self.query, self.keys), self.bytes));
        };
        let after = self.load_cursor(start.cursor).await?;
        if let (Some(after), Some(range)) = (&after, &mut self.rest) {
            // The cursor may be from another pattern, even from another user.
            *range = range.intersection(&range.behind(after.as_bytes()));
        }
        // The call may not need all that is read ahead.
        self.read(start.examined_max, PageFill::Shares, QUERY_BYTES + bytes_max / 8, permit)
            .await?;
        let steps = self.divide(start, after).await?;
        Ok((KeyList::of_steps(self.query, steps), self.bytes))
    }

    /// Examines up to `count` keys, and stops early beyond `bytes_max`.
    async fn read(
        &mut self,
        mut count: usize,
        fill: PageFill,
        bytes_max: usize,
        permit: &mut CallPermit,
    ) -> Result<(), Failure> {
        while count > 0
            && self.bytes <= bytes_max
            && let Some(range) = self.rest.take()
        {
            let mut request = key_scan(range, fill);
            request.items_max = count.min(request.items_max as usize) as u32;
            let page = scan(self.node, request, self.deadline).await?;
            let mut bytes = 0;
            for item in page.items.iter().filter(|item| self.query.matches(&item.key)) {
                bytes += size_of::<Key>() + item.bytes();
                self.keys.push((item.key.unshared(), item.tag.value_type));
            }
            permit.resize(permit.bytes() + bytes)?;
            self.bytes += bytes;
            count = count.saturating_sub(page.items.len());
            if let Some(last) = page.items.last() {
                self.last_examined = Some(last.key.unshared());
            }
            self.rest = page.rest;
        }
        Ok(())
    }

    /// Divides the keys into steps, and saves a cursor after each.
    async fn divide(
        &mut self,
        start: ScanStart,
        mut after: Option<Key>,
    ) -> Result<BTreeMap<u64, ScanStep>, Failure> {
        assert!(self.rest.is_none() || self.last_examined.is_some(), "a scan makes progress");
        let mut rest = std::mem::take(&mut self.keys).into_iter();
        let count = start.count.max(GROWN_STEP_KEYS_MAX.min(rest.len() / STEPS_MAX));
        let mut steps = BTreeMap::new();
        let mut cursor = start.cursor;
        loop {
            let keys = Vec::from_iter(rest.by_ref().take(count));
            let is_final = rest.len() == 0;
            let last = if is_final {
                self.last_examined.take().filter(|_| self.rest.is_some())
            } else {
                keys.last().map(|(key, _)| key.clone())
            };
            let next_cursor = self.save_cursor(last.clone()).await?;
            let after = std::mem::replace(&mut after, last.clone());
            steps.insert(cursor, ScanStep { after, last, keys, next_cursor });
            cursor = next_cursor;
            if is_final {
                return Ok(steps);
            }
        }
    }

    async fn load_cursor(&self, cursor: u64) -> Result<Option<Key>, Failure> {
        let Some(number) = cursor.checked_sub(FIRST_SAVED_CURSOR) else { return Ok(None) };
        let load = requests::load_cursor(self.shard_of_cursors(), number);
        let position = load.send(self.node, self.deadline - self.node.now()).await?;
        Ok(position.map(|(_, key)| key).filter(|key| key.space() == self.query.space))
    }

    async fn save_cursor(&self, last: Option<Key>) -> Result<u64, Failure> {
        let Some(last) = last else { return Ok(0) };
        let save = requests::save_cursor(self.shard_of_cursors(), Slots::ALL, last);
        Ok(FIRST_SAVED_CURSOR + save.send(self.node, self.deadline - self.node.now()).await?)
    }

    /// One that the scan needs anyway.
    fn shard_of_cursors(&self) -> ShardId {
        let slot = self.query.pattern.range().slot().unwrap_or(Slot(0));
        self.node.slots().find(slot).0
    }
}
