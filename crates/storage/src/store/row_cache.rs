//! Rows that were read from tables. Finding a row in cached blocks costs half as much again as the
//! rest of a get, and may wait for the disk.
//!
//! A write removes only its own keys, so a hot row stays cached through checkpoints and
//! compactions.

use super::layout::CHUNK_BYTES;
use bytes::{Buf, Bytes};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{RwLock, RwLockReadGuard};
use xxhash_rust::xxh3::xxh3_64;

/// Memory of a row beside its key and value.
const ROW_OVERHEAD: usize = 170;
/// All inline values fit. The chunks of long values would displace many short rows.
const VALUE_BYTES_MAX: usize = CHUNK_BYTES / 2;
/// A write of more keys empties the cache.
const WRITTEN_KEYS_MAX: usize = 1 << 20;
const ABSENT_SLOTS: usize = 1024;

pub(super) struct RowCache {
    /// By the hash of their key.
    rows: Cache<u64, CachedRow, RowBytes>,
    /// Counts finished writes. If one finishes during a read, the result may be outdated.
    writes: RwLock<u64>,
    /// Hashes of keys that were absent. Such a key is cached at its second read, because the put
    /// of each new key reads it once.
    absent: Vec<AtomicU64>,
}

/// The hashes of the keys of one write.
#[derive(Default)]
pub(super) struct WrittenKeys(Vec<u64>);

#[derive(Clone)]
struct CachedRow {
    key_and_value: Bytes,
    key_bytes: u32,
    exists: bool,
}

#[derive(Clone)]
struct RowBytes;

impl Weighter<u64, CachedRow> for RowBytes {
    fn weight(&self, _hash: &u64, row: &CachedRow) -> u64 {
        (row.key_and_value.len() + ROW_OVERHEAD) as u64
    }
}

impl WrittenKeys {
    pub(super) fn add(&mut self, key: &[u8]) {
        if self.is_complete() {
            self.0.push(xxh3_64(key));
        }
    }

    fn is_complete(&self) -> bool {
        self.0.len() < WRITTEN_KEYS_MAX
    }
}

impl RowCache {
    pub(super) fn new(bytes: u64) -> RowCache {
        RowCache {
            rows: Cache::with_weighter((bytes >> 10) as usize, bytes, RowBytes),
            writes: RwLock::default(),
            absent: (0..ABSENT_SLOTS).map(|_| AtomicU64::default()).collect(),
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.rows.weight()
    }

    /// The outer `None` means that the key is not cached.
    pub(super) fn find(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let row = self.rows.get(&xxh3_64(key))?;
        let mut bytes = row.key_and_value;
        if bytes[..row.key_bytes as usize] != *key {
            return None;
        }
        bytes.advance(key.len());
        Some(row.exists.then_some(bytes))
    }

    /// `read` must use the tables that are current when it is called.
    pub(super) fn get<E>(
        &self,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if let Some(found) = self.find(key) {
            return Ok(found);
        }
        let writes_before = *self.writes();
        let found = read()?;
        let hash = xxh3_64(key);
        let is_worth_caching = match &found {
            Some(value) => value.len() <= VALUE_BYTES_MAX,
            None => self.absent[hash as usize % ABSENT_SLOTS].swap(hash, Relaxed) == hash,
        };
        if is_worth_caching {
            let row = CachedRow {
                key_and_value: [key, found.as_deref().unwrap_or_default()].concat().into(),
                key_bytes: key.len() as u32,
                exists: found.is_some(),
            };
            // The lock is held until the row is inserted, so the next write finds it.
            let writes = self.writes();
            if *writes == writes_before {
                self.rows.insert(hash, row);
            }
        }
        Ok(found)
    }

    /// Must be called after readers can see a write, and before that write returns.
    pub(super) fn remove(&self, written: &WrittenKeys) {
        *self.writes.write().expect("no thread panics with this lock") += 1;
        if !written.is_complete() {
            return self.rows.clear();
        }
        for hash in &written.0 {
            self.rows.remove(hash);
        }
    }

    /// Like [`RowCache::remove`], for the keys from `from` (inclusive) to `to` (exclusive).
    pub(super) fn remove_range(&self, from: &[u8], to: &[u8]) {
        *self.writes.write().expect("no thread panics with this lock") += 1;
        self.rows
            .retain(|_, row| !(from..to).contains(&&row.key_and_value[..row.key_bytes as usize]));
    }

    fn writes(&self) -> RwLockReadGuard<'_, u64> {
        self.writes.read().expect("no thread panics with this lock")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_that_was_read_before_a_write_is_not_cached_after_it() {
        let cache = RowCache::new(1 << 20);
        let slow_read = || {
            cache.remove(&WrittenKeys(vec![xxh3_64(b"k")]));
            Ok::<_, ()>(Some("old".into()))
        };
        assert_eq!(cache.get(b"k", slow_read), Ok(Some("old".into())));
        assert_eq!(cache.find(b"k"), None);
    }

    #[test]
    fn write_of_too_many_keys_empties_the_cache() {
        let cache = RowCache::new(1 << 20);
        cache.get(b"k", || Ok::<_, ()>(Some("old".into()))).expect("no fault");
        let mut written = WrittenKeys(vec![0; WRITTEN_KEYS_MAX]);
        written.add(b"k");
        cache.remove(&written);
        assert_eq!(cache.find(b"k"), None);
    }
}
