//! Rows that were read from tables. Finding a row in cached blocks costs half as much again as the
//! rest of a get, and may wait for the disk.
//!
//! A write removes only its own keys, so a hot row stays cached through checkpoints and
//! compactions. A view can share the cache until the rows of the tables change.

use super::layout::CHUNK_BYTES;
use bytes::{Buf, Bytes};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use xxhash_rust::xxh3::xxh3_64;

/// Memory of a row beside its key and value.
const ROW_OVERHEAD: usize = 170;
/// All inline values fit. The chunks of long values would displace many short rows.
const VALUE_BYTES_MAX: usize = CHUNK_BYTES / 2;
/// The rows of an index are longer, and each search reads some of the same ones.
const VIEW_VALUE_BYTES_MAX: usize = CHUNK_BYTES;
/// A write of more keys empties the cache.
const WRITTEN_KEYS_MAX: usize = 1 << 20;
const ABSENT_SLOTS: usize = 1024;

pub(super) struct RowCache {
    /// By the hash of their key.
    rows: Cache<u64, CachedRow, RowBytes>,
    writes: RwLock<Writes>,
    /// Hashes of keys that were absent. Such a key is cached at its second read, because the put
    /// of each new key reads it once.
    absent: Vec<AtomicU64>,
}

#[derive(Default)]
struct Writes {
    /// Those that readers can see. If that changes during a read, the result may be outdated.
    visible: u64,
    /// Those that have begun, and have not removed their rows from the cache yet.
    running: usize,
}

/// A time without any change of rows. The cache then agrees with the tables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Period(u64);

/// A change of the rows in the tables. It must end after readers can see it, and before it returns.
#[must_use = "views cannot use the cache until it ends"]
pub(super) struct Write<'a>(&'a RowCache);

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
        let writes_before = self.writes().visible;
        let found = read()?;
        self.add(key, found.as_deref(), VALUE_BYTES_MAX, writes_before);
        Ok(found)
    }

    /// `None` during a write.
    pub(super) fn period(&self) -> Option<Period> {
        let writes = self.writes();
        (writes.running == 0).then_some(Period(writes.visible))
    }

    /// `read` must use the first tables that were current after `period` was taken.
    pub(super) fn get_in<E>(
        &self,
        period: Period,
        key: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        // A period never returns. So if it lasts after the lookup, it has lasted during it.
        let cached = self.find(key);
        if self.period() != Some(period) {
            return read();
        }
        if let Some(found) = cached {
            return Ok(found);
        }
        let found = read()?;
        self.add(key, found.as_deref(), VIEW_VALUE_BYTES_MAX, period.0);
        Ok(found)
    }

    /// Must be called before readers can see the write.
    pub(super) fn begin_write(&self) -> Write<'_> {
        self.change_writes().running += 1;
        Write(self)
    }

    fn add(&self, key: &[u8], value: Option<&[u8]>, value_bytes_max: usize, writes_before: u64) {
        let hash = xxh3_64(key);
        let is_worth_caching = match value {
            Some(value) => value.len() <= value_bytes_max,
            None => self.absent[hash as usize % ABSENT_SLOTS].swap(hash, Relaxed) == hash,
        };
        if is_worth_caching {
            let row = CachedRow {
                key_and_value: [key, value.unwrap_or_default()].concat().into(),
                key_bytes: key.len() as u32,
                exists: value.is_some(),
            };
            // The lock is held until the row is inserted, so the next write finds it.
            let writes = self.writes();
            if writes.visible == writes_before {
                self.rows.insert(hash, row);
            }
        }
    }

    fn writes(&self) -> RwLockReadGuard<'_, Writes> {
        self.writes.read().expect("no thread panics with this lock")
    }

    fn change_writes(&self) -> RwLockWriteGuard<'_, Writes> {
        self.writes.write().expect("no thread panics with this lock")
    }
}

impl Write<'_> {
    pub(super) fn end_for_keys(self, written: &WrittenKeys) {
        self.end(|rows| {
            if !written.is_complete() {
                return rows.clear();
            }
            for hash in &written.0 {
                rows.remove(hash);
            }
        });
    }

    /// For the keys from `from` (inclusive) to `to` (exclusive).
    pub(super) fn end_for_range(self, from: &[u8], to: &[u8]) {
        self.end(|rows| {
            rows.retain(|_, row| {
                !(from..to).contains(&&row.key_and_value[..row.key_bytes as usize])
            });
        });
    }

    fn end(self, remove: impl FnOnce(&Cache<u64, CachedRow, RowBytes>)) {
        let Write(cache) = self;
        cache.change_writes().visible += 1;
        remove(&cache.rows);
        cache.change_writes().running -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_that_was_read_before_a_write_is_not_cached_after_it() {
        let cache = RowCache::new(1 << 20);
        let slow_read = || {
            cache.begin_write().end_for_keys(&WrittenKeys(vec![xxh3_64(b"k")]));
            Ok::<_, ()>(Some("old".into()))
        };
        assert_eq!(cache.get(b"k", slow_read), Ok(Some("old".into())));
        assert_eq!(cache.find(b"k"), None);
    }

    #[test]
    fn view_shares_the_cache_only_until_the_next_write_begins() {
        let cache = RowCache::new(1 << 20);
        let row = |value: &'static str| move || Ok::<_, ()>(Some(Bytes::from(value)));
        let period = cache.period().expect("no write");
        assert_eq!(cache.get_in(period, b"a", row("old")), row("old")());
        assert_eq!(cache.get_in(period, b"a", || Err(())), row("old")());

        let write = cache.begin_write();
        assert!(cache.period().is_none());
        assert_eq!(cache.get(b"b", row("new")), row("new")());
        assert_eq!(cache.get_in(period, b"b", row("old")), row("old")());
        write.end_for_keys(&WrittenKeys(vec![xxh3_64(b"a"), xxh3_64(b"b")]));

        assert_eq!(cache.get_in(period, b"a", row("old")), row("old")());
        assert_eq!(cache.get(b"a", row("new")), row("new")());
        assert_eq!(cache.get_in(period, b"a", row("old")), row("old")());
    }

    #[test]
    fn write_of_too_many_keys_empties_the_cache() {
        let cache = RowCache::new(1 << 20);
        cache.get(b"k", || Ok::<_, ()>(Some("old".into()))).expect("no fault");
        let mut written = WrittenKeys(vec![0; WRITTEN_KEYS_MAX]);
        written.add(b"k");
        cache.begin_write().end_for_keys(&written);
        assert_eq!(cache.find(b"k"), None);
    }
}
