//! Counts the memory of the commits in flight.
//!
//! A commit that waits for a shard without a quorum keeps its memory for seconds. Such commits are
//! counted apart, so that they do not stop the calls of other shards. In return, no further call
//! for their shards is accepted while memory is short.

use super::slowed::SlowedBy;
use flotilla_types::{IdMap, Instant, Pool, ShardId};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// A commit that takes longer is stalled, unless this node leads all its shards.
const STALL_TIME: Duration = Duration::from_millis(500);

/// The commits of one executor.
pub(super) struct Flights {
    by_number: BTreeMap<u64, Flight>,
    last_number: u64,
    all: Arc<Mutex<AllFlights>>,
}

/// The sums over the executors of a node.
#[derive(Default)]
pub(super) struct AllFlights {
    total: Load,
    stalled: Load,
    /// The number of stalled commits that may wait for each shard.
    stalled_shards: IdMap<ShardId, usize>,
    /// By [`SlowedBy`]. They only count, and `slowed` has the limits.
    slowed: [Option<Pool>; 2],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Load {
    pub(super) commit_bytes: usize,
    /// Large commits count here instead, so that they do not stop small calls.
    pub(super) large_bytes: usize,
    pub(super) call_bytes: usize,
}

struct Flight {
    since: Instant,
    load: Load,
    /// Once it is stalled, only those that other nodes must commit.
    shards: Vec<ShardId>,
    is_stalled: bool,
}

impl Load {
    pub(super) fn bytes(&self) -> usize {
        self.call_bytes.max(self.commit_bytes + self.large_bytes)
    }

    fn include(&mut self, other: Load) {
        self.commit_bytes += other.commit_bytes;
        self.large_bytes += other.large_bytes;
        self.call_bytes += other.call_bytes;
    }

    fn exclude(&mut self, other: Load) {
        self.commit_bytes -= other.commit_bytes;
        self.large_bytes -= other.large_bytes;
        self.call_bytes -= other.call_bytes;
    }
}

impl Flights {
    pub(super) fn new(all: Arc<Mutex<AllFlights>>) -> Flights {
        Flights { by_number: BTreeMap::new(), last_number: 0, all }
    }

    /// Whether this executor has a commit that is not stalled.
    pub(super) fn has_own(&self) -> bool {
        self.by_number.values().rev().any(|flight| !flight.is_stalled)
    }

    /// The commits of the node that are not stalled.
    pub(super) fn active(&self) -> Load {
        let all = lock(&self.all);
        let mut load = all.total;
        load.exclude(all.stalled);
        load
    }

    pub(super) fn slowed_by(&self, cause: SlowedBy) -> Pool {
        lock(&self.all).slowed[cause as usize].get_or_insert_with(|| Pool::new(0)).clone()
    }

    pub(super) fn total(&self) -> Load {
        lock(&self.all).total
    }

    pub(super) fn stalled(&self) -> Load {
        lock(&self.all).stalled
    }

    pub(super) fn is_stalled(&self, shard: ShardId) -> bool {
        lock(&self.all).stalled_shards.contains_key(&shard)
    }

    /// Returns the number for [`Flights::end`].
    pub(super) fn begin(&mut self, load: Load, shards: Vec<ShardId>, now: Instant) -> u64 {
        self.last_number += 1;
        lock(&self.all).total.include(load);
        let flight = Flight { since: now, load, shards, is_stalled: false };
        self.by_number.insert(self.last_number, flight);
        self.last_number
    }

    pub(super) fn end(&mut self, number: u64) {
        let flight = self.by_number.remove(&number).expect("each commit ends once");
        let mut all = lock(&self.all);
        all.total.exclude(flight.load);
        if !flight.is_stalled {
            return;
        }
        all.stalled.exclude(flight.load);
        for shard in flight.shards {
            if let Some(count) = all.stalled_shards.get_mut(&shard) {
                *count -= 1;
            }
        }
        all.stalled_shards.retain(|_, count| *count > 0);
    }

    /// Once the stalled commits have `bytes_max`, further ones count as usual.
    pub(super) fn find_stalled(
        &mut self,
        leads: impl Fn(ShardId) -> bool,
        bytes_max: usize,
        now: Instant,
    ) {
        let old = self.by_number.values_mut().take_while(|flight| now >= flight.since + STALL_TIME);
        for flight in old.filter(|flight| !flight.is_stalled) {
            if lock(&self.all).stalled.bytes() >= bytes_max {
                return;
            }
            if flight.shards.iter().all(|shard| leads(*shard)) {
                continue;
            }
            flight.shards.retain(|shard| !leads(*shard));
            flight.is_stalled = true;
            let mut all = lock(&self.all);
            all.stalled.include(flight.load);
            for shard in &flight.shards {
                *all.stalled_shards.entry(*shard).or_default() += 1;
            }
        }
    }
}

fn lock(all: &Mutex<AllFlights>) -> MutexGuard<'_, AllFlights> {
    all.lock().expect("no holder of this lock panics")
}
