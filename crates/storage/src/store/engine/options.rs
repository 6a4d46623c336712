//! The settings of the store on disk.

use flotilla_types::ByteSize;

/// Writing a whole filter takes 8 bytes for each key of its table, which a small node lacks.
const WHOLE_FILTERS_CACHE_BYTES_MIN: u64 = 64 << 20;

#[derive(Clone, Copy, Debug)]
pub struct EngineOptions {
    /// A quarter is for single rows, and an eighth for lengths. In a large cache, another eighth
    /// is for whole filters. The rest is for blocks of tables.
    pub cache_bytes: ByteSize,
    /// The size of compacted tables. Tables whose rows compress very well are smaller.
    pub table_bytes: ByteSize,
    pub compression: Compression,
    pub open_tables_max: usize,
}

/// Applies to the data blocks of new tables. Each table records its own, so a store can have both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    None,
    Lz4,
}

impl Default for EngineOptions {
    fn default() -> EngineOptions {
        EngineOptions {
            cache_bytes: ByteSize(32 << 20),
            table_bytes: ByteSize(64 << 20),
            compression: Compression::None,
            open_tables_max: 256,
        }
    }
}

impl EngineOptions {
    pub(super) fn row_cache_bytes(&self) -> u64 {
        self.cache_bytes.0 / 4
    }

    pub(super) fn length_bytes(&self) -> u64 {
        self.cache_bytes.0 / 8
    }

    pub(super) fn filter_bytes(&self) -> u64 {
        let is_large = self.cache_bytes.0 >= WHOLE_FILTERS_CACHE_BYTES_MIN;
        if is_large { self.cache_bytes.0 / 8 } else { 0 }
    }

    pub(super) fn block_cache_bytes(&self) -> u64 {
        self.cache_bytes.0 - self.row_cache_bytes() - self.length_bytes() - self.filter_bytes()
    }
}
