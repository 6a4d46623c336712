//! Limits the rewrites that a leader has in flight (docs/decisions/0033-work-of-the-store.md).
//!
//! A rewrite, such as `EXPIRE` or `APPEND`, has a cost that depends on the stored value. Once it
//! is committed, all replicas must apply it before any later write. So the surplus waits here,
//! where other writes pass it, and where it can still be refused as not applied.
//!
//! The leader does not know the size of a value, but the apply thread reports the costly keys that
//! it meets. Their rewrites have a lane of their own, so they do not delay those of small values.

use super::WaitingRequests;
use crate::shards::replica::clients::Waiting;
use crate::shards::replica::delay::Delay;
use crate::shards::replica::kinds::{ShardRequest, WriteRequest};
use crate::shards::replica::serving::Serving;
use crate::turn::effect::Waiter;
use crate::turn::{Context, Turn};
use flotilla_protocol::request::{FailureReason, Request};
use flotilla_state_machine::COSTLY_BYTES;
use flotilla_state_machine::transaction::draft::REWRITTEN_BYTES_MAX;
use flotilla_types::{Change, Edit, GroupId, Instant, Key, LimitFactor, Mutation};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// A lane admits requests while its estimated work in flight is below this.
const LANE_BYTES_MAX: u64 = 32 << 20;
/// The same as a number of rewrites in the usual lane. The limit factor raises it for their sum,
/// but not for one key, whose value may be large and not reported yet.
const USUAL_REWRITES_MAX: usize = (LANE_BYTES_MAX / COSTLY_BYTES) as usize;
/// Keys are counted by their hash, in this many buckets. A collision only makes a rewrite wait.
const BUCKETS: usize = 8;
/// With more costly keys, a new one replaces another.
const COSTLY_KEYS_MAX: usize = 1024;
/// A key counts as costly for this long after its last report.
const COSTLY_TIME: Duration = Duration::from_secs(30);
const OVERLOADED: &str =
    "too many commands wait to rewrite values of this shard: try again shortly";

/// The estimated work of requests, for each lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// The number of rewrites in each bucket.
    usual: [u32; BUCKETS],
    /// In bytes.
    costly: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Rewrites {
    usual: Lane,
    costly: Lane,
    /// By the hash of the key. The key itself would keep its large entry in memory.
    costly_keys: BTreeMap<u64, CostlyKey>,
}

#[derive(Debug, Default)]
struct Lane {
    waiting: VecDeque<Delayed>,
}

#[derive(Debug)]
struct Delayed {
    waiter: Waiter,
    request: WriteRequest,
    cost: Cost,
    /// Set at the first tick.
    refuse_at: Option<Instant>,
}

#[derive(Debug)]
struct CostlyKey {
    bytes: u64,
    until: Instant,
}

impl Cost {
    pub(crate) fn include(&mut self, other: Cost) {
        for (own, other) in self.usual.iter_mut().zip(other.usual) {
            *own += other;
        }
        self.costly += other.costly;
    }

    pub(crate) fn exclude(&mut self, other: Cost) {
        for (own, other) in self.usual.iter_mut().zip(other.usual) {
            *own -= other;
        }
        self.costly -= other.costly;
    }

    /// Whether a request may begin while this much work is in flight.
    pub(super) fn has_room_for(self, request: Cost, factor: LimitFactor) -> bool {
        let fits_usual = request.usual == [0; BUCKETS]
            || (self.has_usual_room(factor) && self.has_room_for_keys_of(request));
        let fits_costly = request.costly == 0 || self.has_costly_room();
        fits_usual && fits_costly
    }

    fn has_usual_room(self, factor: LimitFactor) -> bool {
        (self.usual.iter().sum::<u32>() as usize) < factor.times(USUAL_REWRITES_MAX)
    }

    fn has_room_for_keys_of(self, request: Cost) -> bool {
        let mut buckets = self.usual.into_iter().zip(request.usual);
        buckets.all(|(begun, new)| new == 0 || (begun as usize) < USUAL_REWRITES_MAX)
    }

    fn has_costly_room(self) -> bool {
        self.costly < LANE_BYTES_MAX
    }
}

impl Lane {
    fn take_next(&mut self, in_flight: Cost, cx: &Context) -> Option<Delayed> {
        // A backup needs a moment without writes and locks, and a prepare has locks elsewhere.
        let may_run = |delayed: &Delayed| !cx.is_paused() || delayed.request.prepare().is_some();
        let at = self
            .waiting
            .iter()
            .position(|delayed| in_flight.has_room_for_keys_of(delayed.cost) && may_run(delayed))?;
        self.waiting.remove(at)
    }
}

impl Rewrites {
    /// `None` unless the key is known to be costly.
    pub(super) fn length_of(&self, key: &Key) -> Option<u64> {
        self.costly_keys.get(&xxh3_64(key.as_bytes())).map(|key| key.bytes)
    }

    /// The whole cost of a request belongs to one lane.
    pub(crate) fn cost_of(&self, request: &Request) -> Cost {
        let mut bytes = 0;
        let mut usual = [0; BUCKETS];
        let mut is_costly = false;
        let mut add = |mutation: &Mutation| {
            if is_rewrite(mutation) {
                let stored = self.length_of(&mutation.key).unwrap_or(0);
                let known = stored.max(mutation.data_bytes() as u64);
                is_costly |= known >= COSTLY_BYTES;
                bytes += known.max(COSTLY_BYTES);
                usual[xxh3_64(mutation.key.as_bytes()) as usize % BUCKETS] += 1;
            }
        };
        if let Request::Write(mutation) = request {
            add(mutation);
        } else if let Some(transaction) = request.transaction() {
            for mutation in transaction.mutations() {
                add(mutation);
            }
        }
        if is_costly {
            Cost { usual: [0; BUCKETS], costly: bytes }
        } else {
            Cost { usual, costly: 0 }
        }
    }

    pub(crate) fn delay(&mut self, waiter: Waiter, request: WriteRequest, cost: Cost) {
        let lane = if cost.costly > 0 { &mut self.costly } else { &mut self.usual };
        lane.waiting.push_back(Delayed { waiter, request, cost, refuse_at: None });
    }

    pub(crate) fn requests(&self) -> impl Iterator<Item = (&Waiter, &Request)> {
        let waiting = self.usual.waiting.iter().chain(&self.costly.waiting);
        waiting.map(|delayed| (&delayed.waiter, &*delayed.request))
    }

    pub(crate) fn remove_requests(&mut self, mut refuse: impl FnMut(&Waiter) -> bool) {
        for lane in [&mut self.usual, &mut self.costly] {
            lane.waiting.retain(|delayed| !refuse(&delayed.waiter));
        }
    }

    /// The oldest request for which its lane has room.
    fn take_next(
        &mut self,
        in_flight: Cost,
        factor: LimitFactor,
        cx: &Context,
    ) -> Option<(Waiter, WriteRequest)> {
        let lanes = [
            (&mut self.costly, in_flight.has_costly_room()),
            (&mut self.usual, in_flight.has_usual_room(factor)),
        ];
        let mut open = lanes.into_iter().filter(|(_, has_room)| *has_room);
        let Delayed { waiter, request, .. } =
            open.find_map(|(lane, _)| lane.take_next(in_flight, cx))?;
        Some((waiter, request))
    }

    /// Sends the waiting requests to the shard's leader.
    pub(crate) fn route_all(&mut self, group: GroupId, turn: &mut Turn) {
        for delayed in self.usual.waiting.drain(..).chain(self.costly.waiting.drain(..)) {
            turn.route(group, delayed.waiter, delayed.request.into_request());
        }
    }

    pub(crate) fn note_costly(&mut self, keys: BTreeMap<Key, u64>, now: Instant) {
        for (key, bytes) in keys {
            let key = xxh3_64(key.as_bytes());
            if self.costly_keys.len() >= COSTLY_KEYS_MAX && !self.costly_keys.contains_key(&key) {
                self.costly_keys.pop_first();
            }
            self.costly_keys.insert(key, CostlyKey { bytes, until: now + COSTLY_TIME });
        }
    }

    /// Refuses the requests that have waited for half of their time. A request that began later
    /// would often end with an unknown outcome.
    pub(crate) fn expire(&mut self, now: Instant, delay: Delay, turn: &mut Turn) {
        self.costly_keys.retain(|_, key| now < key.until);
        for lane in [&mut self.usual, &mut self.costly] {
            lane.waiting.retain_mut(|Delayed { waiter, refuse_at, .. }| {
                let patience = waiter.expires.saturating_since(now) / 2;
                if now < *refuse_at.get_or_insert(now + patience) {
                    return true;
                }
                turn.stats.refused += 1;
                turn.refuse(waiter.to, FailureReason::Overloaded, delay.detail_or(OVERLOADED));
                false
            });
        }
    }
}

impl WaitingRequests {
    /// Passes a write to the lock table, unless it must wait here first.
    pub(super) fn admit_write(
        &mut self,
        waiter: Waiter,
        request: WriteRequest,
        shard: &mut Serving,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let cost = self.rewrites.cost_of(&request);
        if shard.clients.in_flight().has_room_for(cost, shard.limit_factor(cx)) {
            self.pass_locks(
                Waiting::Request(waiter, ShardRequest::Write(request)),
                shard,
                cx,
                turn,
            );
        } else {
            self.rewrites.delay(waiter, request, cost);
        }
    }

    /// Admits delayed rewrites while their lanes have room.
    pub(super) fn wake_rewrites(&mut self, shard: &mut Serving, cx: &Context, turn: &mut Turn) {
        if !shard.is_leader() {
            return self.rewrites.route_all(shard.key.group, turn);
        }
        let factor = shard.limit_factor(cx);
        while let Some((waiter, request)) =
            self.rewrites.take_next(shard.clients.in_flight(), factor, cx)
        {
            self.admit_write(waiter, request, shard, cx, turn);
        }
    }
}

/// The bytes that one transaction may copy. `None` if only the state machine's own limit applies.
pub(crate) fn rewrite_limit(cx: &Context) -> Option<u32> {
    let bytes = (cx.config.memory.rewrite_bytes_max() as u64).max(COSTLY_BYTES);
    (bytes < REWRITTEN_BYTES_MAX).then_some(bytes as u32)
}

fn is_rewrite(mutation: &Mutation) -> bool {
    let Change::Edit(edit) = &mutation.change else { return false };
    mutation.rewrites_value() || matches!(**edit, Edit::AddFloat(_))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn costly_keys_are_limited_in_number_and_time() {
        let mut rewrites = Rewrites::default();
        let costly = |number: usize| (Key::new(number.to_string()).expect("short"), COSTLY_BYTES);
        rewrites.note_costly((0..2 * COSTLY_KEYS_MAX).map(costly).collect(), Instant::ZERO);
        assert_eq!(rewrites.costly_keys.len(), COSTLY_KEYS_MAX);
        rewrites.expire(Instant::ZERO + COSTLY_TIME, Delay::Store, &mut Turn::default());
        assert!(rewrites.costly_keys.is_empty());
    }
}
