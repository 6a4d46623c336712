//! The requests of one replica, from their arrival to their answer.

use super::Replica;
use crate::shards::replica::clients::Waiting;
use crate::shards::replica::kinds::{FoundReply, ShardRequest};
use crate::shards::replica::waiting::Wake;
use crate::shards::requests::lag::lag_ms;
use crate::shards::requests::scan::ScanParts;
use crate::turn::effect::{ReadJob, Waiter};
use crate::turn::{Context, Turn};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::restore::ShardState;
use flotilla_types::{Key, LogIndex};

impl Replica {
    /// See [`super::WaitingRequests::admit`].
    pub(crate) fn admit(
        &mut self,
        request: Waiting,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let (waiting, mut shard) = self.split(scans);
        waiting.admit(request, &mut shard, cx, turn);
    }

    pub(crate) fn wake(
        &mut self,
        cause: Wake,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let (waiting, mut shard) = self.split(scans);
        waiting.wake(cause, &mut shard, cx, turn);
    }

    pub(crate) fn expire(&mut self, scans: &mut ScanParts, cx: &Context, turn: &mut Turn) {
        let (waiting, mut shard) = self.split(scans);
        waiting.expire(&mut shard, cx, turn);
    }

    /// Runs a confirmed read as soon as all entries up to `index` that may affect it are applied.
    pub(crate) fn read_at(
        &mut self,
        mut index: LogIndex,
        read: Waiting,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let read = match read {
            Waiting::Request(waiter, ShardRequest::NoEffect(write, found)) => {
                let FoundReply { reply, term } = *found;
                // Another leader may have written the keys in between.
                if term != self.group.term() {
                    return turn.route(self.key.group, waiter, write.into_request());
                }
                turn.stats.writes_without_effect += 1;
                return turn.answer(waiter.to, reply);
            }
            read => read,
        };
        if self.applied.index() < index
            && let Waiting::Request(_, request) = &read
            && let keys @ [_, ..] = request.get_keys()
        {
            index = self.clients.index_needed_by(keys, index, self.group.term());
        }
        if self.applied.index() < index {
            return self.clients.add_confirmed_read(index, read);
        }
        self.admit(read, scans, cx, turn);
    }

    /// Runs the confirmed reads that waited for the entries that are applied now.
    pub(crate) fn run_reads(&mut self, scans: &mut ScanParts, cx: &Context, turn: &mut Turn) {
        while let Some(read) = self.clients.next_confirmed_read(self.applied.index()) {
            self.admit(read, scans, cx, turn);
        }
    }

    pub(crate) fn serve_stale(
        &mut self,
        waiter: Waiter,
        key: Key,
        scans: &mut ScanParts,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if self.is_restoring() {
            turn.answer(waiter.to, Reply::Failed(Failure::restoring()));
        } else if !self.slots(cx).has_key(&key) {
            turn.moved(waiter, Request::GetStale { key }, self.ownership.released);
        } else if self.may_serve_stale() {
            let lag_ms = Some(lag_ms(self, &key, cx));
            let (_, shard) = self.split(scans);
            turn.effects.reads.push(ReadJob { lag_ms, ..shard.read_job(waiter, key) });
        } else {
            let detail = "the shard's replica on this node is being replaced: try another node";
            turn.refuse(waiter.to, FailureReason::NoQuorum, detail);
        }
    }

    /// The requests that can still be refused as not applied.
    pub(crate) fn refusable_requests(&self) -> impl Iterator<Item = (&Waiter, &Request)> {
        self.clients.refusable_writes().chain(self.waiting.requests())
    }

    /// Removes those of the refusable requests for which `refuse` returns true.
    pub(crate) fn remove_requests(&mut self, mut refuse: impl FnMut(&Waiter) -> bool) {
        self.clients.remove_writes(&mut refuse);
        self.waiting.remove_requests(refuse);
    }

    /// Sends the writes that it cannot propose to the shard's leader.
    pub(crate) fn route_writes(&mut self, turn: &mut Turn) {
        self.waiting.route_writes(self.key.group, &mut self.clients, turn);
    }

    /// The replica leaves this node: answers its clients, or passes them on.
    pub(crate) fn dismiss(mut self, turn: &mut Turn) {
        self.waiting.dismiss(self.key.group, &mut self.clients, turn);
        self.clients.dismiss(self.key.group, turn);
    }

    /// Only for a planted bug: the state without a leadership check.
    pub(crate) fn unconfirmed_state(&mut self, scans: &mut ScanParts) -> Box<ShardState> {
        let (waiting, shard) = self.split(scans);
        shard.state(waiting.locks())
    }
}
