//! A busy node sends new entries only to the followers that a quorum needs (decision 23). The
//! others get them in one batch with the next heartbeat, or as soon as a commit is late. Raft sees
//! nothing but a delayed message.

use crate::shards::replica::table::Replicas;
use crate::turn::Context;
use flotilla_types::NodeId;

#[derive(Debug, Default)]
pub(crate) struct FastFollowers {
    /// In the order of their first acknowledgement since all followers were last brought up to
    /// date.
    nodes: Vec<NodeId>,
    /// Proposed since the last tick.
    writes: usize,
    is_busy: bool,
}

impl FastFollowers {
    /// The nodes that should get new entries first. Empty: all followers get them at once.
    pub(crate) fn preferred(&self) -> &[NodeId] {
        &self.nodes
    }

    pub(crate) fn note_writes(&mut self, count: usize) {
        self.writes += count;
    }

    /// A node acknowledged an entry that was not committed yet.
    pub(crate) fn note_needed_ack(&mut self, node: NodeId) {
        if self.is_busy && !self.nodes.contains(&node) {
            self.nodes.push(node);
        }
    }

    pub(crate) fn tick(&mut self, replicas: &mut Replicas, cx: &Context) {
        let is_busy = std::mem::take(&mut self.writes) >= cx.config.busy_writes_per_tick;
        self.is_busy = is_busy;
        if !is_busy || replicas.values().any(|replica| replica.group.needs_deferred()) {
            self.send_deferred(replicas);
        }
    }

    /// Brings all followers up to date. They all get the next entries too, and their answers show
    /// which ones are fast.
    pub(crate) fn send_deferred(&mut self, replicas: &mut Replicas) {
        if self.nodes.is_empty() {
            return;
        }
        self.nodes.clear();
        replicas.update_each(|replica| {
            replica.group.send_deferred();
            replica.has_work()
        });
    }
}
