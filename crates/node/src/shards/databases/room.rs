//! What a disk can give to caches.
//!
//! An eviction frees nothing until the store has merged its tables, and a merge needs free space
//! (decision 29). So the size of caches follows the space without garbage, and their rate of writes
//! follows the space that is free now.

use flotilla_protocol::databases::CacheRoom;
use flotilla_types::Instant;
use std::time::Duration;

const MIB: u64 = 1 << 20;
/// A large store frees its garbage in small merges.
const MERGE_BYTES_MAX: u64 = 1 << 30;
const RESERVE_BYTES_MAX: u64 = 300 * MIB;
/// For the next file of the log.
const SLACK_BYTES: u64 = 64 * MIB;
/// A byte of a cache also needs space for its garbage, and for its copy in a merge.
const SPACE_FACTOR: u64 = 4;
/// At their rate, writers would use the spare space in this many seconds.
const SPARE_SECONDS: u64 = 4;
/// The writers of caches may also use the space for merges, over this many seconds. That is slow
/// enough for merges to keep up, and never stops the writers.
const MERGE_SECONDS: u64 = 60;
const BYTES_PER_SECOND_MIN: u64 = MIB;
const PEAK_PERIOD: Duration = Duration::from_secs(15);
/// When a disk loses space, its caches shrink by this part each second: to half in 90 s.
const RETREAT_PART: u64 = 128;
/// Close to the refusal of writes, they shrink to half in 20 s.
const FAST_RETREAT_PART: u64 = 32;

/// The file system of the data directory.
#[derive(Clone, Copy, Debug)]
pub struct DiskUse {
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// The files of the store, with their garbage.
    pub store_bytes: u64,
}

/// The output of a running merge is neither free nor a part of the store, and must not empty the
/// caches. So this keeps the largest sum of the two, from this period and the last one.
#[derive(Debug, Default)]
pub(super) struct RecentSpace {
    peaks: [u64; 2],
    period_end: Instant,
}

impl RecentSpace {
    pub(super) fn note(&mut self, disk: DiskUse, now: Instant) {
        if now >= self.period_end {
            *self = RecentSpace { peaks: [0, self.peaks[0]], period_end: now + PEAK_PERIOD };
        }
        self.peaks[0] = self.peaks[0].max(disk.free_bytes + disk.store_bytes);
    }

    pub(super) fn with_merges(&self, disk: DiskUse) -> DiskUse {
        let used = self.peaks[0].max(self.peaks[1]).saturating_sub(disk.free_bytes);
        DiskUse { store_bytes: disk.store_bytes.max(used), ..disk }
    }
}

/// A disk, and the bytes of the replicas on it.
#[derive(Clone, Copy)]
pub(super) struct DiskShares {
    pub(super) disk: DiskUse,
    pub(super) cache_bytes: u64,
    pub(super) other_bytes: u64,
}

/// Lets caches shrink in steps, so that the databases behind them are not hit at once. Only the
/// growth of other databases takes their space without a delay.
#[derive(Debug, Default)]
pub(super) struct Retreat {
    /// What the caches keep until the next step, whatever the disk has.
    kept_bytes: Option<u64>,
    /// The largest size of the other databases since the caches began to shrink.
    other_bytes: u64,
    next_step: Instant,
}

impl Retreat {
    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.next_step
    }

    pub(super) fn step(&mut self, shares: Option<DiskShares>, now: Instant) {
        self.next_step = now + Duration::from_secs(1);
        let Some(DiskShares { disk, cache_bytes, other_bytes }) = shares else {
            return self.kept_bytes = None;
        };
        let part = if disk.usable_bytes() == 0 { FAST_RETREAT_PART } else { RETREAT_PART };
        let growth = other_bytes.saturating_sub(self.other_bytes);
        let next = |kept: u64| (kept - kept.div_ceil(part)).saturating_sub(growth);
        // Caches that were flushed meanwhile must not fill up again.
        let kept = self.kept_bytes.map_or(cache_bytes, next).min(cache_bytes + cache_bytes / 4);
        let target = disk.room(cache_bytes, other_bytes).bytes;
        (self.kept_bytes, self.other_bytes) = if kept > target {
            (Some(kept), self.other_bytes.max(other_bytes))
        } else {
            (Some(target.min(cache_bytes)), other_bytes)
        };
    }

    pub(super) fn room(&self, shares: DiskShares) -> CacheRoom {
        let room = shares.disk.room(shares.cache_bytes, shares.other_bytes);
        CacheRoom { bytes: room.bytes.max(self.kept_bytes.unwrap_or(shares.cache_bytes)), ..room }
    }
}

fn merge_bytes(data_bytes: u64) -> u64 {
    (data_bytes + data_bytes / 2).min(MERGE_BYTES_MAX) + SLACK_BYTES
}

/// With so much free space, caches of this size do not shrink.
pub(crate) fn free_bytes_for(cache_bytes: u64) -> u64 {
    cache_bytes
        .saturating_mul(SPACE_FACTOR)
        .saturating_add(RESERVE_BYTES_MAX + merge_bytes(MERGE_BYTES_MAX))
}

impl DiskUse {
    /// Without the reserve, below which all databases refuse writes, and a margin.
    fn usable_bytes(self) -> u64 {
        self.free_bytes.saturating_sub((self.total_bytes / 7).min(RESERVE_BYTES_MAX))
    }

    pub(super) fn bytes_per_second(self, data_bytes: u64) -> u64 {
        let spare = self.usable_bytes().saturating_sub(merge_bytes(data_bytes));
        (spare / SPARE_SECONDS + self.usable_bytes() / MERGE_SECONDS).max(BYTES_PER_SECOND_MIN)
    }

    fn room(self, cache_bytes: u64, other_bytes: u64) -> CacheRoom {
        let without_caches = self.usable_bytes() + self.store_bytes.saturating_sub(other_bytes);
        CacheRoom {
            bytes: without_caches.saturating_sub(merge_bytes(other_bytes)) / SPACE_FACTOR,
            bytes_per_second: self.bytes_per_second(cache_bytes + other_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn garbage_slows_a_cache_and_other_data_shrinks_it() {
        let room = |garbage: u64, others: u64| {
            let store_bytes = (100 + garbage + others) * MIB;
            let disk =
                DiskUse { free_bytes: 768 * MIB - store_bytes, total_bytes: 1 << 30, store_bytes };
            let room = disk.room(100 * MIB, others * MIB);
            (room.bytes / MIB, room.bytes_per_second / MIB)
        };
        assert_eq!([room(0, 0), room(320, 0), room(0, 200)], [(139, 85), (139, 3), (14, 5)]);
    }

    #[test]
    fn cache_gives_way_in_steps_to_a_foreign_file_and_at_once_to_a_database() {
        let mut retreat = Retreat::default();
        let mut cache_bytes = 50 * MIB;
        let phases = [(1, 700, 0), (20, 190, 0), (1, 170, 20), (600, 170, 20)];
        let sizes = phases.map(|(seconds, free, others)| {
            for _ in 0..seconds {
                let disk = DiskUse { free_bytes: free * MIB, total_bytes: 1 << 30, store_bytes: 0 };
                let shares = DiskShares { disk, cache_bytes, other_bytes: others * MIB };
                retreat.step(Some(shares), Instant::ZERO);
                // Evictions free a little more than they must.
                cache_bytes = cache_bytes.min(retreat.room(shares).bytes / 64 * 63);
            }
            cache_bytes / MIB
        });
        assert_eq!(sizes, [50, 42, 22, 0]);
    }

    #[test]
    fn only_a_lasting_loss_of_space_shrinks_a_cache() {
        let mut recent = RecentSpace::default();
        let sizes = [(0, 668), (16, 468), (32, 468)].map(|(second, free)| {
            let disk =
                DiskUse { free_bytes: free * MIB, total_bytes: 1 << 30, store_bytes: 100 * MIB };
            recent.note(disk, Instant::ZERO + Duration::from_secs(second));
            recent.with_merges(disk).room(100 * MIB, 0).bytes / MIB
        });
        assert_eq!(sizes, [139, 139, 89]);
    }
}
