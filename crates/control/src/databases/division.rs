//! Divides each limit among the shards, and shifts it towards the writes.

use crate::ControlState;
use flotilla_protocol::databases::{
    Allowance, Allowances, CacheRoom, DatabaseUsage, Limit, ShardUsage, Total, portion,
};
use flotilla_types::{GroupId, IdMap, NodeId, Space};
use std::collections::{BTreeMap, BTreeSet};

/// A cache counts as full within this part of its limit.
const CACHE_HEADROOM_PART: u64 = 8;
/// Granting half of the free bytes alone would never reach the limit.
const GRANT_MIN_PART: u64 = 64;
const SHIFT_MAX_PART: u64 = 16;

/// What the leaders and the running nodes have last reported.
#[derive(Debug, Default)]
pub struct Usages {
    pub shards: BTreeMap<GroupId, ShardUsage>,
    pub rooms: IdMap<NodeId, CacheRoom>,
}

fn shards_of(control: &ControlState) -> impl Iterator<Item = GroupId> {
    control.groups.keys().copied().filter(|group| *group != GroupId::CONTROL)
}

impl Usages {
    /// The shards that would still accept an eviction from a cache that has ended.
    pub fn unfenced(&self, database: Space, control: &ControlState) -> Vec<GroupId> {
        let Some(end) = control.databases.cache_ends.get(&database) else { return Vec::new() };
        shards_of(control)
            .filter(|group| self.shards.get(group).is_none_or(|shard| shard.fence < *end))
            .collect()
    }

    pub fn divide(&self, control: &ControlState) -> Allowances {
        let is_counted = shards_of(control)
            .all(|group| self.shards.get(&group).is_some_and(|shard| !shard.is_uncounted));
        let mut all = Allowances { is_counted, ..Allowances::default() };
        let rooms = self.rooms_of_caches(control);
        for database in Space::databases() {
            let shards = Vec::from_iter(shards_of(control).map(|group| self.of(group, database)));
            let limit = control.databases.limits.get(&database).copied();
            let room = rooms.get(&database);
            let total = Total {
                keys: shards.iter().map(|shard| shard.keys).sum(),
                bytes: shards.iter().map(|shard| shard.bytes).sum(),
                evicted_keys: shards.iter().map(|shard| shard.evicted_keys).sum(),
                limit,
                bytes_allowed: room.map_or(limit.unwrap_or_default().bytes_max, |room| room.bytes),
                may_evict: control.databases.is_cache(database)
                    || !self.unfenced(database, control).is_empty(),
            };
            if total != Total::default() {
                all.totals.insert(database, total);
            }
            if let Some(limit) = limit {
                let parts = divide_one(&total, limit.is_cache, room, &shards);
                all.shards.extend(shards_of(control).map(|group| (group, database)).zip(parts));
            }
        }
        all
    }

    fn of(&self, group: GroupId, database: Space) -> DatabaseUsage {
        self.shards
            .get(&group)
            .and_then(|shard| shard.databases.get(&database))
            .copied()
            .unwrap_or_default()
    }

    /// The tightest disk decides. Small caches keep their limits, and large ones share the rest.
    fn rooms_of_caches(&self, control: &ControlState) -> BTreeMap<Space, CacheRoom> {
        let limits = control.databases.limits.iter().filter(|(_, limit)| limit.is_cache);
        let caches =
            BTreeSet::from_iter(limits.map(|(database, limit)| (limit.bytes_max, *database)));
        let mut everywhere = 0;
        let mut by_node: IdMap<NodeId, u64> = IdMap::new();
        for group in shards_of(control) {
            // Empty caches are expected to spread evenly.
            let bytes =
                1 + caches.iter().map(|(_, cache)| self.of(group, *cache).bytes).sum::<u64>();
            everywhere += bytes;
            for member in control.groups[&group].desired() {
                *by_node.entry(member.node).or_default() += bytes;
            }
        }
        let least = |figure: fn(&CacheRoom) -> u64| {
            self.rooms
                .iter()
                .filter_map(|(node, room)| {
                    Some(portion(figure(room), everywhere, *by_node.get(node)?))
                })
                .min()
        };
        let mut rooms = BTreeMap::new();
        let Some((mut left, rate)) =
            least(|room| room.bytes).zip(least(|room| room.bytes_per_second))
        else {
            return rooms;
        };
        let count = caches.len() as u64;
        for ((bytes_max, database), sharing) in caches.into_iter().zip((1..=count).rev()) {
            let bytes = bytes_max.min((left / sharing).max(Limit::BYTES_MIN));
            left = left.saturating_sub(bytes);
            rooms.insert(database, CacheRoom { bytes, bytes_per_second: rate / count });
        }
        rooms
    }
}

fn divide_one(
    total: &Total,
    is_cache: bool,
    room: Option<&CacheRoom>,
    shards: &[DatabaseUsage],
) -> Vec<Allowance> {
    let limit = total.bytes_allowed;
    let count = shards.len() as u64;
    let written: u64 = shards.iter().map(|shard| shard.recently_written_bytes).sum();
    let evicted: u64 = shards.iter().map(|shard| shard.recently_evicted_bytes).sum();
    // A quarter is spread evenly, because writes can begin anywhere.
    let even_weight = written / 3 / count + 1;
    let by_writes = |bytes, shard: &DatabaseUsage| {
        portion(bytes, shard.recently_written_bytes + even_weight, written + count * even_weight)
    };
    let is_full = if is_cache {
        total.bytes + evicted >= limit - limit / CACHE_HEADROOM_PART
    } else {
        total.bytes >= limit
    };
    let sizes = if is_cache && is_full {
        divide_full_cache(limit, evicted, shards)
    } else {
        // Reports lag, so the last grant may already be spent.
        let grant = limit.saturating_sub(total.bytes) / 2 + limit / GRANT_MIN_PART;
        shards.iter().map(|shard| shard.bytes + by_writes(grant, shard)).collect()
    };
    let allowance = |(bytes, shard)| Allowance {
        bytes,
        bytes_per_second: room.map(|room| by_writes(room.bytes_per_second, shard)),
        is_full,
    };
    sizes.into_iter().zip(shards).map(allowance).collect()
}

/// Each shard asks for what it would have without its last evictions, and all are cut alike. So
/// keys live about equally long everywhere. A floor keeps the hot keys of a shard without writes.
fn divide_full_cache(limit: u64, evicted: u64, shards: &[DatabaseUsage]) -> Vec<u64> {
    let even = limit / shards.len() as u64;
    // One shard grows before the others have shrunk, so the steps are small.
    let shifted = evicted.min(limit / SHIFT_MAX_PART);
    let floor = |shard: &DatabaseUsage| (shard.bytes + even / 16).min(even / 4);
    let desired = |shard: &DatabaseUsage| {
        (shard.bytes + portion(shifted, shard.recently_evicted_bytes, evicted))
            .saturating_sub(floor(shard))
            + 1
    };
    let rest = limit - shards.iter().map(floor).sum::<u64>();
    let desired_total = shards.iter().map(desired).sum();
    shards.iter().map(|shard| floor(shard) + portion(rest, desired(shard), desired_total)).collect()
}
