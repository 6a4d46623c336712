//! The limits of databases in a backup, and whether its keys fit into the caches of a cluster.

use crate::{Block, FeedError, IndexShape, IndexSizes, SlotSizes};
use bytes::Bytes;
use flotilla_protocol::databases::{DatabaseStatus, Limit};
use flotilla_protocol::watch::KeyChange;
use flotilla_search::{Alias, Definition};
use flotilla_types::{ByteSize, Pages, Purpose, Space};
use std::collections::BTreeMap;

/// A cache begins to evict within this part of its limit.
const HEADROOM_PART: u64 = 8;

pub type Limits = BTreeMap<Space, Limit>;

/// Measures what a restore loads into each cache of its cluster.
#[derive(Debug)]
pub struct CacheSizes {
    caches: BTreeMap<Space, Cache>,
}

#[derive(Debug, Default)]
struct Cache {
    bytes_max: u64,
    /// Less than the limit on a small disk.
    bytes_allowed: u64,
    sizes: SlotSizes,
    /// Backups have only the definitions of indexes.
    index_sizes: IndexSizes,
    /// `None` if this release cannot read the definition.
    indexes: BTreeMap<Bytes, Option<IndexShape>>,
}

impl Cache {
    /// The cache of the backup could have evicted the same keys.
    fn is_as_large_as(&self, stored: Option<&Limit>) -> bool {
        stored.is_some_and(|stored| stored.is_cache && stored.bytes_max <= self.bytes_max)
    }

    fn note_index(&mut self, database: Space, row: &KeyChange) {
        let name = row.key.internal_name(Purpose::Index);
        if name.and_then(<[u8]>::first) != Some(&database.number()) {
            return;
        }
        if row.kind.removes() || Alias::decode(&row.value).is_some() {
            self.indexes.remove(row.key.as_bytes());
        } else {
            let definition = Definition::decode(&row.key, row.value.clone()).ok();
            let shape = definition.map(|definition| IndexShape::of(&definition.schema));
            self.indexes.insert(row.key.unshared().to_bytes(), shape);
        }
    }
}

/// The pages of a collection count for its head, as they do in a limit.
fn usage(row: &KeyChange) -> u64 {
    let own = row.key.as_bytes().len() + row.value.len();
    Pages::bytes_below(row.tag, &row.value).min(Limit::BYTES_MAX >> 8) + own as u64
}

impl CacheSizes {
    pub fn new(databases: &[DatabaseStatus]) -> CacheSizes {
        let cache = |status: &DatabaseStatus| {
            let bytes_max = status.bytes_max?;
            let bytes_allowed = status.bytes_allowed.unwrap_or(bytes_max);
            let cache = Cache { bytes_max, bytes_allowed, ..Cache::default() };
            Some((Space::database(status.db)?, cache))
        };
        let caches = databases.iter().filter(|status| status.cache);
        CacheSizes { caches: caches.filter_map(cache).collect() }
    }

    /// Whether [`CacheSizes::check`] succeeds with any blocks.
    pub fn fit_anyway(&self, stored: &Limits) -> bool {
        self.caches.iter().all(|(database, cache)| cache.is_as_large_as(stored.get(database)))
    }

    /// Call this for all blocks, in order.
    pub fn note(&mut self, block: &Block) {
        for (database, cache) in &mut self.caches {
            let rows = block.changes.iter().filter(|row| row.key.space() == *database);
            cache.sizes.note_rows(block, rows.clone(), usage);
            cache.index_sizes.note_rows(block, rows, usage);
            for row in &block.changes {
                cache.note_index(*database, row);
            }
        }
    }

    /// `stored` are the limits of the backup.
    ///
    /// # Errors
    /// If a cache would evict restored keys.
    pub fn check(&self, stored: &Limits) -> Result<(), FeedError> {
        for (database, cache) in &self.caches {
            let index_bytes: u64 = cache
                .indexes
                .values()
                .map(|index| cache.index_sizes.bytes_max(index.as_ref()))
                .sum();
            let bytes = cache.sizes.total() + index_bytes;
            let fits = bytes < cache.bytes_allowed - cache.bytes_allowed / HEADROOM_PART;
            if fits || cache.is_as_large_as(stored.get(database)) {
                continue;
            }
            let db = database.number();
            let size = ByteSize(bytes.next_multiple_of(1 << 10));
            let risk = if index_bytes == 0 {
                format!("would evict keys of this backup, which has {size} for it")
            } else {
                format!("may evict keys of this backup, which take up to {size} with their indexes")
            };
            return Err(FeedError::Invalid(format!(
                "database {db} is a cache of {}, and {risk}: raise that limit, or run `flotilla \
                 db set {db} --none`",
                ByteSize(cache.bytes_allowed)
            )));
        }
        Ok(())
    }
}
