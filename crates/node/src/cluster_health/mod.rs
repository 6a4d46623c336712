//! The health of the cluster: how many nodes it can lose at this moment, what is wrong, and the
//! next step.
//!
//! [`assess`] is a pure function of the [`Evidence`]. The HTTP API, the command line, the dashboard
//! and the metrics all show its result.
//!
//! What is not known counts as failed, so [`Health::can_lose_nodes`] is never too large. Elections
//! and configuration changes take less than [`TRANSITION_TIME`] and are not reported as problems.

mod evidence;
mod problems;
mod tolerance;
mod words;

#[cfg(test)]
mod tests;

pub use crate::protocol::health::{Health, HealthLevel};
pub use evidence::{Evidence, GroupEvidence, NodeEvidence};
pub(crate) use words::{names, time_in_words};

use crate::protocol::message::DegradedReason;
use flotilla_types::{GroupId, Membership, NodeId, ReplicaId};
use problems::{broken_links, link_problem, node_problems, size_problem, summary};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tolerance::tolerated_losses;

/// Shards without a leader, replicas that lag and links that are broken for less than this are no
/// problem yet.
pub(crate) const TRANSITION_TIME: Duration = Duration::from_secs(2);
/// A node that is unreachable for longer is down, not suspect.
pub(crate) const SUSPECT_TIME: Duration = Duration::from_secs(3);
/// A member without replicas is expected to connect within this time.
pub(crate) const JOIN_TIME: Duration = Duration::from_secs(10);
/// Counts of shards.
#[derive(Default)]
struct Shards {
    /// Shards that do not serve.
    down: Vec<GroupId>,
    /// Shards whose replicas differ.
    undecided: Vec<GroupId>,
    /// Shards that serve, but have no quorum without nodes whose disks are full.
    full: Vec<GroupId>,
    restoring: usize,
    /// Shards that serve but lost replicas, by how many are left and desired.
    reduced: BTreeMap<(usize, usize), usize>,
    incomplete: usize,
    /// No report says how they are.
    unknown: usize,
}

/// Judges the cluster.
pub fn assess(evidence: &Evidence) -> Health {
    let mut can_lose_nodes = evidence.nodes.len();
    let mut shards = Shards::default();
    let mut control_is_down = !evidence.control_has_leader;
    let unreliable: BTreeSet<&NodeId> = evidence
        .nodes
        .iter()
        .filter(|(_, node)| node.degraded == Some(DegradedReason::SlowDisk) || node.has_full_disk())
        .map(|(id, _)| id)
        .collect();
    for (group, state) in &evidence.groups {
        let tolerated = |counts: &dyn Fn(ReplicaId, NodeId) -> bool| {
            let is_there = |replica: ReplicaId, node: NodeId| {
                evidence.is_available(node) && counts(replica, node)
            };
            tolerated_losses(state.membership.as_ref()?, can_lose_nodes, is_there, |a, b| {
                evidence.is_connected(a, b)
            })
        };
        let losses = tolerated(&|replica, _| !state.lagging.contains(&replica));
        // A new leader reports all others as lagging until it hears them.
        let is_transition =
            || state.lagging_for < TRANSITION_TIME && tolerated(&|_, _| true).is_some();
        let has_leader = state.leaderless_for.is_none_or(|time| time < TRANSITION_TIME);
        // Without a report, the membership is unknown.
        let serves =
            has_leader && (state.membership.is_none() || losses.is_some() || is_transition());
        let has_space = |node| !evidence.nodes.get(&node).is_some_and(NodeEvidence::has_full_disk);
        let is_full = !unreliable.is_empty()
            && losses.is_some()
            && tolerated(&|_, node| has_space(node)).is_none();
        // A slow disk may be one that hangs, and a full one may have no space for the log.
        let losses = if unreliable.is_empty() {
            losses
        } else {
            tolerated(&|replica, node| {
                !state.lagging.contains(&replica) && !unreliable.contains(&node)
            })
        };
        can_lose_nodes = losses.filter(|_| serves && !state.is_undecided).unwrap_or(0);
        if *group == GroupId::CONTROL {
            control_is_down |= !serves;
            continue;
        }
        if !serves {
            shards.down.push(*group);
        } else if state.is_undecided {
            shards.undecided.push(*group);
        } else if is_full {
            shards.full.push(*group);
        }
        shards.restoring += usize::from(state.is_restoring);
        match &state.membership {
            Some(membership) => {
                if let Some(left) =
                    shards.count_replicas(evidence, state, membership).filter(|_| serves)
                {
                    *shards.reduced.entry(left).or_default() += 1;
                }
            }
            None => shards.unknown += 1,
        }
    }
    let unreachable = broken_links(evidence);
    let mut problems = node_problems(evidence, shards.down.is_empty());
    problems.extend(link_problem(&unreachable));
    problems.extend(shards.problems(evidence));
    problems.extend(size_problem(evidence));
    if control_is_down {
        let name = evidence.name(evidence.seen_by);
        problems.push(format!(
            "the control group has no leader that {name} reaches: nodes cannot join and replicas \
             do not move; start the nodes that are down"
        ));
    }
    let level = match (
        shards.down.len() + shards.undecided.len() + shards.restoring,
        problems.is_empty(),
    ) {
        (0, true) => HealthLevel::Ok,
        (0, false) => HealthLevel::Degraded,
        _ => HealthLevel::Down,
    };
    let summary = summary(evidence, &shards, level, can_lose_nodes);
    Health {
        level,
        can_lose_nodes,
        summary,
        problems,
        unreachable,
        shards_incomplete: shards.incomplete + shards.unknown,
    }
}

impl Shards {
    /// How many replicas of how many are left, if the shard lost some.
    fn count_replicas(
        &mut self,
        evidence: &Evidence,
        state: &GroupEvidence,
        membership: &Membership,
    ) -> Option<(usize, usize)> {
        let nodes = evidence.nodes.values().filter(|node| node.takes_replicas).count();
        let desired = evidence.replicas_desired.min(nodes).max(1);
        // An even number of voters survives no more failures than one less: the last replica is a
        // learner.
        let voters_desired = if desired.is_multiple_of(2) { desired - 1 } else { desired };
        let is_settled = |replica: ReplicaId| {
            !state.lagging.contains(&replica) || state.lagging_for < TRANSITION_TIME
        };
        let is_there =
            |replica: ReplicaId, node: NodeId| evidence.is_available(node) && is_settled(replica);
        let there = membership
            .members()
            .into_iter()
            .filter(|(replica, node)| is_there(*replica, *node))
            .count();
        let mut voters = membership.voters.iter().chain(&membership.outgoing);
        // While a cluster grows, all voters are there and odd in number.
        let has_lost_voter = voters.any(|(replica, node)| !is_there(*replica, *node));
        let is_even = !membership.is_joint() && membership.voters.len().is_multiple_of(2);
        if has_lost_voter
            || membership.is_joint()
            || there < desired
            || membership.voters.len() < voters_desired
        {
            self.incomplete += 1;
        }
        let desired = desired.max(membership.voters.len().min(evidence.replicas_desired));
        (has_lost_voter || is_even).then_some((there.min(desired), desired))
    }
}
