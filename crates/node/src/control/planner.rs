//! Chooses the commands that the control leader proposes, about once per second.
//!
//! The planner is a pure function of the control state and the latest reports. A new leader
//! continues where the old one stopped.
//!
//! 1. Confirm the removal of replicas that are no longer in the Raft configuration of their group.
//! 2. Change the desired members of groups that differ from `placement::assign`, a few at a time. A
//!    group is in motion until its leader reports the desired members. Then it can change again.
//! 3. If no group is in motion, spread the leaders evenly.
//! 4. Remove leaving nodes without replicas.
//!
//! **The number of voters is always odd.** An even voter raises the quorum but not the number of
//! failures that a group survives. So with two nodes, the second one has a learner. The control
//! group has 1, 3 or 5 voters, whatever the desired number of replicas of a shard: it must survive
//! more failures than any shard, and has few writes.
//!
//! **Nodes that are down** get no new replicas, and groups with such a node do not move for
//! balance. After [`PlanLimits::replace_after`], other nodes replace their replicas. A move to a
//! node that is down, or from a damaged leader, waits. It does not count towards the limits, so
//! that it does not block others.
//!
//! **Full nodes** get no new replicas either. Repairs and moves in progress use another node, if
//! there is one.

use super::command::ControlCommand;
use super::group::GroupRecord;
use super::layout::Rule;
use super::reconcile::is_settled;
use super::resharding::Resharding;
use super::state::{ControlState, NodeState, Rebalancing, Removal};
use crate::placement::{Electorate, NodeWeight, assign, assign_leaders, exchange_for_load};
use crate::protocol::report::GroupReport;
use flotilla_types::{GroupId, Member, Membership, NodeId, ReplicaId, ReplicaKey};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The latest reports. They are not replicated.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// Missing nodes count as down.
    pub nodes: BTreeMap<NodeId, NodeHealth>,
    /// The latest report of each group's leader. The caller drops old reports, so that a group
    /// without a leader does not block others.
    pub groups: BTreeMap<GroupId, GroupReport>,
    pub damaged: BTreeSet<ReplicaKey>,
    /// Free disk space, if the node knows it.
    pub free_bytes: BTreeMap<NodeId, u64>,
    /// Nodes that refuse the snapshots of new shard replicas.
    pub full: BTreeSet<NodeId>,
    /// All nodes that are up have a control state of at least this epoch.
    pub epoch_min: u64,
}

impl Observed {
    pub(crate) fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node) == Some(&NodeHealth::Up)
    }

    fn can_join(&self, group: GroupId, node: NodeId) -> bool {
        self.is_up(node) && (group == GroupId::CONTROL || !self.full.contains(&node))
    }

    /// The report of a leader that is up.
    pub(crate) fn live_report(&self, group: GroupId) -> Option<&GroupReport> {
        self.groups.get(&group).filter(|report| self.is_up(report.leader))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeHealth {
    Up,
    Down { for_time: Duration },
}

/// Leaders are not moved for their load if all shards together have fewer reads per second.
pub(super) const LOAD_MIN: u64 = 1_000;

/// Limits of one plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanLimits {
    /// Groups in motion.
    pub motions_max: usize,
    /// Groups in motion that add or remove a replica on the same node.
    pub motions_per_node_max: usize,
    pub commands_max: usize,
    /// Replicas on a node that is down for this long are replaced; `None`: never.
    pub replace_after: Option<Duration>,
    /// Whether shards split for new nodes. That comes before moves for balance, and saves most of
    /// them.
    pub splits_first: bool,
}

impl Default for PlanLimits {
    fn default() -> PlanLimits {
        PlanLimits {
            motions_max: 16,
            motions_per_node_max: 4,
            commands_max: 64,
            replace_after: Some(Duration::from_secs(300)),
            splits_first: false,
        }
    }
}

/// The commands to propose now.
pub fn plan(state: &ControlState, observed: &Observed, limits: &PlanLimits) -> Vec<ControlCommand> {
    let planner = Planner::new(state, observed, limits);
    let mut commands = planner.confirm_left();
    let confirmed: BTreeSet<GroupId> = commands.iter().filter_map(group_of).collect();
    let placed = planner.place(&confirmed);
    let is_balanced = placed.is_empty() && planner.moving == 0;
    commands.extend(placed);
    commands.extend(planner.remove_emptied());
    if is_balanced {
        commands.extend(planner.lead(&confirmed));
    }
    commands.truncate(limits.commands_max);
    commands
}

/// A planned change of the nodes that have a group's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub group: GroupId,
    /// The nodes that get a replica.
    pub gains: Vec<NodeId>,
    /// The nodes that lose theirs.
    pub loses: Vec<NodeId>,
    /// Whether the group would survive fewer failures than now. Such a change needs the operator's
    /// consent.
    pub weakens: bool,
}

/// All changes until the cluster is balanced, if nothing else happens, in the order of the groups.
pub fn preview(state: &ControlState, observed: &Observed, limits: &PlanLimits) -> Vec<Change> {
    let planner = Planner::new(state, observed, limits);
    let change = |(group, nodes): (GroupId, Vec<NodeId>)| {
        let record = &state.groups[&group];
        let (voters, _) = choose_roles(record, &nodes);
        let gains: Vec<NodeId> =
            nodes.iter().copied().filter(|node| record.desired_on(*node).is_none()).collect();
        let loses: Vec<NodeId> =
            record.desired().map(|m| m.node).filter(|node| !nodes.contains(node)).collect();
        let weakens = planner.weakens(record, voters.len());
        (!gains.is_empty() || !loses.is_empty()).then_some(Change { group, gains, loses, weakens })
    };
    planner.desired().into_iter().filter_map(change).collect()
}

fn group_of(command: &ControlCommand) -> Option<GroupId> {
    match command {
        ControlCommand::SetGroup { group, .. } | ControlCommand::ConfirmLeft { group, .. } => {
            Some(*group)
        }
        _ => None,
    }
}

struct Planner<'a> {
    state: &'a ControlState,
    observed: &'a Observed,
    limits: &'a PlanLimits,
    /// Groups whose leader reports the desired members.
    settled: BTreeSet<GroupId>,
    /// The number of groups in motion that can continue.
    moving: usize,
    /// The same for each node that such a group adds or removes.
    moving_on: BTreeMap<NodeId, usize>,
}

impl<'a> Planner<'a> {
    fn new(state: &'a ControlState, observed: &'a Observed, limits: &'a PlanLimits) -> Planner<'a> {
        let mut planner = Planner {
            state,
            observed,
            limits,
            settled: BTreeSet::new(),
            moving: 0,
            moving_on: BTreeMap::new(),
        };
        for (group, record) in &state.groups {
            let Some(report) = observed.groups.get(group) else { continue };
            if record.going().next().is_none() && is_settled(record, &report.membership) {
                planner.settled.insert(*group);
            } else if observed.is_up(report.leader)
                && !planner.is_damaged(*group, report)
                && joining(record, &report.membership).all(|n| observed.can_join(*group, n))
            {
                let affected: BTreeSet<NodeId> = joining(record, &report.membership)
                    .chain(record.going().map(|m| m.node))
                    .collect();
                planner.count(affected);
            }
        }
        planner
    }

    fn count(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        self.moving += 1;
        for node in nodes {
            *self.moving_on.entry(node).or_default() += 1;
        }
    }

    /// Whether the leader's replica is damaged, so that it cannot send a snapshot.
    fn is_damaged(&self, group: GroupId, report: &GroupReport) -> bool {
        let leader = report.membership.replica_on(report.leader);
        leader.is_some_and(|replica| self.observed.damaged.contains(&ReplicaKey { group, replica }))
    }

    /// Whether the node should have replicas.
    fn is_active(&self, node: NodeId) -> bool {
        self.state.nodes.get(&node).is_some_and(|r| r.state == NodeState::Active)
            && !self.is_abandoned(node)
    }

    /// Whether the node is down for so long that its replicas are replaced.
    fn is_abandoned(&self, node: NodeId) -> bool {
        let Some(limit) = self.limits.replace_after else { return false };
        matches!(self.observed.nodes.get(&node), Some(NodeHealth::Down { for_time }) if *for_time >= limit)
    }

    fn remove_emptied(&self) -> Vec<ControlCommand> {
        let emptied = |node: &NodeId| self.state.replicas_on(*node).next().is_none();
        let leaving = self
            .state
            .nodes
            .iter()
            .filter(|(_, record)| record.state.is_leaving())
            .map(|(node, _)| *node);
        leaving
            .filter(emptied)
            .map(|node| ControlCommand::RemoveNode { node, removal: Removal::Drained })
            .collect()
    }

    /// Uses only reports of leaders that know the current record and have no change in progress.
    /// Other leaders might still add the replica.
    fn confirm_left(&self) -> Vec<ControlCommand> {
        let mut commands = Vec::new();
        for (group, record) in self
            .state
            .groups
            .iter()
            .filter(|(_, r)| r.going().next().is_some() || r.recovery.is_some())
        {
            let Some(report) = self.observed.groups.get(group) else { continue };
            if report.record_epoch != record.epoch
                || report.change_pending
                || report.membership.is_joint()
            {
                continue;
            }
            let replicas: Vec<ReplicaId> = record
                .going()
                .map(|m| m.replica)
                .filter(|r| !report.membership.contains(*r))
                .collect();
            let is_restarted =
                record.recovery.is_some_and(|recovery| report.membership.contains(recovery.voter));
            if !replicas.is_empty() || is_restarted {
                commands.push(ControlCommand::ConfirmLeft {
                    group: *group,
                    expected_epoch: record.epoch,
                    replicas,
                });
            }
        }
        commands
    }

    fn place(&self, untouched: &BTreeSet<GroupId>) -> Vec<ControlCommand> {
        if self.moving >= self.limits.motions_max {
            return Vec::new();
        }
        let mut urgent = Vec::new();
        let mut for_balance = Vec::new();
        for (group, nodes) in self.desired() {
            let record = &self.state.groups[&group];
            let (voters, learners) = choose_roles(record, &nodes);
            let awaits_space = self.full_joiners(group).iter().any(|node| !nodes.contains(node));
            let may_change =
                || self.settled.contains(&group) || self.is_stuck(record) || awaits_space;
            if same_nodes(record, &voters, &learners) || untouched.contains(&group) || !may_change()
            {
                continue;
            }
            if self.is_urgent(record, nodes.len()) || awaits_space {
                urgent.push((group, voters, learners))
            } else {
                for_balance.push((group, voters, learners))
            }
        }
        // Groups with the fewest voters survive the fewest failures.
        urgent.sort_by_key(|(group, _, _)| (self.state.groups[group].voters.len(), *group));
        if self.state.rebalancing == Rebalancing::Paused
            || (!for_balance.is_empty() && self.awaits_splits())
        {
            for_balance.clear();
        }
        for_balance.retain(|(group, ..)| {
            group.shard().is_none_or(|shard| self.state.layout.migration_of(shard).is_none())
        });
        let mut budget =
            Planner { settled: BTreeSet::new(), moving_on: self.moving_on.clone(), ..*self };
        let mut commands = Vec::new();
        for (group, voters, learners) in urgent.into_iter().chain(for_balance) {
            if budget.moving >= self.limits.motions_max
                || commands.len() >= self.limits.commands_max
            {
                break;
            }
            let record = &self.state.groups[&group];
            let affected = affected(record, &voters, &learners);
            let full = |n: &NodeId| {
                budget
                    .moving_on
                    .get(n)
                    .is_some_and(|count| *count >= self.limits.motions_per_node_max)
            };
            if self.may_start(group, record, &voters, &learners) && !affected.iter().any(full) {
                budget.count(affected);
                let preferred_leader =
                    record.preferred_leader.filter(|leader| voters.contains(leader));
                commands.push(ControlCommand::SetGroup {
                    group,
                    expected_epoch: record.epoch,
                    voters,
                    learners,
                    preferred_leader,
                });
            }
        }
        commands
    }

    fn awaits_splits(&self) -> bool {
        let view = Resharding::new(self.state, self.observed);
        let can_split = |(shard, slots)| {
            self.state.layout.migration_of(shard).is_some()
                || view.plan_split(shard, slots, Rule::Nodes).is_ok()
        };
        let is_splitting =
            self.state.layout.migrations.iter().any(|record| record.rule == Rule::Nodes);
        self.limits.splits_first && (is_splitting || view.wide_shards().into_iter().any(can_split))
    }

    /// The nodes that should have the replicas of each group.
    fn desired(&self) -> BTreeMap<GroupId, Vec<NodeId>> {
        let has_replicas = |node: NodeId| {
            self.state.groups.values().any(|record| record.desired_on(node).is_some())
        };
        // A node that went down before it got replicas does not count, so that the others are
        // balanced.
        let takes_part = |node: NodeId| {
            self.is_active(node) && (self.observed.is_up(node) || has_replicas(node))
        };
        let members = self.state.members().filter(|(node, _)| takes_part(*node));
        let nodes: BTreeMap<NodeId, NodeWeight> = members
            .map(|(node, r)| {
                (node, NodeWeight { zone: r.profile.zone.clone(), weight: r.profile.weight })
            })
            .collect();
        let usable = nodes.values().filter(|n| n.weight > 0).count();
        let present = |group: &GroupId| {
            (*group, self.state.groups[group].desired().map(|m| m.node).collect::<Vec<_>>())
        };
        // Shards without slots must not take the place of others.
        let in_use = self.state.layout.groups_in_use();
        let (shards, unused): (Vec<_>, Vec<_>) = self
            .state
            .groups
            .keys()
            .filter(|g| **g != GroupId::CONTROL)
            .map(present)
            .partition(|(group, _)| in_use.contains(group));
        let mut desired = assign(&nodes, shards, self.state.replicas_desired as usize);
        if !unused.is_empty() {
            desired.extend(assign(&nodes, unused, self.state.replicas_desired as usize));
        }
        if !self.observed.full.is_empty() {
            self.avoid_full_nodes(&nodes, &mut desired);
        }
        let replicas = match usable {
            0..=2 => usable,
            3..=4 => 3,
            _ => 5,
        };
        desired.extend(assign(&nodes, [present(&GroupId::CONTROL)], replicas));
        desired.retain(|_, nodes| !nodes.is_empty());
        desired
    }

    /// Chooses other nodes for new replicas that a repair or a move in progress would wait for.
    fn avoid_full_nodes(
        &self,
        nodes: &BTreeMap<NodeId, NodeWeight>,
        desired: &mut BTreeMap<GroupId, Vec<NodeId>>,
    ) {
        let mut counts = BTreeMap::<NodeId, u64>::new();
        desired.values().flatten().for_each(|node| *counts.entry(*node).or_default() += 1);
        for (group, members) in desired {
            let (record, joiners) = (&self.state.groups[group], self.full_joiners(*group));
            let is_urgent = self.is_urgent(record, members.len()) || !joiners.is_empty();
            let lacks_space = |node: &NodeId| {
                joiners.contains(node)
                    || (self.observed.full.contains(node) && record.desired_on(*node).is_none())
            };
            while let Some(at) = members.iter().position(|node| is_urgent && lacks_space(node)) {
                let rank = |(node, NodeWeight { zone, weight }): &(&NodeId, &NodeWeight)| {
                    let has_data = record.all().any(|member| member.node == **node);
                    let in_zone = members
                        .iter()
                        .filter(|other| !lacks_space(other) && nodes[other].zone == *zone)
                        .count();
                    (
                        !has_data,
                        in_zone,
                        1_000 * counts.get(node).unwrap_or(&0) / u64::from(*weight),
                    )
                };
                let free = nodes.iter().filter(|(node, n)| {
                    n.weight > 0
                        && self.observed.can_join(*group, **node)
                        && !members.contains(node)
                });
                let Some((other, _)) = free.min_by_key(rank) else { break };
                members[at] = *other;
                *counts.entry(*other).or_default() += 1;
            }
        }
    }

    /// The full nodes that a move in progress waits for.
    fn full_joiners(&self, group: GroupId) -> Vec<NodeId> {
        let record = &self.state.groups[&group];
        // An older report lacks the only voter of a recovery.
        let report = self
            .observed
            .live_report(group)
            .filter(|report| report.record_epoch == record.epoch && group != GroupId::CONTROL);
        let joiners = report
            .filter(|_| record.recovery.is_none())
            .into_iter()
            .flat_map(|report| joining(record, &report.membership));
        joiners.filter(|node| self.observed.full.contains(node)).collect()
    }

    /// Whether the move in progress can never end, because one of its nodes was removed or
    /// abandoned. Then the group may change before it is settled.
    fn is_stuck(&self, record: &GroupRecord) -> bool {
        let removed = |node: NodeId| {
            self.state.nodes.get(&node).is_none_or(|r| r.state == NodeState::Removed)
        };
        record.desired().any(|m| removed(m.node) || self.is_abandoned(m.node))
    }

    /// Whether replicas are missing or must leave their node. Other changes only improve the
    /// balance.
    fn is_urgent(&self, record: &GroupRecord, replicas: usize) -> bool {
        record.desired().count() < replicas || record.desired().any(|m| !self.is_active(m.node))
    }

    fn may_start(
        &self,
        group: GroupId,
        record: &GroupRecord,
        voters: &[NodeId],
        learners: &[NodeId],
    ) -> bool {
        let stays = |node: NodeId| voters.contains(&node) || learners.contains(&node);
        let joining_up = voters
            .iter()
            .chain(learners)
            .all(|n| record.desired_on(*n).is_some() || self.observed.can_join(group, *n));
        // An active node that is down keeps its replicas.
        let members_up = record
            .desired()
            .all(|m| self.observed.is_up(m.node) || !self.is_active(m.node) && !stays(m.node));
        joining_up && members_up && (!self.weakens(record, voters.len()) || self.may_weaken(record))
    }

    /// Whether the group would survive fewer failures than now, or would commit writes on one node
    /// instead of two.
    fn weakens(&self, record: &GroupRecord, voters_next: usize) -> bool {
        let quorum = record.voters.len() / 2 + 1;
        let left = record.voters.iter().filter(|m| self.is_active(m.node)).count();
        let quorum_next = voters_next / 2 + 1;
        voters_next - quorum_next < left.saturating_sub(quorum) || quorum_next < quorum.min(2)
    }

    /// Whether an operator accepted that the group loses its failover.
    fn may_weaken(&self, record: &GroupRecord) -> bool {
        let accepts = |node: NodeId| {
            self.state.nodes.get(&node).is_some_and(|r| r.state == NodeState::LeavingDegraded)
        };
        record.desired().any(|m| accepts(m.node))
    }

    /// The load of each shard; `None` if a leader has not moved yet, a load is unknown, or the
    /// total is low.
    fn loads(&self, shards: &BTreeMap<GroupId, Electorate>) -> Option<BTreeMap<GroupId, u64>> {
        let of = |(group, electorate): (&GroupId, &Electorate)| {
            let report = self
                .observed
                .groups
                .get(group)
                .filter(|report| Some(report.leader) == electorate.present)?;
            Some((*group, report.load?))
        };
        let loads: BTreeMap<GroupId, u64> = shards.iter().map(of).collect::<Option<_>>()?;
        (shards.len() == self.state.layout.slots.shard_count() as usize
            && loads.values().sum::<u64>() >= LOAD_MIN)
            .then_some(loads)
    }

    fn lead(&self, untouched: &BTreeSet<GroupId>) -> Vec<ControlCommand> {
        // A node that is down cannot lead. If it were preferred, its groups would have arbitrary
        // leaders.
        let may_lead = |node: NodeId| self.is_active(node) && self.observed.is_up(node);
        let nodes: BTreeMap<NodeId, u32> = self
            .state
            .members()
            .filter(|(node, _)| may_lead(*node))
            .map(|(node, r)| (node, r.profile.weight.max(1)))
            .collect();
        let electorate = |group: GroupId, record: &GroupRecord| {
            let is_intact = |member: &&Member| {
                !self.observed.damaged.contains(&ReplicaKey { group, replica: member.replica })
            };
            let intact: Vec<NodeId> =
                record.voters.iter().filter(is_intact).map(|m| m.node).collect();
            let voters = if intact.is_empty() {
                record.voters.iter().map(|m| m.node).collect()
            } else {
                intact
            };
            Electorate { voters, present: record.preferred_leader }
        };
        // Groups whose preferred leader is down return to it later. Apply the assignment
        // completely: the next plan would undo half of an exchange.
        let waits = |record: &GroupRecord| {
            record.preferred_leader.is_some_and(|n| self.is_active(n) && !self.observed.is_up(n))
        };
        let open = |(group, record): &(&GroupId, &GroupRecord)| {
            self.settled.contains(group) && !untouched.contains(group) && !waits(record)
        };
        // The control group and shards without slots are assigned separately, because they cause
        // almost no load.
        let in_use = self.state.layout.groups_in_use();
        let (control, shards): (BTreeMap<_, _>, BTreeMap<_, _>) = self
            .state
            .groups
            .iter()
            .filter(open)
            .map(|(g, r)| (*g, electorate(*g, r)))
            .partition(|(g, _)| *g == GroupId::CONTROL || !in_use.contains(g));
        let mut leaders = assign_leaders(&nodes, &shards);
        if leaders.iter().all(|(group, node)| shards[group].present == Some(*node))
            && let Some(exchange) =
                self.loads(&shards).and_then(|loads| exchange_for_load(&nodes, &shards, &loads))
        {
            leaders.extend(exchange);
        }
        leaders.extend(assign_leaders(&nodes, &control));
        let changed = |(group, node): (GroupId, NodeId)| {
            let record = &self.state.groups[&group];
            (record.preferred_leader != Some(node)).then(|| ControlCommand::SetGroup {
                group,
                expected_epoch: record.epoch,
                voters: record.voters.iter().map(|m| m.node).collect(),
                learners: record.learners.iter().map(|m| m.node).collect(),
                preferred_leader: Some(node),
            })
        };
        leaders.into_iter().filter_map(changed).collect()
    }
}

/// The nodes that do not have their desired role yet.
pub(super) fn joining<'a>(
    record: &'a GroupRecord,
    actual: &'a Membership,
) -> impl Iterator<Item = NodeId> + 'a {
    let voters = record.voters.iter().filter(|m| !actual.voters.contains_key(&m.replica));
    let learners = record.learners.iter().filter(|m| !actual.contains(m.replica));
    voters.chain(learners).map(|m| m.node)
}

/// Chooses an odd number of voters: present voters first, then present learners.
pub(super) fn choose_roles(record: &GroupRecord, nodes: &[NodeId]) -> (Vec<NodeId>, Vec<NodeId>) {
    let mut order = nodes.to_vec();
    let rank = |node: NodeId| {
        let voter = record.voters.iter().any(|m| m.node == node);
        (!voter, record.desired_on(node).is_none(), Some(node) != record.preferred_leader, node)
    };
    order.sort_by_key(|n| rank(*n));
    let mut learners =
        order.split_off(if nodes.len().is_multiple_of(2) { nodes.len() - 1 } else { nodes.len() });
    order.sort_unstable();
    learners.sort_unstable();
    (order, learners)
}

fn same_nodes(record: &GroupRecord, voters: &[NodeId], learners: &[NodeId]) -> bool {
    record.voters.iter().map(|m| m.node).eq(voters.iter().copied())
        && record.learners.iter().map(|m| m.node).eq(learners.iter().copied())
}

/// The nodes that gain or lose a replica or a vote.
fn affected(record: &GroupRecord, voters: &[NodeId], learners: &[NodeId]) -> BTreeSet<NodeId> {
    let gains = voters.iter().filter(|n| !record.voters.iter().any(|m| m.node == **n));
    let new_learners = learners.iter().filter(|n| record.desired_on(**n).is_none());
    let loses =
        record.desired().map(|m| m.node).filter(|n| !voters.contains(n) && !learners.contains(n));
    gains.chain(new_learners).copied().chain(loses).collect()
}
