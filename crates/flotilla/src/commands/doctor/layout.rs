//! Whether the cluster should be compact, or spread its leaders.

use super::findings::Finding;
use crate::commands::cluster::set_shards;
use flotilla_protocol::probes::Micros;
use flotilla_protocol::status::{ClusterStatus, NodeStatus};

/// A node whose threads wake this late waits for a processor. The judge has the same floor.
const LATE_WAKE: Micros = Micros(20_000);
/// A follower idles if the leader uses this many times its CPU time.
const IDLE_FACTOR: u32 = 2;

/// A spread cluster has no fault, so the suggestion is not a warning.
pub(super) fn summary(status: &ClusterStatus) -> String {
    let summary = set_shards::summary(status);
    let could_be_compact = status.members().count() <= status.replicas_desired as usize;
    if status.compact || !could_be_compact {
        return summary;
    }
    format!(
        "{summary}; each node has all data, so most loads would be faster after `flotilla cluster \
         set-shards 1`"
    )
}

pub(super) fn overloaded_leader(status: &ClusterStatus) -> Option<Finding> {
    if !status.compact {
        return None;
    }
    let leader = status.members().max_by_key(|node| node.leaders)?;
    let own = leader.probes?.machine;
    let idles = |node: &NodeStatus| {
        node.probes.is_some_and(|probes| {
            probes.machine.wake < LATE_WAKE && probes.machine.cpu.0 < own.cpu.0 / IDLE_FACTOR
        })
    };
    let others = Vec::from_iter(status.members().filter(|node| node.id != leader.id));
    // One other node is too little evidence.
    if own.wake < LATE_WAKE || others.len() < 2 || !others.into_iter().all(idles) {
        return None;
    }
    let text = format!(
        "{} leads all shards and is short of CPU time, while the other nodes idle: its threads \
         wake {} late",
        leader.name, own.wake
    );
    let fix = "give the nodes more CPU time, or spread the leaders with `flotilla cluster \
               set-shards 6`";
    Some(Finding { check: "layout", text, fix: Some(fix.to_owned()) })
}
