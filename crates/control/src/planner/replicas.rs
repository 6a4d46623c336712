//! Chooses the groups whose members change next: repairs first, then moves for balance.

use super::{Planner, joining};
use crate::command::ControlCommand;
use crate::group::GroupRecord;
use crate::layout::Rule;
use crate::placement::{NodeWeight, ReplicaCache, assign};
use crate::resharding::Resharding;
use crate::state::{NodeState, Rebalancing};
use flotilla_types::{GroupId, IdMap, IdSet, Member, NodeId};

/// The next members of a group.
struct Candidate {
    group: GroupId,
    voters: Vec<NodeId>,
    learners: Vec<NodeId>,
}

impl Planner<'_> {
    pub(super) fn move_replicas(
        &self,
        untouched: &IdSet<GroupId>,
        cache: &mut ReplicaCache,
    ) -> Vec<ControlCommand> {
        if self.motions.total >= self.limits.motions_max {
            return Vec::new();
        }
        let mut motions = self.motions.clone();
        let mut commands = Vec::new();
        for Candidate { group, voters, learners } in self.candidates(untouched, cache) {
            if motions.total >= self.limits.motions_max
                || commands.len() >= self.limits.commands_max
            {
                break;
            }
            let record = &self.state.groups[&group];
            let affected = affected(record, &voters, &learners);
            // A dead node does no work, so it does not limit the repair of its replicas.
            let is_busy = |node: &NodeId| {
                self.observed.is_up(*node) && motions.on(*node) >= self.limits.motions_per_node_max
            };
            if affected.iter().any(is_busy) || !self.may_start(group, record, &voters, &learners) {
                continue;
            }
            motions.add(affected);
            let preferred_leader = record.preferred_leader.filter(|leader| voters.contains(leader));
            commands.push(ControlCommand::SetGroup {
                group,
                expected_epoch: record.epoch,
                voters,
                learners,
                preferred_leader,
            });
        }
        commands
    }

    /// The groups that should change and can do so, the most urgent first.
    fn candidates(&self, untouched: &IdSet<GroupId>, cache: &mut ReplicaCache) -> Vec<Candidate> {
        let mut urgent = Vec::new();
        let mut for_balance = Vec::new();
        for (group, nodes) in self.desired(cache) {
            let record = &self.state.groups[&group];
            let (voters, learners) = self.roles(group, &nodes);
            if same_nodes(record, &voters, &learners) || untouched.contains(&group) {
                continue;
            }
            let awaits_space = self.full_joiners(group).iter().any(|node| !nodes.contains(node));
            let may_change = self.settled.contains(&group) || self.is_stuck(record) || awaits_space;
            if !may_change {
                continue;
            }
            let changes_votes = voters.len() != record.voters.len();
            let candidate = Candidate { group, voters, learners };
            let migration = group.shard().and_then(|shard| self.state.layout.migration_of(shard));
            if self.is_urgent(record, nodes.len()) || changes_votes || awaits_space {
                urgent.push(candidate);
            } else if migration.is_none() {
                for_balance.push(candidate);
            }
        }
        // Groups with the fewest voters survive the fewest failures.
        urgent.sort_by_key(|candidate| self.state.groups[&candidate.group].voters.len());
        let balances = self.state.rebalancing == Rebalancing::On && !for_balance.is_empty();
        if balances && !self.awaits_splits() {
            urgent.extend(for_balance);
        }
        urgent
    }

    fn awaits_splits(&self) -> bool {
        if !self.limits.splits_first {
            return false;
        }
        let view = Resharding::new(self.state, self.observed);
        let can_split = |(shard, slots)| {
            self.state.layout.migration_of(shard).is_some()
                || view.plan_split(shard, slots, Rule::Nodes).is_ok()
        };
        let is_splitting =
            self.state.layout.migrations.iter().any(|record| record.rule == Rule::Nodes);
        is_splitting || view.wide_shards().into_iter().any(can_split)
    }

    /// The nodes that should have the replicas of each group.
    pub(super) fn desired(&self, cache: &mut ReplicaCache) -> IdMap<GroupId, Vec<NodeId>> {
        let has_replicas = |node: NodeId| {
            self.state.groups.values().any(|record| record.desired_on(node).is_some())
        };
        // A node that went down before it got replicas does not count, so that the others are
        // balanced.
        let takes_part = |node: NodeId| {
            self.is_active(node) && (self.observed.is_up(node) || has_replicas(node))
        };
        let members = self.state.members().filter(|(node, _)| takes_part(*node));
        let nodes: IdMap<NodeId, NodeWeight> =
            members.map(|(node, record)| (node, record.weight())).collect();
        let present = |(group, record): (&GroupId, &GroupRecord)| {
            let mut nodes: Vec<NodeId> = record.desired().map(|member| member.node).collect();
            nodes.sort_unstable();
            (*group, nodes)
        };
        let mut groups = self.state.groups.iter().map(present);
        let (_, control) = groups.next().expect("the control group is the first group");
        // Shards without slots must not take the place of others.
        let in_use = self.state.layout.groups_in_use();
        let (shards, unused): (Vec<_>, Vec<_>) =
            groups.partition(|(group, _)| in_use.contains(group));
        let mut desired = cache.assign(&nodes, shards, self.state.replicas_desired as usize);
        if !unused.is_empty() {
            desired.extend(assign(&nodes, unused, self.state.replicas_desired as usize));
        }
        if !self.observed.full.is_empty() || !self.observed.waiting_copies.is_empty() {
            self.avoid_full_nodes(&nodes, &mut desired);
        }
        desired.insert(GroupId::CONTROL, self.control_nodes(&nodes, &control, &desired));
        desired.retain(|_, nodes| !nodes.is_empty());
        desired
    }

    /// Chooses other nodes for new replicas that a repair or a move in progress would wait for.
    fn avoid_full_nodes(
        &self,
        nodes: &IdMap<NodeId, NodeWeight>,
        desired: &mut IdMap<GroupId, Vec<NodeId>>,
    ) {
        let mut counts = IdMap::<NodeId, u64>::new();
        for node in desired.values().flatten() {
            *counts.entry(*node).or_default() += 1;
        }
        for (group, members) in desired {
            let record = &self.state.groups[group];
            let joiners = self.full_joiners(*group);
            let is_urgent = self.is_urgent(record, members.len()) || !joiners.is_empty();
            let lacks_space = |node: &NodeId| {
                joiners.contains(node)
                    || (self.observed.lacks_space(*group, *node)
                        && record.desired_on(*node).is_none())
            };
            while let Some(at) = members.iter().position(|node| is_urgent && lacks_space(node)) {
                let rank = |(node, NodeWeight { zone, weight }): &(&NodeId, &NodeWeight)| {
                    let has_data = record.all().any(|member| member.node == **node);
                    let in_zone = members
                        .iter()
                        .filter(|other| !lacks_space(other) && nodes[other].zone == *zone)
                        .count();
                    let load = 1_000 * counts.get(node).unwrap_or(&0) / u64::from(*weight);
                    (!has_data, in_zone, load)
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

    /// The nodes without space that a move in progress waits for.
    fn full_joiners(&self, group: GroupId) -> Vec<NodeId> {
        let record = &self.state.groups[&group];
        let Some(report) = self.observed.live_report(group) else { return Vec::new() };
        // An older report lacks the only voter of a recovery.
        let is_current = report.record_epoch == record.epoch && record.recovery.is_none();
        if !is_current || group == GroupId::CONTROL {
            return Vec::new();
        }
        let joiners = joining(record, &report.membership);
        joiners.filter(|node| self.observed.lacks_space(group, *node)).collect()
    }

    /// Whether the move in progress can never end, because one of its nodes was removed or
    /// abandoned. Then the group may change before it is settled.
    fn is_stuck(&self, record: &GroupRecord) -> bool {
        let removed = |node: NodeId| {
            self.state.nodes.get(&node).is_none_or(|r| r.state == NodeState::Removed)
        };
        record.desired().any(|m| removed(m.node) || self.is_abandoned(m.node))
    }

    /// Whether the number of replicas is wrong, or some must leave their node. Other changes only
    /// improve the balance.
    fn is_urgent(&self, record: &GroupRecord, replicas: usize) -> bool {
        record.desired().count() != replicas || record.desired().any(|m| !self.is_active(m.node))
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
        // Spare copies stay while a remaining one may need them, for its repair or as its leader.
        let is_fit = |m: &Member| {
            let can_lead = !self.observed.degraded.contains(&m.node)
                && !self.state.verdicts.avoids(m.node)
                && !self.observed.full.contains(&m.node);
            self.observed.is_intact(group, m) && (can_lead || group == GroupId::CONTROL)
        };
        let copies = record.desired().filter(|m| self.is_active(m.node)).count();
        let drops_spares =
            copies > (voters.len() + learners.len()).max(self.state.replicas_desired as usize);
        // The second copy stays while the last one is in doubt.
        let is_intact = |m: &Member| self.observed.is_intact(group, m);
        let drops_second = record.voters.len() == 2 && voters.len() + learners.len() == 1;
        joining_up
            && members_up
            && (!drops_second || record.desired().filter(|m| stays(m.node)).all(is_intact))
            && (!drops_spares || record.desired().filter(|m| stays(m.node)).all(is_fit))
            && (!self.weakens(group, record, voters.len()) || self.may_weaken(record))
    }

    /// Whether the group would survive fewer failures than now, could no longer regain its failover
    /// when a node returns, or would commit writes on one node although no operator has asked for
    /// that.
    pub(super) fn weakens(&self, group: GroupId, record: &GroupRecord, voters_next: usize) -> bool {
        // Voters beyond the operator's number are spare. The control group gives them up if they
        // would make one zone a majority.
        let desired = match group {
            GroupId::CONTROL => self.control_voters_min(),
            _ => self.state.replicas_desired as usize,
        };
        if voters_next >= desired {
            return false;
        }
        let quorum = record.voters.len() / 2 + 1;
        let left = record.voters.iter().filter(|m| self.is_active(m.node)).count();
        let quorum_next = voters_next / 2 + 1;
        let drops_third = record.voters.len() >= 3 && voters_next < 3;
        let is_only_away = |m: &Member| self.state.is_active(m.node) && self.is_abandoned(m.node);
        let abandons_second =
            record.voters.len() == 2 && voters_next == 1 && record.voters.iter().any(is_only_away);
        voters_next - quorum_next < left.saturating_sub(quorum) || drops_third || abandons_second
    }

    /// Whether an operator accepted that the group loses its failover.
    fn may_weaken(&self, record: &GroupRecord) -> bool {
        let accepts = |node: NodeId| {
            self.state.nodes.get(&node).is_some_and(|r| r.state == NodeState::LeavingDegraded)
        };
        record.desired().any(|m| accepts(m.node))
    }
}

fn same_nodes(record: &GroupRecord, voters: &[NodeId], learners: &[NodeId]) -> bool {
    record.voters.iter().map(|m| m.node).eq(voters.iter().copied())
        && record.learners.iter().map(|m| m.node).eq(learners.iter().copied())
}

/// The nodes that gain or lose a replica or a vote.
fn affected(record: &GroupRecord, voters: &[NodeId], learners: &[NodeId]) -> IdSet<NodeId> {
    let gains = voters.iter().filter(|node| !record.has_voter_on(**node));
    let new_learners = learners.iter().filter(|n| record.desired_on(**n).is_none());
    let loses =
        record.desired().map(|m| m.node).filter(|n| !voters.contains(n) && !learners.contains(n));
    gains.chain(new_learners).copied().chain(loses).collect()
}
