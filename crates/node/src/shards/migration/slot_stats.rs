//! How the requests and the bytes of a shard are spread over its slots. Only its leader measures
//! that, to choose the border of a split and to name the hottest keys.

use super::key_counts::KeyCounts;
use flotilla_protocol::report::{HotKey, KeyLoad, Median};
use flotilla_types::{Instant, Key, ShardId};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

const LOAD_PER_SAMPLE: u64 = KeyLoad::PER_SAMPLE;
/// The list of keys for an operator covers this time, whatever the number of samples.
const PERIOD: Duration = Duration::from_secs(5);
const SAMPLES: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct SlotStats {
    /// The slots of some recent requests.
    samples: VecDeque<u16>,
    unsampled: u64,
    /// The keys of the latest `round_samples` samples. A round ends after [`SAMPLES`].
    key_counts: KeyCounts,
    round_samples: usize,
    /// The median slot of the last round, with its hottest keys.
    hottest: Option<(u16, Vec<HotKey>)>,
    period: Period,
    /// The frequent keys of the last period.
    recent: Vec<KeyLoad>,
    by_size: Option<Median>,
    /// The size of the shard when `by_size` was measured.
    measured_bytes: u64,
    /// The bytes of each slot in the rows up to `cursor`.
    sizes: BTreeMap<u16, u64>,
    cursor: Option<Key>,
}

#[derive(Debug, Default)]
struct Period {
    began: Instant,
    key_counts: KeyCounts,
    samples: usize,
}

impl SlotStats {
    /// Call this regularly.
    pub(crate) fn measure(&mut self, shard: ShardId, now: Instant) {
        if now < self.period.began + PERIOD {
            return;
        }
        let ended = std::mem::replace(&mut self.period, Period { began: now, ..Period::default() });
        let ms = (now - ended.began).as_millis() as u64;
        let with_load = |(key, samples)| KeyLoad {
            key,
            shard,
            load: samples as u64 * LOAD_PER_SAMPLE * 1_000 / ms,
        };
        self.recent = ended.key_counts.frequent(ended.samples).map(with_load).collect();
    }

    pub(crate) fn recent_keys(&self) -> &[KeyLoad] {
        &self.recent
    }

    pub(crate) fn note_request(&mut self, key: &Key, load: u64) {
        self.unsampled += load;
        if self.unsampled >= LOAD_PER_SAMPLE {
            self.unsampled -= LOAD_PER_SAMPLE;
            self.add_sample(key);
        }
    }

    fn add_sample(&mut self, key: &Key) {
        let slot = key.slot().0;
        self.samples.truncate(SAMPLES - 1);
        self.samples.push_front(slot);
        self.key_counts.add(key, slot);
        self.period.key_counts.add(key, slot);
        self.period.samples += 1;
        self.round_samples += 1;
        if self.round_samples == SAMPLES {
            self.end_round();
        }
    }

    fn end_round(&mut self) {
        // Only the median can have most of the samples.
        let mut slots = Vec::from(self.samples.clone());
        let median = *slots.select_nth_unstable(SAMPLES / 2).1;
        let samples = slots.iter().filter(|slot| **slot == median).count();
        let keys = std::mem::take(&mut self.key_counts).into_hottest(median, samples);
        self.hottest = Some((median, keys));
        self.round_samples = 0;
    }

    /// Empty unless the slot was the median of the last round.
    pub(crate) fn hottest_keys(&self, slot: u16) -> &[HotKey] {
        match &self.hottest {
            Some((median, keys)) if *median == slot => keys,
            _ => &[],
        }
    }

    pub(crate) fn by_size(&self) -> Option<Median> {
        self.by_size
    }

    /// The last key that the measurement in progress has counted.
    pub(crate) fn cursor(&self) -> Option<Key> {
        self.cursor.clone()
    }

    pub(crate) fn by_load(&self) -> Option<Median> {
        if self.samples.len() < SAMPLES {
            return None;
        }
        let mut counts = BTreeMap::new();
        for slot in &self.samples {
            *counts.entry(*slot).or_default() += 1;
        }
        Median::of(&counts)
    }

    /// Whether the size has changed by a quarter since it was measured.
    pub(crate) fn is_outdated(&self, bytes: u64) -> bool {
        bytes.abs_diff(self.measured_bytes) > self.measured_bytes / 4
    }

    pub(crate) fn add_sizes(
        &mut self,
        rows: Vec<(u16, u32)>,
        cursor: Option<Key>,
        shard_bytes: u64,
    ) {
        for (slot, bytes) in rows {
            *self.sizes.entry(slot).or_default() += u64::from(bytes);
        }
        self.cursor = cursor;
        if self.cursor.is_none() {
            self.by_size = Median::of(&std::mem::take(&mut self.sizes));
            self.measured_bytes = shard_bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Slot;

    #[test]
    fn hot_keys_follow_the_recent_load_of_their_slot() {
        let mut stats = SlotStats::default();
        let mut round = |names: [&'static str; 4]| {
            for name in names.iter().cycle().take(SAMPLES * LOAD_PER_SAMPLE as usize) {
                stats.note_request(&Key::new(*name).expect("short"), 1);
            }
            let show = |key: &HotKey| format!("{} {}", key.name.escape_ascii(), key.percent);
            Vec::from_iter(stats.hottest_keys(Slot::of(b"t").0).iter().map(show))
        };
        assert_eq!(round(["{t}a", "{t}b", "{t}b", "other"]), ["{t}b 66", "{t}a 33"]);
        assert_eq!(round(["{t}c"; 4]), ["{t}c 100"]);
        assert!(round(["other"; 4]).is_empty());
    }
}
