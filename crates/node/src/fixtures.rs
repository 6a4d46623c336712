//! Values that the tests of several parts use.

use crate::config::NodeConfig;
use crate::peers::Peers;
use crate::turn::Context;
use crate::turn::event::Now;
use flotilla_control::ControlState;
use flotilla_protocol::request::NodeProfile;
use flotilla_types::{
    ClusterId, GroupId, Instant, LogIndex, Member, NodeId, ReplicaId, ReplicaKey, Term, Timestamp,
};
use std::time::Duration;

/// The only shard, and its replica on node 1.
pub(crate) const SHARD: ReplicaKey = ReplicaKey { group: GroupId(1), replica: ReplicaId(1) };
/// Where its log begins.
pub(crate) const START: (LogIndex, Term) = (LogIndex(1), Term(1));

pub(crate) fn at(seconds: u64) -> Now {
    Now { instant: Instant::ZERO + Duration::from_secs(seconds), wall: Timestamp(1) }
}

/// Replicas 1 to 3 on nodes 1 to 3.
pub(crate) fn members() -> Vec<Member> {
    (1..=3).map(|id| Member { replica: ReplicaId(id), node: NodeId(id) }).collect()
}

/// The control state of a cluster with node 1 and one shard.
pub(crate) fn control() -> ControlState {
    ControlState::genesis(ClusterId(1), NodeId(1), NodeProfile::new("n1", "", "h:1"), 1, 1)
}

/// Node 1 at time 0, in a cluster of its own.
pub(crate) fn context() -> Context {
    let now = at(0);
    let mut peers = Peers::new(NodeId(1), now.instant);
    peers.recount(&control(), now.instant);
    Context {
        slots: control().layout.slots.into(),
        config: NodeConfig::default(),
        me: NodeId(1),
        started: now.instant,
        now,
        awake_since: now.instant,
        thawed_at: None,
        held_up_at: Default::default(),
        control: control(),
        peers,
        is_shutting_down: false,
        paused_until: Instant::ZERO,
        quick_read: Box::new(|_| None),
    }
}

/// Adds nodes to the control state.
pub(crate) fn add_nodes(control: &mut ControlState, ids: std::ops::RangeInclusive<u64>) {
    for id in ids {
        let mut record = control.nodes[&NodeId(1)].clone();
        record.profile.name = format!("n{id}");
        control.nodes.insert(NodeId(id), record);
    }
}
