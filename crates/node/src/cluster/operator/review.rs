//! Decides on an operator request by the control state and the latest reports. Pure functions:
//! [`super::OperatorRequests`] carries the decisions out.

use crate::cluster::plan_limits;
use crate::cluster::reports::Reports;
use crate::control::{
    Change, ControlCommand, ControlState, GroupRecord, NodeHealth, NodeRecord, NodeState, Observed,
    Rebalancing, Removal, Upgrade, UpgradeStatus, preview,
};
use crate::protocol::admin::{
    AdminAction, AdminReply, AdminStatus, LeaderTask, NodeTask, PlannedChange, RebalancingTask,
    RemovalMode,
};
use crate::protocol::report::GroupReport;
use crate::turn::Context;
use bytes::Bytes;
use flotilla_types::{GroupId, Membership, NodeId, ReplicaKey, ShardId};
use serde::Serialize;
use serde_json::json;

pub(super) enum Decision {
    Answer(AdminReply),
    /// The command, and the changes of members that it will lead to.
    Propose(ControlCommand, Vec<Change>),
}

/// The answer to a request that cannot be granted.
pub(super) type Refused = AdminReply;

pub(super) fn reply(status: AdminStatus, line: impl Into<String>) -> AdminReply {
    AdminReply { status, body: Bytes::from(line.into()) }
}

pub(super) fn refusal(line: impl Into<String>) -> Refused {
    reply(AdminStatus::Unsafe, line)
}

pub(super) fn json(status: AdminStatus, body: &impl Serialize) -> AdminReply {
    AdminReply { status, body: serde_json::to_vec(body).expect("plain data with text keys").into() }
}

/// What a decision is based on.
pub(in crate::cluster) struct Review<'a> {
    pub(super) cx: &'a Context,
    reports: &'a Reports,
    pub(super) observed: Observed,
}

impl<'a> Review<'a> {
    pub(in crate::cluster) fn new(reports: &'a Reports, cx: &'a Context) -> Review<'a> {
        Review { observed: reports.observed(cx), cx, reports }
    }

    pub(super) fn decide(&self, action: &AdminAction) -> Decision {
        let decided = match action {
            AdminAction::Remove { node, mode } => self.decide_removal(node, *mode),
            AdminAction::Drain { node } => self.decide_drain(node),
            AdminAction::Undrain { node } => self.decide_undrain(node),
            AdminAction::MoveLeader { shard, to } => self.decide_leader(*shard, to.as_deref()),
            AdminAction::SetRebalancing { paused, bytes_per_second } => {
                Ok(self.decide_rebalancing(*paused, *bytes_per_second))
            }
            // An older one counts only if the last one is from a wrong clock.
            AdminAction::NoteBackup { point }
                if (*point..=self.cx.time().max(*point)).contains(&self.cx.control.last_backup) =>
            {
                Ok(Decision::Answer(reply(AdminStatus::Done, "{}")))
            }
            AdminAction::NoteBackup { point } => {
                Ok(Decision::Propose(ControlCommand::NoteBackup { point: *point }, Vec::new()))
            }
            AdminAction::Split { shard, slot } => self.decide_split(ShardId(*shard), *slot),
            AdminAction::Merge { shards } => self.decide_merge(shards.map(ShardId)),
            AdminAction::RequestShards { total } => self.decide_request_shards(*total),
            AdminAction::FinishUpgrade { is_held } => self.decide_upgrade(*is_held),
            AdminAction::CreateUser { name, rights, credentials } => {
                self.decide_create_user(name, rights, *credentials)
            }
            AdminAction::RotateToken { name, credentials, is_urgent } => {
                self.decide_rotate_token(name, *credentials, *is_urgent)
            }
            AdminAction::DeleteUser { name } => Ok(self.decide_delete_user(name)),
            AdminAction::AddAuthority { authority, is_successor } => {
                self.decide_add_authority(authority, *is_successor)
            }
            AdminAction::RetireAuthority => Ok(self.decide_retire_authority()),
            AdminAction::CreateJoinToken { token, lifetime_ms, revokes_earlier } => {
                self.decide_join_token(*token, *lifetime_ms, *revokes_earlier)
            }
            // Any node handles it, without the control group.
            AdminAction::Recover { .. } => {
                Err(refusal("the control group does not handle recoveries"))
            }
        };
        decided.unwrap_or_else(Decision::Answer)
    }

    // ---- nodes ----

    fn find_member(&self, name: &str) -> Result<(NodeId, NodeState), Refused> {
        let control = &self.cx.control;
        let found = control.node_by_name(name).map(|(node, record)| (node, record.state));
        found.ok_or_else(|| {
            let names: Vec<&str> =
                control.members().map(|(_, record)| record.profile.name.as_str()).collect();
            reply(
                AdminStatus::UnknownNode,
                format!("unknown node {name}; the members are {}", names.join(", ")),
            )
        })
    }

    fn decide_removal(&self, name: &str, mode: RemovalMode) -> Result<Decision, Refused> {
        let was_removed =
            |record: &NodeRecord| record.state == NodeState::Removed && record.profile.name == name;
        let (node, state) = match self.find_member(name) {
            Ok(member) => member,
            // A client that repeats the request until the node is removed must learn that it is.
            Err(_) if self.cx.control.nodes.values().any(was_removed) => {
                let task = NodeTask {
                    node: name.to_owned(),
                    state: "removed".into(),
                    replicas_left: 0,
                    bytes_left: 0,
                    warnings: Vec::new(),
                    plan: None,
                };
                return Ok(Decision::Answer(json(AdminStatus::Done, &task)));
            }
            Err(unknown) => return Err(unknown),
        };
        let down = self.down_for(node);
        if mode == RemovalMode::Force {
            if down.is_none() {
                return Err(refusal(format!("{name} is up: remove it without --force")));
            }
            if !self.reports.has_waited_for(node, self.cx) {
                return Err(refusal(format!(
                    "{name} may be up, but has not reported yet: try again in a few seconds"
                )));
            }
            self.can_lose(node, name)?;
            let plan = self.changes_with(node, NodeState::Removed);
            return Ok(Decision::Propose(
                ControlCommand::RemoveNode { node, removal: Removal::Dead },
                plan,
            ));
        }
        let accepts_more = state == NodeState::Leaving && mode == RemovalMode::AllowDegraded;
        if state.is_leaving() && !accepts_more {
            return Ok(Decision::Answer(self.describe_node(node)));
        }
        if let Some(seconds) = down {
            return Err(refusal(format!(
                "{name} has been down for {seconds} s: start it to drain it first, or use --force \
                 if it is permanently lost"
            )));
        }
        let plan = self.can_empty(node, name)?;
        if mode == RemovalMode::AllowDegraded {
            return Ok(Decision::Propose(ControlCommand::LeaveNodeDegraded { node }, plan));
        }
        self.keeps_failover(node, name, &plan).map_err(|refused| {
            refusal(format!("{refused}, or accept it with --allow-degraded (?allow_degraded=true)"))
        })?;
        Ok(Decision::Propose(ControlCommand::LeaveNode { node }, plan))
    }

    fn decide_drain(&self, name: &str) -> Result<Decision, Refused> {
        let (node, state) = self.find_member(name)?;
        if state.is_leaving() {
            return Err(refusal(format!(
                "{name} is being removed: cancel that with `flotilla cluster drain {name} --undo` \
                 first"
            )));
        }
        if state == NodeState::Draining {
            return Ok(Decision::Answer(self.describe_node(node)));
        }
        let plan = self.can_empty(node, name)?;
        self.keeps_failover(node, name, &plan).map_err(refusal)?;
        Ok(Decision::Propose(ControlCommand::DrainNode { node }, plan))
    }

    fn decide_undrain(&self, name: &str) -> Result<Decision, Refused> {
        let (node, state) = self.find_member(name)?;
        if state == NodeState::Active {
            return Ok(Decision::Answer(json(AdminStatus::Done, &self.node_task(node))));
        }
        Ok(Decision::Propose(
            ControlCommand::ActivateNode { node },
            self.changes_with(node, NodeState::Active),
        ))
    }

    /// For how many seconds a node has been down. `None`: it is up.
    fn down_for(&self, node: NodeId) -> Option<u64> {
        match self.observed.nodes.get(&node) {
            Some(NodeHealth::Up) => None,
            Some(NodeHealth::Down { for_time }) => Some(for_time.as_secs()),
            None => Some(0),
        }
    }

    fn active_others(&self, node: NodeId) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.cx
            .control
            .members()
            .filter(move |(other, record)| *other != node && record.state == NodeState::Active)
    }

    /// The changes of members once a node is in this state.
    fn changes_with(&self, node: NodeId, state: NodeState) -> Vec<Change> {
        let mut control: ControlState = self.cx.control.clone();
        if let Some(record) = control.nodes.get_mut(&node) {
            record.state = state;
        }
        preview(&control, &self.observed, &plan_limits(&self.observed, self.cx))
    }

    /// Returns the changes that move all replicas away from a node, if another one can take them.
    fn can_empty(&self, node: NodeId, name: &str) -> Result<Vec<Change>, Refused> {
        if self.active_others(node).next().is_none() {
            return Err(refusal(format!(
                "{name} is the last node with data: start another one with --join first"
            )));
        }
        Ok(self.changes_with(node, NodeState::Draining))
    }

    /// Checks that all groups keep their failover when the node's replicas move as planned.
    fn keeps_failover(&self, node: NodeId, name: &str, plan: &[Change]) -> Result<(), String> {
        let weakened =
            plan.iter().filter(|change| change.weakens && change.loses.contains(&node)).count();
        if weakened == 0 {
            return Ok(());
        }
        let (up, down): (Vec<_>, Vec<_>) =
            self.active_others(node).partition(|(other, _)| self.down_for(*other).is_none());
        let up = if up.len() == 1 {
            "1 node is up".to_owned()
        } else {
            format!("{} nodes are up", up.len())
        };
        let replicas = self.cx.control.replicas_desired;
        // A node that has just joined has not reported yet.
        let names: Vec<&str> =
            down.iter().map(|(_, record)| record.profile.name.as_str()).collect();
        let next_step = match names.is_empty() {
            true => "start another node with --join first".to_owned(),
            false => format!(
                "{} is not up: wait for it, or start another node with --join first",
                names.join(", ")
            ),
        };
        Err(format!(
            "without {name}, {up} for {replicas} replicas: {weakened} groups would lose their \
             failover; {next_step}"
        ))
    }

    /// Checks that a dead node can be removed: every group that it is in must continue without it.
    pub(in crate::cluster) fn can_lose(&self, node: NodeId, name: &str) -> Result<(), Refused> {
        let continues = |&group: &GroupId| {
            let Some(report) = self.observed.groups.get(&group) else { return false };
            let is_damaged =
                |replica| self.observed.damaged.contains(&ReplicaKey { group, replica });
            let votes = |other| {
                other != node
                    && self.down_for(other).is_none()
                    && !report.membership.replica_on(other).is_some_and(is_damaged)
            };
            continues_with(&self.cx.control.groups[&group], report, votes)
        };
        let groups = self.cx.control.replicas_on(node).map(|(key, _)| key.group);
        let stuck: Vec<String> =
            groups.filter(|group| !continues(group)).map(|group| group.to_string()).collect();
        if stuck.is_empty() {
            return Ok(());
        }
        let names = if stuck.len() > 5 {
            format!("{}, ...", stuck[..5].join(", "))
        } else {
            stuck.join(", ")
        };
        Err(refusal(format!(
            "{} groups ({names}) have no majority without {name}: start it or another node with \
             these replicas. If they are permanently lost, see `flotilla cluster recover`",
            stuck.len()
        )))
    }

    fn describe_node(&self, node: NodeId) -> AdminReply {
        let task = self.node_task(node);
        json(
            if task.replicas_left == 0 && task.state != "removing" {
                AdminStatus::Done
            } else {
                AdminStatus::InProgress
            },
            &task,
        )
    }

    fn node_task(&self, node: NodeId) -> NodeTask {
        let control = &self.cx.control;
        let left: Vec<GroupId> = control.replicas_on(node).map(|(key, _)| key.group).collect();
        let record = control.node_record(node);
        let down = control
            .members()
            .filter(|(other, _)| *other != node && self.down_for(*other).is_some());
        let down: Vec<&str> = down.map(|(_, record)| record.profile.name.as_str()).collect();
        let mut warnings = Vec::new();
        if !left.is_empty() && !down.is_empty() {
            warnings.push(format!(
                "shards with a replica on a node that is down cannot move until it is up: {}",
                down.join(", ")
            ));
        }
        let leaves = record.filter(|record| record.state != NodeState::Active);
        if let Some(record) = leaves.filter(|record| {
            !self.active_others(node).any(|(_, other)| other.profile.zone == record.profile.zone)
        }) {
            warnings.push(format!(
                "it is the last node of zone {}: replicas are in fewer zones without it",
                record.profile.zone
            ));
        }
        NodeTask {
            node: control.name_of(node),
            state: match record.map(|record| record.state) {
                Some(NodeState::Active) => "active",
                Some(NodeState::Draining) => "draining",
                Some(NodeState::Leaving | NodeState::LeavingDegraded) => "removing",
                Some(NodeState::Removed) | None => "removed",
            }
            .into(),
            bytes_left: left.iter().map(|group| self.bytes_of(*group)).sum(),
            replicas_left: left.len() as u64,
            warnings,
            plan: None,
        }
    }

    fn bytes_of(&self, group: GroupId) -> u64 {
        self.observed.groups.get(&group).map_or(0, |report| report.bytes)
    }

    // ---- upgrades ----

    fn decide_upgrade(&self, is_held: bool) -> Result<Decision, Refused> {
        let (control, now) = (&self.cx.control, self.cx.time());
        let status = UpgradeStatus::of(control, now);
        let Some(upgrade) = control.upgrade else {
            return match status {
                Some(UpgradeStatus { waits_for, .. }) if !waits_for.is_empty() => {
                    Err(refusal(format!(
                        "{} still runs an earlier release: upgrade it first",
                        waits_for.join(", ")
                    )))
                }
                Some(_) => {
                    Err(refusal("the cluster does not know the time yet: try again shortly"))
                }
                None => Ok(Decision::Answer(json(
                    AdminStatus::Done,
                    &json!({"format_level": control.format_level}),
                ))),
            };
        };
        if is_held && upgrade.at <= now {
            return Err(refusal(
                "the upgrade cannot be held any more: nodes already refuse the earlier release",
            ));
        }
        let is_set = if is_held { upgrade.at == Upgrade::HELD } else { upgrade.at <= now };
        if is_set {
            let state = if is_held { AdminStatus::Done } else { AdminStatus::InProgress };
            return Ok(Decision::Answer(json(state, &status)));
        }
        if let Some(old) = control.blocks_upgrade(now).next().filter(|_| !is_held) {
            return Err(refusal(format!(
                "{} still runs an earlier release: upgrade it first",
                old.profile.name
            )));
        }
        let at = if is_held { Upgrade::HELD } else { now };
        let command = ControlCommand::SetUpgrade {
            expected: Some(upgrade),
            upgrade: Some(Upgrade { at, ..upgrade }),
        };
        Ok(Decision::Propose(command, Vec::new()))
    }

    // ---- leaders ----

    fn decide_leader(&self, shard: u32, to: Option<&str>) -> Result<Decision, Refused> {
        let (group, to) = self.choose_leader(shard, to)?;
        let control = &self.cx.control;
        let record = &control.groups[&group];
        if record.preferred_leader == Some(to) {
            let leads = self.observed.groups.get(&group).is_some_and(|report| report.leader == to);
            let status = if leads { AdminStatus::Done } else { AdminStatus::InProgress };
            return Ok(Decision::Answer(json(status, &self.leader_task(group, to))));
        }
        let prefer =
            |group: GroupId, record: &GroupRecord, leader: NodeId| ControlCommand::SetGroup {
                group,
                expected_epoch: record.epoch,
                voters: record.voters.iter().map(|member| member.node).collect(),
                learners: record.learners.iter().map(|member| member.node).collect(),
                preferred_leader: Some(leader),
            };
        // The planner would undo a change that leaves the leaders unbalanced. So another shard goes
        // the other way first.
        let shards = || control.groups.iter().filter(|(group, _)| **group != GroupId::CONTROL);
        let preferring = |node: NodeId| {
            shards().filter(|(_, record)| record.preferred_leader == Some(node)).count()
        };
        let weight = |node: NodeId| {
            control.nodes.get(&node).map_or(1, |record| record.profile.weight.max(1) as usize)
        };
        let is_undone =
            |from: NodeId| preferring(from) * weight(to) < (preferring(to) + 1) * weight(from);
        let is_active = |node: &NodeId| {
            control.nodes.get(node).is_some_and(|record| record.state == NodeState::Active)
        };
        let exchanged =
            record.preferred_leader.filter(is_active).filter(|from| is_undone(*from)).and_then(
                |from| {
                    let can_move = |record: &GroupRecord| {
                        record.preferred_leader == Some(to)
                            && record.voters.iter().any(|member| member.node == from)
                    };
                    shards()
                        .find(|(_, record)| can_move(record))
                        .map(|(group, record)| prefer(*group, record, from))
                },
            );
        Ok(Decision::Propose(exchanged.unwrap_or_else(|| prefer(group, record, to)), Vec::new()))
    }

    /// The group of a shard, and the node that should lead it.
    fn choose_leader(&self, shard: u32, to: Option<&str>) -> Result<(GroupId, NodeId), Refused> {
        let control = &self.cx.control;
        let shard = ShardId(shard);
        self.find_shard(shard)?;
        let group = shard.group();
        let record = &control.groups[&group];
        let leader = self.observed.groups.get(&group).map(|report| report.leader);
        let is_up = |node: NodeId| self.down_for(node).is_none();
        let may_lead = |node: NodeId| {
            is_up(node)
                && control.nodes.get(&node).is_some_and(|record| record.state == NodeState::Active)
        };
        let voters = || record.voters.iter().map(|member| member.node);
        if let Some(name) = to {
            let node = self.find_member(name)?.0;
            if !voters().any(|voter| voter == node) {
                let names: Vec<String> = voters().map(|node| control.name_of(node)).collect();
                return Err(refusal(format!(
                    "{name} has no vote in {shard}: {} can lead it",
                    names.join(", ")
                )));
            }
            if !is_up(node) {
                return Err(refusal(format!("{name} is down: start it, or name another node")));
            }
            if !may_lead(node) {
                return Err(refusal(format!("{name} is being drained: name another node")));
            }
            return Ok((group, node));
        }
        // A repeated request must not choose yet another node.
        if let Some(chosen) = record.preferred_leader.filter(|node| Some(*node) != leader) {
            return Ok((group, chosen));
        }
        let led = |node: NodeId| {
            self.observed.groups.values().filter(|report| report.leader == node).count()
        };
        let others = voters().filter(|node| Some(*node) != leader && may_lead(*node));
        let node = others
            .min_by_key(|node| led(*node))
            .ok_or_else(|| refusal(format!("no other node with a vote in {shard} is up")))?;
        Ok((group, node))
    }

    fn leader_task(&self, group: GroupId, to: NodeId) -> LeaderTask {
        let leader =
            self.observed.groups.get(&group).map(|report| self.cx.control.name_of(report.leader));
        LeaderTask {
            shard: group.shard().expect("the request names a shard"),
            leader,
            to: self.cx.control.name_of(to),
        }
    }

    // ---- rebalancing ----

    fn decide_rebalancing(&self, paused: Option<bool>, bytes_per_second: Option<u64>) -> Decision {
        let control = &self.cx.control;
        let desired =
            paused.map(|paused| if paused { Rebalancing::Paused } else { Rebalancing::On });
        if let Some(rebalancing) = desired.filter(|desired| *desired != control.rebalancing) {
            return Decision::Propose(ControlCommand::SetRebalancing { rebalancing }, Vec::new());
        }
        if let Some(bytes_per_second) =
            bytes_per_second.filter(|desired| *desired != control.move_bytes_per_second)
        {
            return Decision::Propose(ControlCommand::SetMoveRate { bytes_per_second }, Vec::new());
        }
        Decision::Answer(json(AdminStatus::Done, &self.rebalancing_task(None, None)))
    }

    fn rebalancing_task(
        &self,
        paused: Option<bool>,
        bytes_per_second: Option<u64>,
    ) -> RebalancingTask {
        RebalancingTask {
            paused: paused.unwrap_or(self.cx.control.rebalancing == Rebalancing::Paused),
            bytes_per_second: bytes_per_second.unwrap_or(self.cx.control.move_bytes_per_second),
        }
    }

    /// Describes what a request would do.
    pub(super) fn describe_dry_run(
        &self,
        action: &AdminAction,
        command: &ControlCommand,
        changes: Vec<Change>,
    ) -> AdminReply {
        let names = |nodes: &[NodeId]| {
            nodes.iter().map(|node| self.cx.control.name_of(*node)).collect::<Vec<_>>()
        };
        let planned = |change: Change| PlannedChange {
            shard: change.group.shard(),
            from: names(&change.loses),
            to: names(&change.gains),
            bytes: self.bytes_of(change.group) * change.gains.len() as u64,
        };
        let nothing = || reply(AdminStatus::Done, "{}");
        let described = match action {
            AdminAction::SetRebalancing { paused, bytes_per_second } => {
                Ok(json(AdminStatus::Done, &self.rebalancing_task(*paused, *bytes_per_second)))
            }
            AdminAction::MoveLeader { shard, to } => self
                .choose_leader(*shard, to.as_deref())
                .map(|(group, to)| json(AdminStatus::Done, &self.leader_task(group, to))),
            AdminAction::Remove { node, .. }
            | AdminAction::Drain { node }
            | AdminAction::Undrain { node } => self.find_member(node).map(|(id, _)| {
                let plan = Some(changes.into_iter().map(planned).collect());
                json(AdminStatus::Done, &NodeTask { plan, ..self.node_task(id) })
            }),
            AdminAction::CreateUser { name, .. }
            | AdminAction::RotateToken { name, .. }
            | AdminAction::DeleteUser { name } => {
                Ok(json(AdminStatus::Done, &serde_json::json!({"name": name})))
            }
            AdminAction::Split { .. }
            | AdminAction::Merge { .. }
            | AdminAction::RequestShards { .. } => Ok(self.preview_resharding(command)),
            // Their routes have no dry run.
            AdminAction::CreateJoinToken { .. }
            | AdminAction::AddAuthority { .. }
            | AdminAction::RetireAuthority => Ok(nothing()),
            AdminAction::FinishUpgrade { .. }
            | AdminAction::NoteBackup { .. }
            | AdminAction::Recover { .. } => Ok(nothing()),
        };
        described.unwrap_or_else(|refused| refused)
    }
}

/// Whether a group continues with these nodes alone: as its leader reported it, and with the
/// desired voters, which it may have by now. A leader that works towards an older record may have
/// any members by now.
fn continues_with(
    record: &GroupRecord,
    report: &GroupReport,
    is_up: impl Fn(NodeId) -> bool,
) -> bool {
    let desired = Membership::of_voters(record.voters.iter().copied());
    let continues = |membership: &Membership| membership.is_quorum(|_, voter| is_up(voter));
    report.record_epoch == record.epoch
        && is_up(report.leader)
        && continues(&report.membership)
        && continues(&desired)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{SHARD, context, report_of};
    use flotilla_types::{Member, ReplicaId, Term};

    fn members(nodes: &[u64]) -> Vec<Member> {
        nodes.iter().map(|node| Member { replica: ReplicaId(*node), node: NodeId(*node) }).collect()
    }

    fn continues_without(removed: u64, present: &[u64], desired: &[u64], up: &[u64]) -> bool {
        let record = GroupRecord {
            epoch: 7,
            voters: members(desired),
            learners: vec![],
            leaving: vec![],
            lost: vec![],
            recovery: None,
            preferred_leader: None,
        };
        let report = GroupReport {
            record_epoch: 7,
            ..report_of(NodeId(present[0]), Term(2), Membership::of_voters(members(present)))
        };
        let is_up = |node: NodeId| node.0 != removed && up.contains(&node.0);
        let older = GroupReport { record_epoch: 6, ..report.clone() };
        assert!(!continues_with(&record, &older, is_up), "its members are not known");
        continues_with(&record, &report, is_up)
    }

    #[test]
    fn force_remove_requires_quorum_without_node() {
        assert!(continues_without(3, &[1, 2, 3], &[1, 2, 3], &[1, 2]));
        assert!(!continues_without(3, &[1, 2, 3], &[1, 2, 3], &[1]), "no majority is left");
        assert!(!continues_without(1, &[1, 2, 3], &[1, 2, 3], &[2, 3]), "it leads the group");
        assert!(
            continues_without(4, &[1, 2, 3], &[1, 2, 4], &[1, 2, 3]),
            "a replica was moving to it"
        );
        assert!(
            !continues_without(2, &[1], &[2], &[1]),
            "the only voter moves to it, and may be there by now"
        );
    }

    #[test]
    fn moved_leader_is_exchanged_if_leaders_would_be_unbalanced() {
        let exchanged = |weight_of_target: u32, state: NodeState| {
            let mut cx = context();
            let mut target = cx.control.nodes[&NodeId(1)].clone();
            (target.profile.name, target.profile.weight) = ("n2".to_owned(), weight_of_target);
            cx.control.nodes.insert(NodeId(2), target);
            cx.control.nodes.get_mut(&NodeId(1)).expect("genesis creates it").state = state;
            let shard = cx.control.groups[&SHARD.group].clone();
            let led_by = |leader| GroupRecord {
                voters: members(&[1, 2]),
                preferred_leader: Some(NodeId(leader)),
                ..shard.clone()
            };
            cx.control.groups.extend([(GroupId(1), led_by(1)), (GroupId(2), led_by(2))]);
            cx.control.layout = crate::control::Layout::even(2);
            let reports = Reports::new(cx.now.instant);
            let observed =
                Observed { nodes: [(NodeId(2), NodeHealth::Up)].into(), ..Observed::default() };
            let review = Review { cx: &cx, reports: &reports, observed };
            match review.decide_leader(0, Some("n2")) {
                Ok(Decision::Propose(
                    ControlCommand::SetGroup { group, preferred_leader, .. },
                    _,
                )) => (group.0, preferred_leader),
                _ => panic!("it can be moved"),
            }
        };
        assert_eq!(exchanged(100, NodeState::Active), (2, Some(NodeId(1))));
        assert_eq!(
            exchanged(300, NodeState::Active),
            (1, Some(NodeId(2))),
            "node 2 should lead more"
        );
        assert_eq!(
            exchanged(100, NodeState::Draining),
            (1, Some(NodeId(2))),
            "node 1 should lead nothing"
        );
    }
}
