//! Maps slots to shards.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{Key, SLOT_COUNT, ShardId, Slot, Slots};

/// Invariant: the ranges are sorted, cover all slots, and belong to different shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct SlotMap(Vec<(ShardId, Slots)>);

/// The shard of a key in a new cluster.
pub fn shard_of(key: &Key, shards_total: u32) -> ShardId {
    ShardId(u32::from(key.slot().0) * shards_total / SLOT_COUNT)
}

/// One of `total` equal ranges. The shards of a new cluster have these.
pub fn even_range(index: u32, total: u32) -> Slots {
    let start = |index: u32| (index.min(total) * SLOT_COUNT).div_ceil(total) as u16;
    Slots { start: start(index), end: start(index + 1) }
}

impl SlotMap {
    /// The equal ranges of a new cluster.
    pub fn even(shards: u32) -> SlotMap {
        SlotMap((0..shards).map(|index| (ShardId(index), even_range(index, shards))).collect())
    }

    pub fn shard_count(&self) -> u32 {
        self.0.len() as u32
    }

    /// In the order of the slots.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (ShardId, Slots)> + Clone {
        self.0.iter().copied()
    }

    /// The owner of a slot, with all its slots.
    #[inline]
    pub fn find(&self, slot: Slot) -> (ShardId, Slots) {
        self.0[self.0.partition_point(|(_, slots)| slots.end <= slot.0)]
    }

    #[inline]
    pub fn shard_of(&self, key: &Key) -> ShardId {
        self.find(key.slot()).0
    }

    pub fn slots_of(&self, shard: ShardId) -> Option<Slots> {
        self.iter().find(|(own, _)| *own == shard).map(|(_, slots)| slots)
    }

    /// Divides a range among its owners.
    pub fn parts_of(&self, range: Slots) -> impl Iterator<Item = (ShardId, Slots)> {
        self.iter().filter_map(move |(shard, slots)| Some((shard, slots.intersection(range)?)))
    }

    /// Gives the last slots of a shard, or all of them, to a new shard or a neighbor.
    pub fn assign(&mut self, moved: Slots, target: ShardId) {
        let (source, slots) = self.find(Slot(moved.start));
        if source != target {
            let changed = [
                (source, slots.before(moved)),
                (target, self.slots_of(target).unwrap_or_default().with(moved)),
            ];
            self.0.retain(|(shard, _)| *shard != source && *shard != target);
            self.0.extend(changed.into_iter().filter(|(_, slots)| !slots.is_empty()));
            self.0.sort_by_key(|(_, slots)| *slots);
        }
    }

    pub fn is_complete(&self) -> bool {
        let mut end = 0;
        for (_, slots) in self.iter() {
            if slots.start != end || slots.is_empty() {
                return false;
            }
            end = slots.end;
        }
        end == Slots::ALL.end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn even_ranges_match_the_formula() {
        for shards in [1, 3, 6, 64, 1000, SLOT_COUNT] {
            let map = SlotMap::even(shards);
            assert!(map.is_complete());
            assert!(
                (0..SLOT_COUNT).all(
                    |slot| map.find(Slot(slot as u16)).0 == ShardId(slot * shards / SLOT_COUNT)
                )
            );
        }
    }

    #[test]
    fn merge_undoes_split() {
        let (mut map, moved) = (SlotMap::even(2), Slots { start: 100, end: 8192 });
        map.assign(moved, ShardId(2));
        assert_eq!([99, 100, 8191, 8192].map(|slot| map.find(Slot(slot)).0.0), [0, 2, 2, 1]);
        map.assign(moved, ShardId(0));
        assert_eq!(map, SlotMap::even(2));
    }
}
