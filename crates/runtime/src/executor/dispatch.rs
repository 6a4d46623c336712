//! Chooses the executor of each call. A bad choice costs only a conflict.
//!
//! A call has a home slot, and each slot has an executor. The home is the slot of the routing key.
//! But the calls of a queue without a hash tag begin with different keys, and must still share
//! their commits. So keys that a call declares together are linked: they get the same home.
//! Homes move from the executor with the most calls to the one with the fewest.

use flotilla_commands::CallRequest;
use flotilla_protocol::call::CallJob;
use flotilla_protocol::request::LARGE_REQUEST_BYTES;
use flotilla_types::{Key, SLOT_COUNT};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Further keys of a call are not linked.
const CALL_KEYS_MAX: usize = 32;
/// A key stays linked at least until this many others have been linked.
const LINKS_MAX: usize = 4096;
/// One home may move after this many calls.
const ROUND_CALLS: usize = 512;
/// All links end after this many rounds. Otherwise one call would join two queues permanently.
const LINK_ROUNDS: usize = 128;

pub(super) struct Dispatcher {
    executors: usize,
    executor_by_slot: Vec<u8>,
    /// The homes of linked keys, by the hash of the key.
    links: BTreeMap<u64, u16>,
    old_links: BTreeMap<u64, u16>,
    /// The home of each call in this round.
    round: Vec<u16>,
    rounds: usize,
}

impl Dispatcher {
    pub(super) fn new(executors: usize) -> Dispatcher {
        Dispatcher {
            executors,
            executor_by_slot: (0..executors as u8).cycle().take(SLOT_COUNT as usize).collect(),
            links: BTreeMap::new(),
            old_links: BTreeMap::new(),
            round: Vec::new(),
            rounds: 0,
        }
    }

    pub(super) fn choose(&mut self, job: &CallJob) -> usize {
        if self.executors == 1 {
            return 0;
        }
        let Some(key) = &job.key else { return 0 };
        // Decoding a large call would delay the loop.
        if job.body.len() <= LARGE_REQUEST_BYTES
            && let Ok(request) = CallRequest::decode(job.body.clone())
            && !request.is_read_only()
        {
            return self.choose_for(key, request.keys());
        }
        self.choose_for(key, std::iter::empty())
    }

    fn choose_for(&mut self, routing_key: &Key, keys: impl Iterator<Item = Key>) -> usize {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let others = keys.take(CALL_KEYS_MAX).filter(|key| key != routing_key);
        let mut hashes: Vec<u64> = others.map(|key| hasher.hash_one(key)).collect();
        hashes.push(hasher.hash_one(routing_key));
        let homes = hashes
            .iter()
            .filter_map(|hash| self.links.get(hash).or_else(|| self.old_links.get(hash)));
        let home = homes.min().copied().unwrap_or_else(|| routing_key.slot().0);
        if hashes.len() > 1 {
            self.link(&hashes, home);
        }
        self.round.push(home);
        if self.round.len() == ROUND_CALLS {
            self.end_round();
        }
        self.executor_of(home)
    }

    fn executor_of(&self, home: u16) -> usize {
        usize::from(self.executor_by_slot[usize::from(home)])
    }

    fn link(&mut self, hashes: &[u64], home: u16) {
        if self.links.len() >= LINKS_MAX {
            self.old_links = std::mem::take(&mut self.links);
        }
        self.links.extend(hashes.iter().map(|hash| (*hash, home)));
    }

    fn end_round(&mut self) {
        self.round.sort_unstable();
        if let Some((home, executor)) = self.choose_move() {
            self.executor_by_slot[usize::from(home)] = executor as u8;
        }
        self.round.clear();
        self.rounds += 1;
        if self.rounds.is_multiple_of(LINK_ROUNDS) {
            self.links.clear();
            self.old_links.clear();
        }
    }

    /// A move can cost a conflict, so it must clearly narrow a wide gap.
    fn choose_move(&self) -> Option<(u16, usize)> {
        let mut loads = vec![0; self.executors];
        for home in &self.round {
            loads[self.executor_of(*home)] += 1;
        }
        let busiest = (0..self.executors).max_by_key(|executor| loads[*executor])?;
        let idlest = (0..self.executors).min_by_key(|executor| loads[*executor])?;
        let gap: usize = loads[busiest] - loads[idlest];
        if gap < ROUND_CALLS / 5 {
            return None;
        }
        let by_home = self.round.chunk_by(|one, other| one == other);
        let movable = by_home
            .filter(|calls| self.executor_of(calls[0]) == busiest && calls.len() <= gap * 2 / 3);
        Some((movable.max_by_key(|calls| calls.len())?[0], idlest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(dispatcher: &mut Dispatcher, names: &str) -> usize {
        let keys = names.split(' ').map(|name| Key::new(name.to_owned()).expect("it is short"));
        dispatcher.choose_for(&keys.clone().next().expect("a key"), keys)
    }

    #[test]
    fn calls_of_a_queue_meet_whichever_key_comes_first() {
        let mut dispatcher = Dispatcher::new(4);
        let executor = choose(&mut dispatcher, "wait events marker");
        for job in 0..3 * LINKS_MAX {
            for names in [&format!("job:{job} events"), "marker", "active wait marker"] {
                assert_eq!(choose(&mut dispatcher, names), executor);
            }
        }
        assert!(dispatcher.links.len() <= LINKS_MAX + CALL_KEYS_MAX);
    }

    #[test]
    fn queues_spread_evenly_even_after_a_call_has_joined_them() {
        let mut dispatcher = Dispatcher::new(4);
        dispatcher.executor_by_slot.fill(0);
        dispatcher.rounds = LINK_ROUNDS - 1;
        choose(&mut dispatcher, "0 1 2 3 4 5 6 7");
        let mut executors = [0; 8];
        for queue in (0..8).cycle().take(8 * ROUND_CALLS) {
            executors[queue] = choose(&mut dispatcher, &format!("{queue} {queue}:events"));
        }
        executors.sort_unstable();
        assert_eq!(executors, [0, 0, 1, 1, 2, 2, 3, 3]);
    }
}
