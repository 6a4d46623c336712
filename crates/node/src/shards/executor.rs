//! What the replicas on this node show to its executor.

use super::Shards;
use super::replica::Replica;
use crate::store_worker::LocalShard;
use crate::turn::{Context, Turn};
use flotilla_types::{ShardId, Slots};

impl Replica {
    /// Wakes the sweeper. Call this when the leader may have got garbage markers.
    pub(super) fn report_garbage(&self, turn: &mut Turn) {
        if self.applied().has_internal_keys() && self.is_leader() && !self.is_restoring() {
            turn.effects.garbage.extend(self.key().group.shard());
        }
    }
}

impl Shards {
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
