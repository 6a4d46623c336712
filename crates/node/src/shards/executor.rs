//! What the replicas on this node show to its executor.

use super::Shards;
use super::replica::Replica;
use super::requests::lag;
use crate::store_worker::LocalShard;
use crate::turn::effect::Waiter;
use crate::turn::{Context, Turn};
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::request::Request;
use flotilla_types::{GroupId, ShardId, Slots};

impl Replica {
    /// Wakes the sweeper. Call this when the leader may have got garbage markers.
    pub(super) fn report_garbage(&self, turn: &mut Turn) {
        if self.applied().has_internal_keys() && self.is_leader() && !self.is_restoring() {
            turn.effects.garbage.extend(self.key().group.shard());
        }
    }
}

impl Shards {
    /// Returns the call if the executor may run it. Otherwise the call is routed again.
    pub(crate) fn admit_call(
        &self,
        group: GroupId,
        waiter: &Waiter,
        call: Box<RoutedCall>,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<Box<RoutedCall>> {
        let Some(replica) = self.replicas.get(&group) else { return Some(call) };
        // The call may have waited in a socket until its node gave it up. Unlike a plain write, it
        // would not fail here: the executor would commit it through the next leader.
        let is_unconfirmed =
            |woke_at| lag::confirmed_at(replica, cx.now.instant, None) < Some(woke_at);
        if call.may_write && cx.woke_at().is_some_and(is_unconfirmed) {
            turn.route(group, waiter.clone(), Request::Call(call));
            return None;
        }
        let has_moved = |key| !replica.slots(cx).has_key(key);
        if waiter.ticket.is_some() && call.key.as_ref().is_some_and(has_moved) {
            turn.moved(waiter.clone(), Request::Call(call), replica.ownership().released);
            return None;
        }
        Some(call)
    }

    /// The replicas whose rows an executor may read.
    pub(crate) fn readable(&self, cx: &Context) -> Vec<LocalShard> {
        let mut shards = Vec::with_capacity(self.replicas.len());
        for replica in self.replicas.values() {
            let slots = replica.slots(cx);
            if slots.is_empty() || !replica.may_serve_stale() || replica.is_restoring() {
                continue;
            }
            shards.push(LocalShard {
                clock: replica.applied().clock(),
                version: replica.history.end().version(),
                slots,
                row_prefix: replica.row_prefix(),
            });
        }
        shards
    }

    /// The shards that this node leads, with their slots.
    pub(crate) fn led(&self, cx: &Context) -> Vec<(ShardId, Slots)> {
        let leaders = self.replicas.values().filter(|replica| replica.is_leader());
        let shards = leaders.filter_map(|one| Some((one.key().group.shard()?, one.slots(cx))));
        shards.filter(|(_, slots)| !slots.is_empty()).collect()
    }
}
