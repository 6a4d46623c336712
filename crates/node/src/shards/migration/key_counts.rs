//! Finds the most frequent keys among the sampled requests of a shard, in bounded memory.
//!
//! This is the Space-Saving algorithm (Metwally et al., 2005): a new key takes the counter with the
//! lowest estimate. A key with more than one in [`COUNTERS_MAX`] samples always has a counter.

use flotilla_protocol::report::HotKey;
use flotilla_types::Key;
use std::cmp::Reverse;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const COUNTERS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 128;
const HOT_KEYS_MAX: usize = 5;
/// A smaller share of a slot's samples may be chance.
const PERCENT_MIN: usize = 3;
/// Fewer samples of a key may be chance.
const COUNT_MIN: usize = 3;

#[derive(Debug, Default)]
pub(super) struct KeyCounts {
    counters: Vec<Counter>,
}

#[derive(Debug)]
struct Counter {
    /// Of the database and the whole key.
    hash: u64,
    slot: u16,
    database: u8,
    /// The beginning of the key.
    name: [u8; NAME_BYTES_MAX],
    key_bytes: usize,
    /// The samples since the key got this counter. It has at least so many.
    count: usize,
    /// Includes the samples of the counter's earlier keys.
    estimate: usize,
}

impl KeyCounts {
    pub(super) fn add(&mut self, key: &Key, slot: u16) {
        if key.space().is_internal() {
            return;
        }
        let database = key.space().number();
        let hash = xxh3_64_with_seed(key.as_bytes(), database.into());
        if let Some(counter) = self.counters.iter_mut().find(|counter| counter.hash == hash) {
            counter.count += 1;
            counter.estimate += 1;
            return;
        }
        let key_bytes = key.as_bytes().len();
        let kept = key_bytes.min(NAME_BYTES_MAX);
        let mut name = [0; NAME_BYTES_MAX];
        name[..kept].copy_from_slice(&key.as_bytes()[..kept]);
        let new = Counter { hash, slot, database, name, key_bytes, count: 1, estimate: 1 };
        if self.counters.len() < COUNTERS_MAX {
            self.counters.push(new);
        } else if let Some(lowest) = self.counters.iter_mut().min_by_key(|one| one.estimate) {
            *lowest = Counter { estimate: lowest.estimate + 1, ..new };
        }
    }

    /// The hottest keys of a slot that has `slot_samples` of the samples, hottest first.
    pub(super) fn into_hottest(mut self, slot: u16, slot_samples: usize) -> Vec<HotKey> {
        let percent = |counter: &Counter| {
            assert!(counter.count <= slot_samples, "a key's samples are samples of its slot");
            100 * counter.count / slot_samples
        };
        self.counters.retain(|counter| counter.slot == slot && percent(counter) >= PERCENT_MIN);
        self.counters.sort_by_key(|counter| Reverse(counter.count));
        self.counters.iter().take(HOT_KEYS_MAX).map(|one| one.describe(percent(one))).collect()
    }

    /// The keys that stand out among so many samples, each with its own number of them.
    pub(super) fn frequent(&self, samples: usize) -> impl Iterator<Item = (HotKey, usize)> {
        let count_min = COUNT_MIN.max(samples * PERCENT_MIN / 100);
        let frequent = self.counters.iter().filter(move |one| one.count >= count_min);
        frequent.map(move |one| (one.describe(100 * one.count / samples), one.count))
    }
}

impl Counter {
    fn describe(&self, percent: usize) -> HotKey {
        HotKey {
            database: self.database,
            name: self.name[..self.key_bytes.min(NAME_BYTES_MAX)].to_vec(),
            is_truncated: self.key_bytes > NAME_BYTES_MAX,
            percent: percent as u8,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::{Purpose, Slot, Space};

    fn key(name: impl ToString) -> Key {
        Key::new(name.to_string()).expect("a valid key")
    }

    #[test]
    fn hot_key_is_found_after_many_cold_ones() {
        let mut counts = KeyCounts::default();
        for sample in 0..400 {
            let is_hot = sample >= 200 && sample % 5 == 0;
            counts.add(&if is_hot { key("hot") } else { key(sample) }, 1);
        }
        assert_eq!(counts.counters.len(), COUNTERS_MAX);
        let hot = HotKey { database: 0, name: b"hot".into(), is_truncated: false, percent: 10 };
        assert_eq!(counts.into_hottest(1, 400), [hot]);
    }

    #[test]
    fn hot_keys_are_limited_in_number_and_length() {
        let mut counts = KeyCounts::default();
        for sample in 0..100 {
            counts.add(&key(format!("{:x>4096}", sample % 10)), 1);
        }
        let hot = HotKey { database: 0, name: vec![b'x'; 128], is_truncated: true, percent: 10 };
        assert_eq!(counts.into_hottest(1, 100), vec![hot; 5]);
    }

    #[test]
    fn hot_keys_differ_by_database_and_are_never_internal() {
        let other = Key::in_space(Space::database(3).expect("a database"), "k").expect("a key");
        let mut counts = KeyCounts::default();
        for key in [&key("k"), &other, &other, &Key::internal(Purpose::Page, Slot(1), b"p")] {
            counts.add(key, 1);
        }
        let shares = counts.into_hottest(1, 4).into_iter().map(|key| (key.database, key.percent));
        assert_eq!(Vec::from_iter(shares), [(3, 50), (0, 25)]);
    }
}
