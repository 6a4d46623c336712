//! Decides whether a node has to delay its stop.

use flotilla_protocol::status::{ClusterStatus, NodeStatus};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// With fewer nodes or replicas, no stop is ever safe, so waiting does not help.
const REDUNDANCY_MIN: usize = 3;
/// A node may still look healthy for this long after its hook has ended.
const STOP_TIME_MAX: Duration = Duration::from_secs(15);

/// The peers whose hooks have answered, with the time of their last answers. A hook ends before
/// its node stops, and no other node may take that moment for its own turn.
#[derive(Default)]
pub(super) struct TerminatingPeers(BTreeMap<String, Instant>);

impl TerminatingPeers {
    pub(super) fn insert(&mut self, name: &str, now: Instant) {
        self.0.insert(name.to_owned(), now);
    }

    pub(super) fn forget_stopped(&mut self, status: &ClusterStatus, now: Instant) {
        self.0.retain(|name, at| {
            now < *at + STOP_TIME_MAX && status.node(name).is_some_and(|node| node.state == "up")
        });
    }

    pub(super) fn names(&self) -> Vec<&str> {
        self.0.keys().map(String::as_str).collect()
    }
}

/// `terminating` has the running peers that Kubernetes is also about to stop.
pub(super) fn is_needed(status: &ClusterStatus, name: &str, terminating: &[&str]) -> bool {
    let redundancy = status.members().count().min(status.replicas_desired as usize);
    if redundancy < REDUNDANCY_MIN || !votes_in_running_majority(status, name) {
        return false;
    }
    let is_shutdown = running_peers(status, name).all(|node| terminating.contains(&&*node.name));
    // Disks tend to fill together, and a volume may grow only with a restart.
    let is_full = |node: &NodeStatus| node.degraded.as_deref() == Some("disk-full");
    let are_most_full =
        2 * status.members().filter(|node| is_full(node)).count() > status.members().count();
    if is_shutdown
        || (are_most_full && status.node(name).is_some_and(is_full))
        || is_only_faulty_node(status, name)
    {
        return false;
    }
    // Nodes that wait together stop in the order of their names.
    let ahead = terminating.iter().filter(|other| **other < name).count();
    status.health.can_lose_nodes <= ahead
}

pub(super) fn running_peers<'a>(
    status: &'a ClusterStatus,
    name: &str,
) -> impl Iterator<Item = &'a NodeStatus> {
    status.members().filter(move |node| node.name != name && is_running(node))
}

/// A suspect node counts, so that a short pause does not look like a lost majority.
fn is_running(node: &NodeStatus) -> bool {
    node.state != "down"
}

fn votes_in_running_majority(status: &ClusterStatus, name: &str) -> bool {
    let runs = |voter: &str| status.members().any(|node| node.name == voter && is_running(node));
    let mut groups = vec![Vec::from_iter(status.control.voters.iter().map(String::as_str))];
    for shard in &status.shards {
        let voters = shard.replicas.iter().filter(|replica| replica.role == "voter");
        groups.push(voters.map(|replica| replica.node.as_str()).collect());
    }
    groups.iter().any(|voters| {
        let running = voters.iter().filter(|voter| runs(voter)).count();
        voters.contains(&name) && running > voters.len() / 2
    })
}

/// Such a node is the reason why the cluster can lose no other, and a restart may be its repair.
fn is_only_faulty_node(status: &ClusterStatus, name: &str) -> bool {
    let Some(own) = status.node(name) else { return false };
    let is_fit = |node: &NodeStatus| {
        node.state == "up" && node.degraded.is_none() && !is_damaged(status, node)
    };
    let has_failed = match own.degraded.as_deref() {
        Some("disk-full" | "damaged-store" | "stuck-store") => true,
        // The cause can be a peer that is still catching up.
        Some("slow-disk") => status.health.shards_incomplete == 0,
        _ => is_damaged(status, own) || !is_running(own),
    };
    has_failed && status.members().filter(|node| node.name != name).all(is_fit)
}

fn is_damaged(status: &ClusterStatus, node: &NodeStatus) -> bool {
    let mut replicas = status.shards.iter().flat_map(|shard| &shard.replicas);
    replicas.any(|replica| replica.damaged && replica.node == node.name)
}
