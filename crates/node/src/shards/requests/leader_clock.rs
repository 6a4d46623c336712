//! The time that a leader writes into the entries of its shard (decision 11).
//!
//! It is usually the node's time. But a shard's clock never goes back, so it stays ahead after
//! wall clocks have jumped and were corrected. The leader then advances it by the elapsed time, so
//! that keys still expire.
//!
//! If the node's time has returned to clocks that may be wrong, the shard keeps the former time.
//! Otherwise it would jump at their correction.

use crate::protocol::request::Request;
use crate::protocol::transaction::{Prepare, ShardWrite};
use crate::shards::Shards;
use crate::shards::replica::Replica;
use crate::turn::Context;
use flotilla_types::{Instant, Operation, Timestamp, Ttl};
use std::sync::Arc;

/// A clock that is ahead runs slower by one part in this many, until the time has reached it.
const SLEW: u32 = 100;

#[derive(Debug, Default)]
pub(crate) struct LeaderClock {
    /// A reading of the shard's clock, and when this leader took it.
    reading: Option<(Timestamp, Instant)>,
    /// The shard's clock at the last tick.
    seen: Option<Timestamp>,
    has_left_former_time: bool,
}

impl LeaderClock {
    /// Whether another leader has advanced the shard by an earlier time than `former`. Resuming
    /// that time would expire its keys.
    fn has_left(&self, former: Timestamp, clock: Timestamp) -> bool {
        if Some(clock) == self.seen {
            return self.has_left_former_time;
        }
        // A new shard has the clock 0. It takes the time of the shard whose keys it gets.
        former.is_ahead_of(clock)
    }

    fn continued(&self, now: Instant) -> Timestamp {
        let Some((clock, at)) = self.reading else { return Timestamp(0) };
        let elapsed = now - at;
        Ttl::For(elapsed - elapsed / SLEW).deadline(clock)
    }
}

/// `time` is 0 while it is not known.
fn is_ahead(clock: Timestamp, time: Timestamp) -> bool {
    time != Timestamp(0) && clock.is_ahead_of(time)
}

impl Replica {
    /// The time for an entry that is proposed now. 0 if the node's time is not known.
    pub(crate) fn time(&self, cx: &Context) -> Timestamp {
        self.time_at(cx.time(), cx)
    }

    /// The same for callers that have the node's time.
    pub(crate) fn time_at(&self, node_time: Timestamp, cx: &Context) -> Timestamp {
        let mut clock = self.leader_clock.continued(cx.now.instant).max(self.clock);
        if let Some(former) = cx.peers.former_time(cx.now)
            && !self.leader_clock.has_left(former, self.clock)
        {
            clock = clock.max(former);
        }
        if is_ahead(clock, node_time) { clock } else { node_time }
    }

    /// How far the time of new entries is ahead of the node's time.
    pub(crate) fn clock_ahead_ms(&self, node_time: Timestamp, cx: &Context) -> u64 {
        self.time_at(node_time, cx).0 - node_time.0
    }

    /// Call this with each tick.
    pub(crate) fn read_clock(&mut self, node_time: Timestamp, cx: &Context) {
        let former = cx.peers.former_time(cx.now);
        self.leader_clock.has_left_former_time =
            former.is_some_and(|former| self.leader_clock.has_left(former, self.clock));
        self.leader_clock.seen = Some(self.clock);

        let now = cx.now.instant;
        let continued = self.leader_clock.continued(now);
        if !self.is_leader() || node_time == Timestamp(0) {
            self.leader_clock.reading = None;
        } else if self.clock > continued {
            self.leader_clock.reading = Some((self.clock, now));
        } else if continued > node_time && !is_ahead(continued, node_time) {
            // A fast monotonic clock must not put the shard ahead.
            self.leader_clock.reading = Some((node_time, now));
        }
    }

    /// Turns absolute deadlines into TTLs if the shard is ahead. It would delete their keys early.
    pub(crate) fn adapt_deadlines(&self, request: &mut Request, cx: &Context) {
        if !request.has_mutation(|mutation| mutation.deadline().is_some()) {
            return;
        }
        let time = cx.time();
        if self.time_at(time, cx) == time {
            return;
        }
        match request {
            // The retry of a mutation is recognized by its bytes.
            Request::Write(mutation) if mutation.request_id.is_none() => {
                mutation.make_deadline_relative(time)
            }
            Request::WriteShard(_, step) => {
                let (ShardWrite::Run(part) | ShardWrite::Prepare(Prepare { part, .. })) =
                    Arc::make_mut(step)
                else {
                    return;
                };
                let transaction = &mut part.transaction;
                for operation in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
                    if let Operation::Write(mutation) = operation {
                        mutation.make_deadline_relative(time);
                    }
                }
            }
            _ => {}
        }
    }
}

impl Shards {
    /// The most that the clock of a shard led here is ahead of the node's time.
    pub(crate) fn clock_ahead_ms(&self, node_time: Timestamp, cx: &Context) -> u64 {
        let led = self.replicas.values().filter(|replica| replica.is_leader());
        led.map(|replica| replica.clock_ahead_ms(node_time, cx)).max().unwrap_or(0)
    }
}
