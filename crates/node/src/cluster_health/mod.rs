//! The health of the cluster: how many nodes it can lose at this moment, what is wrong, and the
//! next step.
//!
//! [`assess`] is a pure function of the [`Evidence`]. The HTTP API, the command line, the dashboard
//! and the metrics all show its result.
//!
//! What is not known counts as failed, so [`Health::can_lose_nodes`] is never too large. Elections
//! and configuration changes take less than [`TRANSITION_TIME`] and are not reported as problems.

mod evidence;
mod tolerance;

#[cfg(test)]
mod tests;

pub use evidence::{Evidence, GroupEvidence, NodeEvidence};

use crate::protocol::message::DegradedReason;
use flotilla_types::{GroupId, Membership, NodeId, ReplicaId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;
use tolerance::tolerated_losses;

/// Shards without a leader, replicas that lag and links that are broken for less than this are no
/// problem yet.
pub(crate) const TRANSITION_TIME: Duration = Duration::from_secs(2);
/// A node that is unreachable for longer is down, not suspect.
pub(crate) const SUSPECT_TIME: Duration = Duration::from_secs(3);
/// A member without replicas is expected to connect within this time.
pub(crate) const JOIN_TIME: Duration = Duration::from_secs(10);
/// A problem names at most this many shards or pairs of nodes.
const NAMES_MAX: usize = 5;

/// Whether an operator has to act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthLevel {
    /// All shards serve, and nothing has failed.
    Ok,
    /// All shards serve, but something has failed.
    Degraded,
    /// Some shards do not serve.
    Down,
}

/// The health of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Whether an operator has to act.
    pub level: HealthLevel,
    /// Every shard keeps serving after the loss of any this many nodes.
    pub can_lose_nodes: usize,
    /// One line with the size of the cluster and the two facts above.
    pub summary: String,
    /// What has failed, each with the next step.
    pub problems: Vec<String>,
    /// Pairs of members that run but do not reach each other, by name.
    pub unreachable: Vec<[String; 2]>,
    /// Shards that do not have all their replicas yet, for whatever reason.
    pub shards_incomplete: usize,
}

impl fmt::Display for HealthLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HealthLevel::Ok => "ok",
            HealthLevel::Degraded => "degraded",
            HealthLevel::Down => "down",
        })
    }
}

/// One line for the level and the summary, and one per problem.
impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.level, self.summary)?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n- {problem}"))
    }
}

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

    fn problems(&self, evidence: &Evidence) -> Vec<String> {
        let mut problems = Vec::new();
        if !self.down.is_empty() {
            let verb = if self.down.len() == 1 { "does" } else { "do" };
            problems.push(format!(
                "{} ({}) {verb} not serve requests without a leader: start the nodes that are \
                 down; if they are lost, see `flotilla cluster recover`",
                shards_in_words(self.down.len()),
                names(&self.down)
            ));
        }
        if !self.full.is_empty() {
            problems.push(format!(
                "{} ({}) may refuse puts because disks are full: delete keys or add space; reads \
                 and deletes work while any space is left",
                shards_in_words(self.full.len()),
                names(&self.full)
            ));
        }
        if self.restoring > 0 {
            problems.push(
                "clients get 503 until the restore is complete: wait, or run `flotilla restore` \
                 again if it was interrupted"
                    .to_owned(),
            );
        }
        if !self.undecided.is_empty() {
            problems.push(format!(
                "the replicas of {} differ and no majority agrees, so writes are refused: restore \
                 a backup, or the replica that you trust",
                names(&self.undecided)
            ));
        }
        let reduced =
            self.reduced.iter().map(|((there, desired), count)| match (there < desired, count) {
                (true, 1) => format!("1 shard has {there} of {desired} replicas"),
                (true, _) => format!("{count} shards have {there} of {desired} replicas"),
                (false, 1) => "1 shard is replacing a lost replica".to_owned(),
                (false, _) => format!("{count} shards are replacing a lost replica"),
            });
        let reduced: Vec<String> = reduced.collect();
        if !reduced.is_empty() {
            let nodes = evidence
                .nodes
                .values()
                .filter(|node| node.takes_replicas && node.is_available() && !node.has_full_disk())
                .count();
            let next = match nodes >= evidence.replicas_desired {
                true => "the missing replicas catch up, or are replaced automatically",
                false if evidence.nodes.values().any(|node| !node.is_available()) => {
                    "start the nodes that are down, or another one with --join"
                }
                false => "start another node with --join",
            };
            problems.push(format!("{}: {next}", reduced.join(", ")));
        }
        problems
    }
}

/// Nodes that are unreachable or degraded. A lost node can only be removed if all shards continue
/// without it.
fn node_problems(evidence: &Evidence, can_remove: bool) -> Vec<String> {
    let mut problems = Vec::new();
    let mut nodes: Vec<(&NodeId, &NodeEvidence)> = evidence.nodes.iter().collect();
    nodes.sort_by_key(|(_, node)| &node.name);
    for (id, node) in nodes {
        let name = &node.name;
        if node.runs_twice {
            problems.push(format!(
                "{name} runs twice, on copies of one data directory: stop the process whose log \
                 says that it is refused"
            ));
        }
        match node.unreachable_for {
            _ if node.is_joining() => {}
            Some(time) if time < SUSPECT_TIME => problems.push(format!("{name} does not answer")),
            // Perhaps this node is the one that is cut off.
            Some(time) if !evidence.control_has_leader => problems.push(format!(
                "{} has not reached {name} for {}: start {name}, or repair the network",
                evidence.name(evidence.seen_by),
                time_in_words(time)
            )),
            // Then its link is the problem.
            Some(_) if evidence.is_reached_by_others(*id) => {}
            Some(time) => {
                let removal = if can_remove {
                    format!(
                        ", or remove it with `flotilla cluster remove {name} --force` if it is \
                         lost"
                    )
                } else {
                    String::new()
                };
                problems.push(format!(
                    "{name} has been down for {}: start it again{removal}",
                    time_in_words(time)
                ));
            }
            None if let Some(
                damage @ (DegradedReason::DamagedStore | DegradedReason::StuckStore),
            ) = node.degraded =>
            {
                let next = match evidence.nodes.len() {
                    1 => "restore a backup into a new cluster",
                    _ => {
                        "restart it when all shards serve without it, so that it copies its data \
                         from the other nodes"
                    }
                };
                problems.push(format!("{name} {}: {next}", damage.in_words()));
            }
            None => problems.extend(node.degraded.map(|degraded| {
                format!("{name} {}: other nodes lead its shards if they can", degraded.in_words())
            })),
        }
    }
    problems
}

/// Too few nodes are left for the desired replicas. A cluster that still grows has no such problem.
fn size_problem(evidence: &Evidence) -> Option<String> {
    let nodes = evidence.nodes.values().filter(|node| node.takes_replicas).count();
    let missing = evidence.replicas_desired.saturating_sub(nodes);
    (evidence.has_shrunk && missing > 0).then(|| {
        let (replicas, more) = (
            evidence.replicas_desired,
            if missing == 1 { "one more".to_owned() } else { format!("{missing} more") },
        );
        format!(
            "each shard needs {replicas} nodes, and the cluster has {nodes}: start {more} with \
             --join"
        )
    })
}

/// Members that run, and do not reach each other.
fn broken_links(evidence: &Evidence) -> Vec<[String; 2]> {
    let mut pairs = Vec::new();
    for (a, node) in &evidence.nodes {
        for (b, other) in evidence.nodes.range(*a..).skip(1) {
            let runs = |id: NodeId, node: &NodeEvidence| {
                node.unreachable_for.is_none() || evidence.is_reached_by_others(id)
            };
            let grace =
                if node.has_replicas && other.has_replicas { TRANSITION_TIME } else { JOIN_TIME };
            let is_broken = [node.links.get(b), other.links.get(a)]
                .into_iter()
                .flatten()
                .flatten()
                .any(|time| *time >= grace);
            if is_broken && runs(*a, node) && runs(*b, other) {
                pairs.push([node.name.clone(), other.name.clone()]);
            }
        }
    }
    pairs
}

fn link_problem(pairs: &[[String; 2]]) -> Option<String> {
    let shown: Vec<String> =
        pairs.iter().take(NAMES_MAX).map(|[a, b]| format!("{a} and {b}")).collect();
    let more = if pairs.len() > NAMES_MAX {
        format!(", and {} more pairs", pairs.len() - NAMES_MAX)
    } else {
        String::new()
    };
    (!pairs.is_empty()).then(|| {
        format!(
            "{}{more} cannot reach each other: check the firewall, and that --advertise-peer of \
             both is an address that all nodes reach",
            shown.join(", ")
        )
    })
}

fn summary(
    evidence: &Evidence,
    shards: &Shards,
    level: HealthLevel,
    can_lose_nodes: usize,
) -> String {
    let nodes = evidence.nodes.len();
    let total = evidence.groups.keys().filter(|group| **group != GroupId::CONTROL).count();
    let down = shards.down.len();
    let losses = match can_lose_nodes {
        // The others may have a quorum without this node.
        _ if down > 0 && !evidence.control_has_leader => {
            format!(
                "{} does not reach a quorum, so {down} of {total} shards do not serve here",
                evidence.name(evidence.seen_by)
            )
        }
        _ if down > 0 => format!("{down} of {total} shards do not serve"),
        _ if shards.restoring > 0 => "a restore is incomplete".to_owned(),
        0 if shards.unknown > 0 => "the state of some shards is not known yet".to_owned(),
        0 if nodes == 1 && level != HealthLevel::Ok => "this is the only node".to_owned(),
        0 if level != HealthLevel::Ok => "cannot lose another node".to_owned(),
        0 if nodes == 1 => "cannot lose it; start two more with --join for failover".to_owned(),
        0 if nodes == 2 => {
            "cannot lose a node; start a third one with --join for failover".to_owned()
        }
        0 if shards.incomplete > 0 => "cannot lose a node until all replicas are copied".to_owned(),
        0 => "cannot lose a node at this moment".to_owned(),
        1 => "can lose any 1 node".to_owned(),
        losses => format!("can lose any {losses} nodes"),
    };
    let mut joining: Vec<&str> = evidence
        .nodes
        .values()
        .filter(|node| node.is_joining())
        .map(|node| node.name.as_str())
        .collect();
    joining.sort_unstable();
    let joining = match joining.len() {
        0 => String::new(),
        1 => format!("; {} is joining", joining[0]),
        _ => format!("; {} are joining", joining.join(", ")),
    };
    format!(
        "{nodes} node{}, {}: {losses}{joining}",
        if nodes == 1 { "" } else { "s" },
        shards_in_words(total)
    )
}

/// Such as `s1, s2, ...`.
pub(crate) fn names(groups: &[GroupId]) -> String {
    let shown: Vec<String> = groups.iter().take(NAMES_MAX).map(GroupId::to_string).collect();
    shown.join(", ") + if groups.len() > NAMES_MAX { ", ..." } else { "" }
}

pub(crate) fn shards_in_words(count: usize) -> String {
    if count == 1 { "1 shard".to_owned() } else { format!("{count} shards") }
}

pub(crate) fn time_in_words(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
