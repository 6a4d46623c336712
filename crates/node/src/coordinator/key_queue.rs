//! Limits the transactions that this node runs on one key at a time (decision 98).
//!
//! All locks are exclusive, so more of them would only wait in the key's shard, and keep keys of
//! other shards. Here they wait without keys or messages.

use flotilla_types::Key;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// Enough that the next attempt already waits at the shard when the key is released.
const RUNNING_MAX: usize = 4;

/// The position of a transaction in the queues of all its keys. Return it with [`KeyQueue::leave`].
#[derive(Debug)]
#[must_use]
pub(super) struct QueuePosition {
    number: u64,
    /// Keys with the same hash share a queue.
    hashes: Vec<u64>,
}

/// A transaction may run when it is among the first of each of its keys. All queues are in the
/// order of arrival, so there is neither deadlock nor starvation.
#[derive(Debug)]
pub(super) struct KeyQueue<T> {
    /// The hashes and the number of each place.
    places: BTreeSet<(u64, u64)>,
    waiting: BTreeMap<u64, Waiting<T>>,
    /// Those of `waiting` without busy keys.
    ready: BTreeSet<u64>,
    last_number: u64,
}

#[derive(Debug)]
struct Waiting<T> {
    item: T,
    place: QueuePosition,
    busy_keys: usize,
}

impl<T> Default for KeyQueue<T> {
    fn default() -> Self {
        KeyQueue {
            places: BTreeSet::new(),
            waiting: BTreeMap::new(),
            ready: BTreeSet::new(),
            last_number: 0,
        }
    }
}

impl<T> KeyQueue<T> {
    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Takes the last place in the queue of each key.
    pub(super) fn join<'a>(&mut self, keys: impl Iterator<Item = &'a Key>) -> QueuePosition {
        self.last_number += 1;
        let number = self.last_number;
        let mut hashes: Vec<u64> = keys.map(|key| xxh3_64(key.as_bytes())).collect();
        hashes.retain(|hash| self.places.insert((*hash, number)));
        QueuePosition { number, hashes }
    }

    pub(super) fn may_run(&self, place: &QueuePosition) -> bool {
        self.busy_keys(place) == 0
    }

    /// Stores the item of a place that may not run yet.
    pub(super) fn wait(&mut self, item: T, place: QueuePosition) {
        let busy_keys = self.busy_keys(&place);
        self.waiting.insert(place.number, Waiting { item, place, busy_keys });
    }

    pub(super) fn leave(&mut self, place: QueuePosition) {
        self.ready.remove(&place.number);
        for hash in place.hashes {
            if let Some(next) = self.first_waiting(hash)
                && next > place.number
                && let Some(waiting) = self.waiting.get_mut(&next)
            {
                waiting.busy_keys -= 1;
                if waiting.busy_keys == 0 {
                    self.ready.insert(next);
                }
            }
            self.places.remove(&(hash, place.number));
        }
    }

    /// The oldest item that may run now.
    pub(super) fn pop(&mut self) -> Option<(T, QueuePosition)> {
        let waiting = self.waiting.remove(&self.ready.pop_first()?)?;
        Some((waiting.item, waiting.place))
    }

    /// Removes waiting items, with their places.
    pub(super) fn take_if(&mut self, matches: impl Fn(&T) -> bool) -> Vec<T> {
        let taken: Vec<_> = self.waiting.extract_if(.., |_, one| matches(&one.item)).collect();
        let mut items = Vec::new();
        for (_, waiting) in taken {
            self.leave(waiting.place);
            items.push(waiting.item);
        }
        items
    }

    fn first_waiting(&self, hash: u64) -> Option<u64> {
        let (_, number) = self.places.range((hash, 0)..=(hash, u64::MAX)).nth(RUNNING_MAX)?;
        Some(*number)
    }

    fn busy_keys(&self, place: &QueuePosition) -> usize {
        let first_of_each = place.hashes.iter().filter_map(|hash| self.first_waiting(*hash));
        first_of_each.filter(|first| *first <= place.number).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::Rng;

    #[test]
    fn exactly_the_first_transactions_of_all_their_keys_run() {
        let mut rng = Rng::new(1);
        let mut queue = KeyQueue::default();
        let mut all = BTreeMap::<u64, [Key; 3]>::new();
        let mut running = BTreeMap::new();
        for item in 0..1_000 {
            let keys = [(); 3].map(|()| Key::new(rng.below(8).to_string()).expect("a key"));
            let place = queue.join(keys.iter());
            all.insert(item, keys);
            if queue.may_run(&place) {
                running.insert(item, place);
            } else {
                queue.wait(item, place);
            }

            let remainder = rng.below(16);
            let ends = |item: &u64| item % 16 == remainder;
            all.retain(|item, _| !ends(item));
            for (_, place) in running.extract_if(.., |item, _| ends(item)) {
                queue.leave(place);
            }
            queue.take_if(ends);
            running.extend(std::iter::from_fn(|| queue.pop()));

            for (item, keys) in &all {
                let ahead =
                    |key| all.range(..item).filter(|(_, other)| other.contains(key)).count();
                let is_first = keys.iter().all(|key| ahead(key) < RUNNING_MAX);
                assert_eq!(running.contains_key(item), is_first);
            }
        }
    }
}
