//! What the replicas on this node show to its executor.

use super::Shards;
use crate::store_worker::LocalShard;
use crate::turn::Context;
use flotilla_types::{ShardId, Slots, Timestamp};

impl Shards {
    /// The replicas whose rows an executor may read. `time` is the node's.
    pub(crate) fn readable(&self, time: Timestamp, cx: &Context) -> Vec<LocalShard> {
        let mut shards = Vec::with_capacity(self.replicas.len());
        for replica in self.replicas.values() {
            let slots = replica.slots(cx);
            if slots.is_empty() || !replica.may_serve_stale() || replica.is_restoring() {
                continue;
            }
            shards.push(LocalShard {
                clock: replica.clock,
                time: replica.time_at(time, cx),
                version: replica.history.end.version(),
                is_leader: replica.is_leader(),
                slots,
                filing: replica.filing,
            });
        }
        shards
    }

    /// The shards that this node leads, with their slots.
    pub(crate) fn led(&self, cx: &Context) -> Vec<(ShardId, Slots)> {
        let leaders = self.replicas.values().filter(|replica| replica.is_leader());
        let shards = leaders.filter_map(|one| Some((one.key.group.shard()?, one.slots(cx))));
        shards.filter(|(_, slots)| !slots.is_empty()).collect()
    }
}
