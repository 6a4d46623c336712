//! Chooses the sizes of new blocks and tables from the rows that the store has
//! (docs/decisions/0039-store-memory.md).
//!
//! **Blocks.** The top level of each index stays in memory. It has one key for each 4 KiB of the
//! index, which has one key for each block. With keys and blocks of 4 KiB, memory would hold every
//! key. So blocks grow until the top levels are small.
//!
//! **Tables.** The engine measures tables and levels after compression, but the time and memory of
//! a compaction depend on the size before it. So tables shrink if their rows compress very well.

use super::tables::Tables;
use super::{Engine, EngineOptions, lock};
use crate::disk::{Disk, FileDisk};
use lsm_tree::config::BlockSizePolicy;
use lsm_tree::table::{Block, DataBlock};
use lsm_tree::{AbstractTree, AnyTree, CompressionType, SeqNo, Table, TableId};
use std::collections::BTreeMap;
use std::sync::Arc;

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
/// A compaction is abandoned if blocks must grow by this factor.
const URGENT_GROWTH: u32 = 4;

#[derive(Clone, Copy, Debug)]
pub(super) struct Sizes {
    pub(super) block_bytes: u32,
    pub(super) table_bytes: u64,
}

/// The uncompressed size of each table's rows. Finding it reads the table's file.
#[derive(Default)]
pub(super) struct Sizing(BTreeMap<TableId, u64>);

impl Sizing {
    fn choose(&mut self, tables: &Tables, options: &EngineOptions) -> Sizes {
        let known = std::mem::take(&mut self.0);
        let mut row_bytes = 0;
        // The size of all top levels, if all tables had the smallest blocks.
        let mut index_bytes = 0;
        for table in tables.iter() {
            let bytes = known.get(&table.id()).copied().unwrap_or_else(|| measure_rows(table));
            self.0.insert(table.id(), bytes);
            row_bytes += bytes;
            let top_level = table.pinned_block_index_size() as u64;
            let small_blocks = (bytes / BLOCK_BYTES_MIN).min(table.metadata.item_count);
            index_bytes += top_level.saturating_sub(INDEX_FIXED_BYTES) * small_blocks
                / table.metadata.data_block_count.max(1);
        }
        let affordable = (options.cache_bytes.0 / INDEX_CACHE_PART).max(INDEX_BYTES_MIN);
        let index_bytes_max = (row_bytes / INDEX_ROWS_PART).clamp(1, affordable);
        let growth = index_bytes.div_ceil(index_bytes_max).next_power_of_two();
        let shrinkage = row_bytes / tables.bytes().max(1) / EXPANSION_MAX;
        Sizes {
            block_bytes: (BLOCK_BYTES_MIN * growth).min(BLOCK_BYTES_MAX) as u32,
            table_bytes: options.table_bytes.0 / shrinkage.max(1),
        }
    }
}

impl Engine {
    pub(super) fn sizes(&self) -> Sizes {
        lock(&self.sizing).choose(&self.tables(), &self.options)
    }

    /// Sets the size of new blocks. The settings of the tree can change only while no other thread
    /// uses it. So each write and each compaction tries before it begins.
    pub(super) fn resize_blocks(&self) {
        let desired = self.sizes().block_bytes;
        let mut tree = lock(&self.tree);
        if let AnyTree::Standard(tree) = &mut *tree
            && let Some(tree) = Arc::get_mut(&mut tree.0)
            && let Some(config) = Arc::get_mut(&mut tree.config)
        {
            config.data_block_size_policy = BlockSizePolicy::all(desired);
        }
        // A compaction can take minutes. Meanwhile, each checkpoint would leave its keys in memory.
        let actual = tree.tree_config().data_block_size_policy[0];
        self.compactions.set_yielding(desired >= URGENT_GROWTH * actual);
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

/// The engine stores this number with each table, but does not load it.
fn read_uncompressed_bytes(table: &Table) -> Option<u64> {
    let disk = FileDisk::read_only(table.path.parent()?);
    let file = disk.open(&table.id().to_string()).ok()?;
    let mut bytes = vec![0; table.regions.metadata.size() as usize];
    disk.read_at(&file, *table.regions.metadata.offset(), &mut bytes).ok()?;
    let block = Block::from_reader(&mut &bytes[..], CompressionType::None).ok()?;
    let item = DataBlock::new(block).point_read(b"user_data_size", SeqNo::MAX)?;
    Some(u64::from_le_bytes(*item.value.first_chunk()?))
}
