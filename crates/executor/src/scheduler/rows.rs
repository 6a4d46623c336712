//! The rows of one run, from the cache and the local replicas.
//!
//! A run reads the disk one row at a time. Once that proves slow, it reports further rows as
//! missing, so that they are fetched together.

use super::cache::Cache;
use bytes::Bytes;
use flotilla_commands::{Found, KeyList, LocalRow, LocalStore, Source};
use flotilla_types::Key;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

/// Most runs have fewer reads, and so never look at the clock.
const UNTIMED_READS: u32 = 8;
/// A read that takes longer has waited for the disk.
const READ_TIME_MAX: Duration = Duration::from_micros(200);
const NANOS_PER_BYTE: u64 = 8;
/// A slow read outweighs this many quick ones. So the pauses of a busy machine do not add up.
const SLOW_READ_WEIGHT: u32 = 8;
const COLD_WEIGHT: u32 = 8 * SLOW_READ_WEIGHT;

pub(super) struct Rows<'a> {
    cache: &'a Cache,
    local_store: &'a dyn LocalStore,
    lists: &'a [Arc<KeyList>],
    /// Whether the run must stop at this key.
    is_busy: &'a dyn Fn(&Key) -> bool,
    pub(super) key_reads: LocalReads,
    pub(super) page_reads: LocalReads,
}

/// Notices that rows are not in memory.
#[derive(Default)]
pub(super) struct LocalReads {
    count: Cell<u32>,
    weight: Cell<u32>,
}

impl<'a> Rows<'a> {
    pub(super) fn new(
        cache: &'a Cache,
        local_store: &'a dyn LocalStore,
        lists: &'a [Arc<KeyList>],
        is_busy: &'a dyn Fn(&Key) -> bool,
    ) -> Rows<'a> {
        Rows {
            cache,
            local_store,
            lists,
            is_busy,
            key_reads: LocalReads::default(),
            page_reads: LocalReads::default(),
        }
    }
}

impl LocalReads {
    /// Lets the next rows come from the disk again.
    pub(super) fn reset(&self) {
        self.count.set(0);
        self.weight.set(0);
    }

    fn read(&self, store: &dyn LocalStore, key: &Key) -> Option<LocalRow> {
        if self.count.get() < UNTIMED_READS {
            self.count.set(self.count.get() + 1);
            return store.row(key);
        }
        let weight = self.weight.get();
        if weight >= COLD_WEIGHT {
            return None;
        }
        let start = store.now();
        let row = store.row(key)?;
        let bytes = row.stored.as_ref().map_or(0, |stored| stored.value.len() as u64);
        let time_max = READ_TIME_MAX + Duration::from_nanos(bytes * NANOS_PER_BYTE);
        let is_slow = store.now() - start > time_max;
        self.weight.set(if is_slow { weight + SLOW_READ_WEIGHT } else { weight.saturating_sub(1) });
        Some(row)
    }
}

impl Source for Rows<'_> {
    fn row(&self, key: &Key) -> Found {
        self.cache.choose(key, self.key_reads.read(self.local_store, key))
    }

    fn page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        let valid = |page: Bytes| is_valid(&page).then_some(page);
        let local = || valid(self.page_reads.read(self.local_store, key)?.stored?.value);
        self.cache.value(key).and_then(valid).or_else(local)
    }

    fn is_busy(&self, key: &Key) -> bool {
        (self.is_busy)(key)
    }

    fn lists(&self) -> &[Arc<KeyList>] {
        self.lists
    }
}
