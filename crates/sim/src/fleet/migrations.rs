//! The data and the load of a fleet, and the part of its shards in migrations.

use super::Fleet;
use super::shard::Shard;
use flotilla_control::Stage;
use flotilla_protocol::migration::Migration;
use flotilla_protocol::report::{GroupReport, Median, SlotReport};
use flotilla_types::{SLOT_COUNT, Slots};
use std::time::Duration;

/// A shard copies or deletes this much.
const BYTES_PER_STEP: u64 = 64 << 20;
/// A new leader measures this long before it reports a load.
const LOAD_KNOWN_AFTER: Duration = Duration::from_secs(30);

/// The bytes or the requests per second of all slots before each slot.
#[derive(Debug)]
pub(super) struct Weights(Vec<f64>);

impl Weights {
    pub(super) fn even(total: u64) -> Weights {
        Weights::new(total, |_| 1.0)
    }

    /// Divides the total in proportion to a weight of each slot.
    pub(super) fn new(total: u64, weight: impl Fn(usize) -> f64) -> Weights {
        let mut sums = vec![0.0];
        for slot in 0..SLOT_COUNT as usize {
            sums.push(sums[slot] + weight(slot));
        }
        Weights(sums.iter().map(|sum| sum * total as f64 / sums[SLOT_COUNT as usize]).collect())
    }

    pub(super) fn of(&self, slots: Slots) -> u64 {
        (self.0[usize::from(slots.end)] - self.0[usize::from(slots.start)]) as u64
    }

    fn median(&self, slots: Slots) -> Option<Median> {
        let sums = &self.0[usize::from(slots.start)..];
        let total = Some(self.of(slots)).filter(|total| *total > 0)? as f64;
        let at = sums.partition_point(|sum| sum - sums[0] <= total / 2.0) - 1;
        let percent = |from: usize, to: usize| (100.0 * (sums[to] - sums[from]) / total) as u8;
        Some(Median {
            slot: slots.start + at as u16,
            percent_below: percent(0, at),
            percent: percent(at, at + 1),
        })
    }
}

impl Fleet {
    /// Adds size and load to a report.
    pub(super) fn measure(&self, shard: &Shard, report: GroupReport) -> GroupReport {
        let load = (shard.led_for >= LOAD_KNOWN_AFTER).then(|| self.load.of(shard.slots));
        let by_size = self.bytes.median(shard.slots);
        let by_load = load.and_then(|_| self.load.median(shard.slots));
        let slots = SlotReport {
            finished: shard.finished,
            released: shard.finished,
            foreign_bytes: shard.foreign_bytes,
            by_size,
            by_load,
            ..report.slots
        };
        GroupReport {
            bytes: self.bytes.of(shard.slots) + shard.foreign_bytes,
            load,
            slots,
            ..report
        }
    }

    /// One step of each migration whose shards have leaders.
    pub(super) fn migrate(&mut self) {
        for record in &self.state.layout.migrations {
            let Migration { number, source, target, slots } = record.migration;
            let groups = [source.group(), target.group()];
            let [mut source, mut target] = groups.map(|group| {
                self.shards.remove(&group).expect("a shard in a migration is not dropped")
            });
            let bytes = self.bytes.of(slots);
            match record.stage {
                _ if source.leader.is_none() || target.leader.is_none() => {}
                Stage::Copying if target.finished == number => {}
                Stage::Copying if target.foreign_bytes + BYTES_PER_STEP < bytes => {
                    target.foreign_bytes += BYTES_PER_STEP
                }
                Stage::Copying => {
                    assert!(
                        source.slots.covers(slots),
                        "the source has only the slots {}: {record:?}",
                        source.slots
                    );
                    source.slots = source.slots.before(slots);
                    source.foreign_bytes = bytes;
                    target.slots = target.slots.with(slots);
                    target.foreign_bytes = 0;
                    target.finished = number;
                    self.copied_bytes += bytes * target.membership.members().len() as u64;
                }
                Stage::Cleaning if source.foreign_bytes > BYTES_PER_STEP => {
                    source.foreign_bytes -= BYTES_PER_STEP
                }
                Stage::Cleaning => (source.foreign_bytes, source.finished) = (0, number),
                Stage::Planned => {}
            }
            self.shards.extend(groups.into_iter().zip([source, target]));
        }
    }
}
