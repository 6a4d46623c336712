//! Rows that were read from tables. Finding a row in cached blocks costs half as much again as the
//! rest of a get.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;

/// Memory of a row beside its key and value.
const ROW_OVERHEAD: usize = 150;
/// Longer rows have a block of their own, and would displace many short ones.
const VALUE_BYTES_MAX: usize = 2 << 10;

/// A row is valid only for the tables that it was read from, so a slow read cannot hide a later
/// checkpoint.
pub(super) struct RowCache(Cache<Box<[u8]>, (u64, Bytes), RowBytes>);

#[derive(Clone)]
struct RowBytes;

impl Weighter<Box<[u8]>, (u64, Bytes)> for RowBytes {
    fn weight(&self, key: &Box<[u8]>, (_, value): &(u64, Bytes)) -> u64 {
        (key.len() + value.len() + ROW_OVERHEAD) as u64
    }
}

impl RowCache {
    pub(super) fn new(bytes: u64) -> RowCache {
        RowCache(Cache::with_weighter((bytes >> 9) as usize, bytes, RowBytes))
    }

    pub(super) fn find(&self, key: &[u8], tables: u64) -> Option<Bytes> {
        let (read_from, value) = self.0.get(key)?;
        (read_from == tables).then_some(value)
    }

    /// `tables` is a number that changes whenever a row does.
    pub(super) fn get<E>(
        &self,
        key: &[u8],
        tables: u64,
        read: impl FnOnce() -> Result<Option<Bytes>, E>,
    ) -> Result<Option<Bytes>, E> {
        if let Some(value) = self.find(key, tables) {
            return Ok(Some(value));
        }
        let found = read()?;
        if let Some(value) = found.as_ref().filter(|value| value.len() <= VALUE_BYTES_MAX) {
            // A slice would keep its whole block alive.
            self.0.insert(key.into(), (tables, Bytes::copy_from_slice(value)));
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_that_is_cached_after_a_newer_checkpoint_is_not_served() {
        let cache = RowCache::new(1 << 20);
        let row = |value: &'static str| Ok::<_, ()>(Some(Bytes::from(value)));
        let slow_read = || cache.get(b"k", 2, || row("new")).and(row("old"));
        assert_eq!(cache.get(b"k", 1, slow_read), row("old"));
        assert_eq!(cache.get(b"k", 2, || row("new")), row("new"));
        assert_eq!(cache.get(b"k", 2, || Err(())), row("new"));
    }
}
