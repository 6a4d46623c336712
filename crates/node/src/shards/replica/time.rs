//! The time of the entries that a replica proposes, and the requests that wait for it.

use super::Replica;
use crate::shards::replica::applied::Applied;
use crate::shards::replica::clients::Waiting;
use crate::shards::replica::kinds::WriteRequest;
use crate::shards::replica::serving::Serving;
use crate::time::leader_clock::Clocks;
use crate::turn::Context;
use flotilla_protocol::request::Request;
use flotilla_protocol::transaction::ShardRead;
use flotilla_types::Timestamp;

impl Replica {
    /// The time for an entry that is proposed now. 0 if the node's time is not known.
    pub(crate) fn time(&self, cx: &Context) -> Timestamp {
        self.time_at(cx.time(), cx)
    }

    /// The same for callers that have the node's time.
    pub(crate) fn time_at(&self, node_time: Timestamp, cx: &Context) -> Timestamp {
        self.leader_clock.time(clocks(&self.applied, node_time, cx))
    }

    /// How far the time of new entries is ahead of the node's time.
    pub(crate) fn clock_ahead_ms(&self, node_time: Timestamp, cx: &Context) -> u64 {
        self.time_at(node_time, cx).0 - node_time.0
    }

    /// Call this with each tick.
    pub(crate) fn read_clock(&mut self, node_time: Timestamp, cx: &Context) {
        let clocks = clocks(&self.applied, node_time, cx);
        if self.is_leader() {
            self.leader_clock.tick_as_leader(clocks);
        } else {
            self.leader_clock.tick_as_follower(clocks);
        }
    }
}

impl Serving<'_> {
    pub(super) fn time(&self, cx: &Context) -> Timestamp {
        self.leader_clock.time(clocks(self.applied, cx.time(), cx))
    }

    /// Whether the request could see an expired key, or get a wrong deadline, if it ran now.
    pub(super) fn waits_for_clock(&self, waiting: &Waiting, cx: &Context) -> bool {
        if let Waiting::Request(_, request) = waiting {
            if request.is_write() {
                return self.write_waits_for_time(request, cx);
            }
            // These replies include the clock that they belong to.
            if matches!(request.shard_read(), Some(ShardRead::State(_) | ShardRead::Page(_))) {
                return false;
            }
        }
        // A former leader cannot advance the clock, so its successor gets the read.
        let Some(expiry) = self.expiry else { return !self.is_leader() };
        if expiry.resumed_for(cx).is_none() || self.applied.is_restoring() || cx.is_shutting_down {
            return false;
        }
        if cx.awaits_clocks() {
            return expiry.has_deadlines();
        }
        match self.time(cx) {
            Timestamp(0) => expiry.expects_time(cx) && expiry.has_deadlines(),
            time => expiry.is_overdue(self.applied.clock(), time, cx),
        }
    }

    /// The entry of a write advances the clock itself, if the time is known.
    fn write_waits_for_time(&self, write: &Request, cx: &Context) -> bool {
        let Some(expiry) = self.expiry else { return false };
        let expects_time = expiry.expects_time(cx) || cx.awaits_clocks();
        let may_see_expired_key =
            expects_time && expiry.has_deadlines() && write.keys().next().is_some();
        (may_see_expired_key || write.needs_time()) && cx.settled_time() == Timestamp(0)
    }

    /// Turns absolute deadlines into TTLs if the shard is ahead. It would delete their keys early.
    pub(crate) fn adapt_deadlines(&self, write: &mut WriteRequest, cx: &Context) {
        if !write.has_mutation(|mutation| mutation.deadline().is_some()) {
            return;
        }
        let time = cx.time();
        if self.leader_clock.time(clocks(self.applied, time, cx)) != time {
            write.make_deadlines_relative(time);
        }
    }
}

fn clocks(applied: &Applied, node: Timestamp, cx: &Context) -> Clocks {
    let former = cx.peers.time.former(cx.now);
    Clocks { shard: applied.clock(), node, former, monotonic: cx.now.instant }
}
