//! Chooses the sizes of new blocks and tables from the rows that the store has
//! (docs/decisions/0039-store-memory.md).
//!
//! **Blocks.** The top level of each index stays in memory. It has one key for each 4 KiB of the
//! index, which has one key for each block. With keys and blocks of 4 KiB, memory would hold every
//! key. So blocks grow until the top levels are small.
//!
//! **Tables.** The time and memory of a merge depend on the size before compression. So tables
//! shrink if their rows compress very well.
//!
//! **Filters.** A get of an absent key asks one filter of each run, and finding the part of a
//! filter is most of that work. So tables have whole filters while those of all keys fit into
//! memory.

use super::EngineOptions;
use crate::disk::{Disk, FileDisk};
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{CompressionType, SeqNo, Table};

const BLOCK_BYTES_MIN: u64 = 4 << 10;
/// Each cold get reads a block, and each scan and compaction holds one for each run.
const BLOCK_BYTES_MAX: u64 = 256 << 10;
/// The top levels should be smaller than these parts of the rows and of the cache.
const INDEX_ROWS_PART: u64 = 128;
const INDEX_CACHE_PART: u64 = 4;
/// Top levels of this size are acceptable with any cache.
const INDEX_BYTES_MIN: u64 = 4 << 20;
/// A top level has about this size even in a table of one block.
const INDEX_FIXED_BYTES: u64 = 256;
/// The rows of a table should be at most this many times [`EngineOptions::table_bytes`].
const EXPANSION_MAX: u64 = 2;
/// The library's default.
const FILTER_BITS_PER_KEY: u64 = 10;

#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) block_bytes: u32,
    /// Before compression.
    pub(super) table_bytes: u64,
    pub(super) has_whole_filter: bool,
}

/// Of one or more tables.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    /// Of the data blocks.
    pub(super) file_bytes: u64,
    pub(super) row_bytes: u64,
    rows: u64,
    /// Outside the cache.
    pub(super) memory_bytes: u64,
    /// The top levels of the indexes, if all blocks had the smallest size.
    index_bytes: u64,
}

impl Totals {
    /// Reads the table's file.
    pub(super) fn of(table: &Table) -> Totals {
        let row_bytes = measure_rows(table);
        let top_level = table.pinned_block_index_size() as u64;
        let filter = table.regions.filter_tli.map_or(0, |block| block.size());
        let small_blocks = (row_bytes / BLOCK_BYTES_MIN).min(table.metadata.item_count);
        Totals {
            file_bytes: table.metadata.file_size,
            row_bytes,
            rows: table.metadata.item_count,
            memory_bytes: top_level + u64::from(filter + table.regions.metadata.size()),
            index_bytes: top_level.saturating_sub(INDEX_FIXED_BYTES) * small_blocks
                / table.metadata.data_block_count.max(1),
        }
    }

    /// For the new tables of a store with these totals.
    pub(super) fn sizes(self, options: &EngineOptions) -> Sizes {
        let affordable = (options.cache_bytes.0 / INDEX_CACHE_PART).max(INDEX_BYTES_MIN);
        let index_bytes_max = (self.row_bytes / INDEX_ROWS_PART).clamp(1, affordable);
        let growth = self.index_bytes.div_ceil(index_bytes_max).next_power_of_two();
        let expansion = (self.row_bytes / self.file_bytes.max(1)).clamp(1, EXPANSION_MAX);
        let filter_bytes = self.rows * FILTER_BITS_PER_KEY / 8;
        Sizes {
            block_bytes: (BLOCK_BYTES_MIN * growth).min(BLOCK_BYTES_MAX) as u32,
            table_bytes: options.table_bytes.0 * expansion,
            // The other half is for unfinished tables, and for replaced ones that views keep.
            has_whole_filter: filter_bytes < options.filter_bytes() / 2,
        }
    }
}

impl std::ops::Add for Totals {
    type Output = Totals;

    fn add(self, other: Totals) -> Totals {
        Totals {
            file_bytes: self.file_bytes + other.file_bytes,
            row_bytes: self.row_bytes + other.row_bytes,
            rows: self.rows + other.rows,
            memory_bytes: self.memory_bytes + other.memory_bytes,
            index_bytes: self.index_bytes + other.index_bytes,
        }
    }
}

/// Approximate: blocks store a prefix that keys share only once, so the keys may be larger than the
/// blocks.
fn measure_rows(table: &Table) -> u64 {
    // Reads of the table's rows report a failing disk.
    let block_bytes = read_uncompressed_bytes(table).unwrap_or(table.metadata.file_size);
    let index = table.regions.index.unwrap_or(table.regions.tli);
    let key_bytes = u64::from(index.size()) / table.metadata.data_block_count.max(1);
    block_bytes.max(key_bytes * table.metadata.item_count)
}

/// The library stores this number with each table, but does not load it.
fn read_uncompressed_bytes(table: &Table) -> Option<u64> {
    let disk = FileDisk::read_only(table.path.parent()?);
    let file = disk.open(&table.id().to_string()).ok()?;
    let mut bytes = vec![0; table.regions.metadata.size() as usize];
    disk.read_at(&file, *table.regions.metadata.offset(), &mut bytes).ok()?;
    let block = Block::from_reader(&mut &bytes[..], CompressionType::None).ok()?;
    let item = DataBlock::new(block).point_read(b"user_data_size", SeqNo::MAX)?;
    Some(u64::from_le_bytes(*item.value.first_chunk()?))
}
