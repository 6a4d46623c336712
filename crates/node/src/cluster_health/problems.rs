//! Describes each failure with the next step, and summarizes the health in one line.

use super::words::{NAMES_MAX, names, shards_in_words, time_in_words};
use super::{Evidence, JOIN_TIME, NodeEvidence, ShardHealth, TRANSITION_TIME};
use flotilla_protocol::copies::WaitingCopy;
use flotilla_protocol::health::{HealthLevel, SPACE_FOR_COPY};
use flotilla_protocol::message::DegradedReason;
use flotilla_types::failure_detection::DOWN_AFTER;
use flotilla_types::{ByteSize, GroupId, NodeId};
use std::collections::{BTreeMap, BTreeSet};

impl ShardHealth {
    pub(super) fn problems(&self, evidence: &Evidence) -> Vec<String> {
        let mut problems = Vec::new();
        if !self.down.is_empty() {
            let verb = if self.down.len() == 1 { "does" } else { "do" };
            problems.push(format!(
                "{} ({}) {verb} not serve requests without a leader: {}",
                shards_in_words(self.down.len()),
                names(&self.down),
                advice_without_leader(evidence, &self.down)
            ));
        }
        let mut unknown = self.unknown.clone();
        unknown.retain(|group| !self.down.contains(group));
        if !unknown.is_empty() {
            let shards = format!("{} ({})", shards_in_words(unknown.len()), names(&unknown));
            problems.push(unknown_problem(evidence, &shards));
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
        problems.extend(self.replica_problem(evidence));
        problems
    }

    fn replica_problem(&self, evidence: &Evidence) -> Option<String> {
        if self.reduced.is_empty() {
            return None;
        }
        let reduced =
            self.reduced.iter().map(|((there, desired), count)| match (there < desired, count) {
                (true, 1) => format!("1 shard has {there} of {desired} replicas"),
                (true, _) => format!("{count} shards have {there} of {desired} replicas"),
                (false, 1) => "1 shard is replacing a lost replica".to_owned(),
                (false, _) => format!("{count} shards are replacing a lost replica"),
            });
        let reduced: Vec<String> = reduced.collect();
        let usable = evidence
            .nodes
            .values()
            .filter(|node| node.takes_replicas && node.is_available() && !node.has_full_disk());
        let all_run = self.short_of_nodes == 0;
        let next = if all_run && self.short_of_space > 0 {
            "the missing replicas catch up once their copies fit on the disk"
        } else if all_run && !self.full_and_behind.is_empty() {
            let full = Vec::from_iter(self.full_and_behind.iter().map(|node| evidence.name(*node)));
            &format!(
                "free disk space on {}, so that the missing replicas catch up",
                full.join(", ")
            )
        } else if all_run || usable.count() >= evidence.replicas_desired {
            "the missing replicas catch up, or are replaced automatically"
        } else if evidence.nodes.values().any(|node| !node.is_available()) {
            "start the nodes that are down, or another one with --join"
        } else {
            "start another node with --join"
        };
        Some(format!("{}: {next}", reduced.join(", ")))
    }
}

pub(super) fn unknown_problem(evidence: &Evidence, groups: &str) -> String {
    let name = evidence.name(evidence.seen_by);
    format!("{name} does not know the state of {groups}: if this lasts, run `flotilla doctor`")
}

/// The step that gives these groups a leader. The harmless ones come first.
pub(super) fn advice_without_leader(evidence: &Evidence, groups: &[GroupId]) -> &'static str {
    let mut states = groups.iter().filter_map(|group| evidence.groups.get(group));
    let lacks_node = evidence.nodes.values().any(|node| !node.is_available());
    if lacks_node && evidence.has_all_writes {
        "start the node that is down; if it is lost, `flotilla cluster recover` continues without \
         it, and keeps all acknowledged writes"
    } else if lacks_node {
        "start the nodes that are down; if they are lost, see `flotilla cluster recover`"
    } else if !broken_links(evidence).is_empty() {
        "repair the links between the nodes"
    } else if states.any(|state| !state.damaged_on.is_empty()) {
        "all nodes run, but replicas are damaged; `flotilla cluster recover` shows what is left"
    } else {
        "all nodes run; if this lasts, `flotilla cluster recover` shows whether a quorum is lost"
    }
}

/// One problem for each node with damaged replicas.
pub(super) fn damage_problems(evidence: &Evidence, down: &[GroupId]) -> Vec<String> {
    let mut damaged: BTreeMap<&str, Vec<GroupId>> = BTreeMap::new();
    for (group, state) in &evidence.groups {
        for node in &state.damaged_on {
            damaged.entry(evidence.name(*node)).or_default().push(*group);
        }
    }
    let members = |group: &GroupId| evidence.groups[group].membership.as_ref();
    let lacks_leader = |group: &GroupId| down.contains(group) || members(group).is_none();
    let voter_count = |group: &GroupId| members(group).map(|members| members.voters.len());
    let is_damaged_pair = |group: &GroupId| {
        voter_count(group) == Some(2) && evidence.groups[group].damaged_on.len() >= 2
    };
    let problem = |(name, groups): (&str, Vec<GroupId>)| {
        let next = if !evidence.control_has_leader || groups.iter().any(lacks_leader) {
            "they are not replaced without a leader"
        } else if groups.iter().any(|group| voter_count(group) == Some(1)) {
            "if this lasts, no other voter has their data; save the rest with `flotilla export \
             --skip-damaged`, or restore a backup"
        } else if groups.iter().any(is_damaged_pair) {
            "both voters are damaged; continue with one of them by `flotilla cluster recover`, and \
             then save the rest with `flotilla export --skip-damaged`, or restore a backup"
        } else if groups.iter().any(|group| voter_count(group) == Some(2)) {
            "one of two voters is not replaced automatically; `flotilla cluster recover` continues \
             with the intact one, and copies its data"
        } else {
            "they are replaced automatically while a majority of the replicas is intact"
        };
        format!("{name} has damaged replicas ({}): {next}", names(&groups))
    };
    damaged.into_iter().map(problem).collect()
}

/// The copies that do not fit on a disk: for each node, those that lack the most.
pub(super) fn copy_problems(evidence: &Evidence) -> Vec<String> {
    let mut waiting: BTreeMap<&str, Vec<WaitingCopy>> = BTreeMap::new();
    for (node, copy) in evidence.groups.values().flat_map(|state| &state.waiting_copies) {
        waiting.entry(evidence.name(*node)).or_default().push(*copy);
    }
    let mut problems = Vec::new();
    for (name, mut copies) in waiting {
        copies.sort_by_key(|copy| std::cmp::Reverse(copy.missing_bytes));
        for copy in copies.iter().take(NAMES_MAX) {
            let next = if copy.obstacle().is_some() {
                "it deletes its old rows of that shard automatically while all other replicas are \
                 up, intact and current; otherwise free that much space"
            } else {
                "free that much space there, enlarge its disk, or delete keys"
            };
            let missing = ByteSize(copy.missing_bytes);
            problems
                .push(format!("{name} lacks {missing} {SPACE_FOR_COPY} {}: {next}", copy.group));
        }
    }
    problems
}

pub(super) fn founding_problem(group: &GroupId) -> String {
    format!(
        "a split waits for the new shard {group}, which has no keys yet: it starts again by \
         itself; during an upgrade, run `flotilla cluster finish-upgrade`"
    )
}

/// One problem for each node with unsure replicas.
pub(super) fn unsure_problems(evidence: &Evidence, down: &[GroupId]) -> Vec<String> {
    let mut unsure: BTreeMap<&str, (Vec<GroupId>, BTreeSet<&str>)> = BTreeMap::new();
    for (group, state) in &evidence.groups {
        for (node, waits_for) in &state.unsure_on {
            let (groups, awaited) = unsure.entry(evidence.name(*node)).or_default();
            groups.push(*group);
            for other in waits_for {
                awaited.insert(evidence.nodes.get(other).map_or("a removed node", |one| &one.name));
            }
        }
    }
    let mut problems = Vec::new();
    for (name, (groups, awaited)) in unsure {
        let advice = advice_without_leader(evidence, &groups);
        let lacks_leader =
            !evidence.control_has_leader || groups.iter().any(|group| down.contains(group));
        let next = if !awaited.is_empty() {
            let awaited = Vec::from_iter(awaited).join(", ");
            format!("they do not vote without an answer from {awaited}; {advice}")
        } else if lacks_leader {
            format!("they need a leader to catch up; {advice}")
        } else {
            "they catch up automatically".to_owned()
        };
        let groups = names(&groups);
        problems.push(format!("replicas on {name} ({groups}) may have lost writes: {next}"));
    }
    problems
}

/// Nodes that are unreachable or degraded. A lost node can only be removed if all shards continue
/// without it.
pub(super) fn node_problems(evidence: &Evidence, can_remove: bool) -> Vec<String> {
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
            Some(_) if node.has_stranger => problems.push(format!(
                "the address of {name} answers as another cluster, or with another node-key: stop \
                 that process, then run `flotilla doctor`"
            )),
            _ if node.is_joining() => {}
            Some(time) if time < DOWN_AFTER => problems.push(format!("{name} does not answer")),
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
                        "; if it is lost, replace it as `flotilla doctor` says, or run `flotilla \
                         cluster remove {name} --force`"
                    )
                } else {
                    String::new()
                };
                problems.push(format!(
                    "{name} has been down for {}: start it again{removal}",
                    time_in_words(time)
                ));
            }
            None if let Some(reason) = node.degraded => {
                let next = advice_for(reason, evidence);
                problems.push(format!("{name} {}: {next}", reason.in_words()));
            }
            None => {}
        }
        problems.extend(node.sickness.clone());
    }
    problems
}

fn advice_for(reason: DegradedReason, evidence: &Evidence) -> &'static str {
    let is_damaged = matches!(reason, DegradedReason::DamagedStore | DegradedReason::StuckStore);
    if reason == DegradedReason::MergeBacklog {
        "write more slowly, free disk space, or add nodes"
    } else if !is_damaged {
        "other nodes lead its shards if they can"
    } else if evidence.nodes.len() == 1 {
        "restore a backup into a new cluster"
    } else if evidence.nodes.len() == 2 && evidence.has_second_voter {
        "stop it, run `flotilla cluster recover` on the other node, and then let it join with an \
         empty data directory"
    } else {
        "restart it when all shards serve without it, so that it copies its data from the other \
         nodes"
    }
}

/// The groups whose writes could be on two disks, and are not.
fn groups_on_one_disk(evidence: &Evidence) -> Vec<GroupId> {
    if !evidence.has_second_voter || evidence.nodes.len() < 2 {
        return Vec::new();
    }
    let groups = evidence.groups.iter().filter(|(_, state)| state.relies_on_one_disk());
    groups.map(|(group, _)| *group).collect()
}

pub(super) fn one_disk_problem(evidence: &Evidence) -> Option<String> {
    let groups = groups_on_one_disk(evidence);
    if groups.is_empty() {
        return None;
    }
    let next = if evidence.nodes.values().filter(|node| node.takes_replicas).count() >= 2 {
        "this ends automatically when a second node has caught up"
    } else {
        "start another node with --join, or end the drain with `flotilla cluster drain NAME --undo`"
    };
    Some(format!("acknowledged writes of {} may be on one disk only: {next}", names(&groups)))
}

/// Too few nodes are left for the desired replicas. A cluster that still grows has no such problem.
pub(super) fn size_problem(evidence: &Evidence) -> Option<String> {
    let nodes = evidence.nodes.values().filter(|node| node.takes_replicas).count();
    let missing = evidence.replicas_desired.saturating_sub(nodes);
    if !evidence.has_shrunk || missing == 0 {
        return None;
    }
    let replicas = evidence.replicas_desired;
    let more = if missing == 1 { "one more".to_owned() } else { format!("{missing} more") };
    let mut problem = format!(
        "each shard needs {replicas} nodes, and the cluster has {nodes}: start {more} with --join"
    );
    // The advice must not be to give up failover.
    if nodes >= 3 {
        let fitting = if nodes.is_multiple_of(2) { nodes - 1 } else { nodes };
        problem += &format!(", or run `flotilla cluster set-replicas {fitting}`");
    }
    Some(problem)
}

/// Members that run, and do not reach each other.
pub(super) fn broken_links(evidence: &Evidence) -> Vec<[String; 2]> {
    let mut pairs = Vec::new();
    for (a, node) in &evidence.nodes {
        for (b, other) in evidence.nodes.iter().skip_while(|(b, _)| *b <= a) {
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

pub(super) fn link_problem(pairs: &[[String; 2]]) -> Option<String> {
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

pub(super) fn summary(
    evidence: &Evidence,
    shards: &ShardHealth,
    level: HealthLevel,
    can_lose_nodes: usize,
    critical_zones: &[String],
) -> String {
    let nodes = evidence.nodes.len();
    let total = evidence.groups.keys().filter(|group| **group != GroupId::CONTROL).count();
    let down = shards.down.len();
    let mut losses = match can_lose_nodes {
        // The others may have a quorum without this node.
        _ if down > 0 && !evidence.control_has_leader => {
            format!(
                "{} does not reach a quorum, so {down} of {total} shards do not serve here",
                evidence.name(evidence.seen_by)
            )
        }
        _ if down > 0 => format!("{down} of {total} shards do not serve"),
        _ if shards.restoring > 0 => "a restore is incomplete".to_owned(),
        0 if !shards.unknown.is_empty() => "the state of some shards is not known yet".to_owned(),
        0 if nodes == 1 && level != HealthLevel::Ok => "this is the only node".to_owned(),
        0 if !groups_on_one_disk(evidence).is_empty() => {
            "cannot lose a node until all replicas are copied".to_owned()
        }
        0 if level != HealthLevel::Ok => "cannot lose another node".to_owned(),
        0 if evidence.replicas_desired == 1 && nodes >= 3 => {
            "each key has only one copy; failover needs `flotilla cluster set-replicas 3`"
                .to_owned()
        }
        0 if evidence.replicas_desired == 1 => {
            "each key has only one copy; failover needs three nodes and `flotilla cluster \
             set-replicas 3`"
                .to_owned()
        }
        0 if nodes == 1 => "cannot lose it; start two more with --join for failover".to_owned(),
        0 if nodes == 2 && evidence.has_second_voter => {
            "cannot lose a node; start a third one with --join for failover; until then, each \
             write waits for both nodes"
                .to_owned()
        }
        0 if nodes == 2 => {
            "cannot lose a node; start a third one with --join for failover; until then, writes \
             do not wait for their second copy"
                .to_owned()
        }
        0 if evidence.replicas_desired == 2 => {
            "cannot lose a node; failover needs `flotilla cluster set-replicas 3`".to_owned()
        }
        0 if shards.incomplete > 0 => "cannot lose a node until all replicas are copied".to_owned(),
        0 => "cannot lose a node at this moment".to_owned(),
        1 => "can lose any 1 node".to_owned(),
        losses => format!("can lose any {losses} nodes"),
    };
    if can_lose_nodes > 0 && !critical_zones.is_empty() {
        losses += &format!(", but not zone {}", critical_zones.join(" or "));
    }
    let mut joining: Vec<&str> = evidence
        .nodes
        .values()
        .filter(|node| node.is_joining())
        .map(|node| node.name.as_str())
        .collect();
    joining.sort_by(Ord::cmp);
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
