//! Builds the status document.

use super::View;
use crate::cluster_health::{Evidence, SUSPECT_TIME, assess};
use crate::control::{
    MOVE_BYTES_PER_SECOND, Move, NodeRecord, NodeState, Observed, Rebalancing, Resharding, moves,
};
use crate::protocol::report::{GroupReport, Sending};
use crate::protocol::status::{
    ClusterStatus, ControlStatus, HotSlot, LastScrubStatus, MigrationStatus, MoveStatus,
    NodeStatus, RebalancingStatus, ReplicaStatus, ScrubProgress, ScrubStatus, ShardStatus,
    UpgradeStatus,
};
use flotilla_types::{GroupId, Membership, NodeId, ReplicaId, Role, ShardId, Slots};

impl View<'_> {
    /// The cluster as this node sees it. Only the leader of the control group gets reports of all
    /// nodes.
    pub fn cluster_status(&self) -> ClusterStatus {
        let control = &self.cx.control;
        let evidence = self.evidence();
        let mut observed = self.cluster.reports().observed(self.cx);
        // The replicas here replace missing reports.
        for (group, known) in self.shards.known_groups(self.cx) {
            if observed.groups.get(&group).is_none_or(|reported| reported.term < known.term) {
                observed.groups.insert(group, known);
            }
        }
        let name = |node: NodeId| control.name_of(node);
        let shards: Vec<GroupId> =
            control.layout.slots.iter().map(|(shard, _)| shard.group()).collect();
        let (resharding, rules) = (Resharding::new(control, &observed), self.cx.config.shard_rules);
        let hot_slots = resharding.hot_slots(rules.unwrap_or_default()).into_iter();
        let mut nodes: Vec<NodeStatus> = control
            .members()
            .map(|(id, record)| self.node_status(id, record, &shards, &observed, &evidence))
            .collect();
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        let control_voters: Vec<NodeId> = match observed.groups.get(&GroupId::CONTROL) {
            Some(report) => report.membership.voters.values().copied().collect(),
            None => {
                control.groups[&GroupId::CONTROL].voters.iter().map(|member| member.node).collect()
            }
        };
        ClusterStatus {
            cluster_id: control.cluster,
            replicas_desired: control.replicas_desired,
            shards_total: control.layout.slots.shard_count(),
            shards_planned: if rules.is_some() && control.rebalancing == Rebalancing::On {
                resharding.shards_planned()
            } else {
                control.layout.planned_slots().shard_count()
            },
            migrations: control
                .layout
                .migrations
                .iter()
                .map(|record| MigrationStatus::of(record, control, &observed))
                .collect(),
            hot_slots: hot_slots
                .map(|(shard, rule, median)| HotSlot {
                    slot: median.slot,
                    shard,
                    by: rule.as_str().into(),
                    percent: median.percent,
                })
                .collect(),
            upgrade: UpgradeStatus::of(control, self.cx.time()),
            last_backup_ms: Some(control.last_backup.0).filter(|ms| *ms > 0),
            rotating_ca: control.authorities.len() > 1,
            control: ControlStatus {
                leader: self.reported_leader(GroupId::CONTROL, &observed).map(name),
                voters: control_voters.into_iter().map(name).collect(),
            },
            nodes,
            shards: control
                .layout
                .slots
                .iter()
                .filter_map(|(shard, slots)| self.shard_status(shard, slots, &observed))
                .collect(),
            moves: moves(control, &observed)
                .into_iter()
                .map(|moving| self.move_status(&moving, &observed))
                .collect(),
            rebalancing: RebalancingStatus {
                paused: control.rebalancing == Rebalancing::Paused,
                bytes_per_second: control.move_bytes_per_second,
                throttled: (1..MOVE_BYTES_PER_SECOND).contains(&control.move_bytes_per_second),
            },
            seen_by: name(self.cx.me),
            authoritative: self.shards.control_group().leads,
            health: assess(&evidence),
        }
    }

    /// The leader of a group by the latest report, if it is reachable.
    fn reported_leader(&self, group: GroupId, observed: &Observed) -> Option<NodeId> {
        let is_leaderless = self
            .shards
            .local(group)
            .is_some_and(|replica| replica.is_initialized && replica.leaderless_since.is_some());
        let leader = observed.groups.get(&group).map(|report| report.leader);
        leader.filter(|node| !is_leaderless && self.cx.is_reachable(*node))
    }

    fn node_status(
        &self,
        id: NodeId,
        record: &NodeRecord,
        shards: &[GroupId],
        observed: &Observed,
        evidence: &Evidence,
    ) -> NodeStatus {
        let cx = self.cx;
        let has_replica = |group: &&GroupId| match observed.groups.get(group) {
            Some(report) => report.membership.replica_on(id).is_some(),
            None => cx.control.groups[group].desired().any(|member| member.node == id),
        };
        let known = evidence.nodes.get(&id);
        let state = match record.state {
            NodeState::Removed => "removed",
            NodeState::Active => known.map_or("joining", |node| node.state()),
            _ if cx.is_reachable(id) => "draining",
            _ => known.map_or("down", |node| node.state()),
        };
        let down_for =
            known.and_then(|node| node.unreachable_for).filter(|time| *time >= SUSPECT_TIME);
        let last = self.cluster.reports().last(id).map(|(_, report)| report);
        let degraded = known.and_then(|node| node.degraded).filter(|_| cx.is_reachable(id));
        NodeStatus {
            name: record.profile.name.clone(),
            id,
            http: Some(record.profile.http.clone()),
            peer: Some(record.profile.peer.clone()),
            resp: record.profile.resp.clone(),
            zone: record.profile.zone.clone(),
            plain_links: record.profile.security.accepts_plain,
            state: state.into(),
            down_for_ms: down_for.map(|time| time.as_millis() as u64),
            degraded: degraded.map(|reason| reason.as_str().into()),
            replicas: shards.iter().filter(has_replica).count() as u64,
            leaders: shards
                .iter()
                .filter(|group| self.reported_leader(**group, observed) == Some(id))
                .count() as u64,
            bytes: if id == cx.me {
                self.shards.bytes()
            } else {
                last.map_or(0, |report| report.bytes)
            },
            figures: last
                .filter(|_| id == cx.me || cx.is_reachable(id))
                .map(|report| report.figures.clone()),
        }
    }

    fn shard_status(&self, id: ShardId, slots: Slots, observed: &Observed) -> Option<ShardStatus> {
        let control = &self.cx.control;
        let group = id.group();
        let report = observed.groups.get(&group);
        let (bytes, load) = report.map_or((0, None), |report| (report.bytes, report.load));
        let mut replicas: Vec<ReplicaStatus> = match report {
            Some(report) => replicas_of(&report.membership, &|node| control.name_of(node)),
            None => control
                .groups
                .get(&group)?
                .desired()
                .map(|member| ReplicaStatus {
                    node: control.name_of(member.node),
                    role: "voter".into(),
                    damaged: false,
                })
                .collect(),
        };
        for key in observed.damaged.iter().filter(|key| key.group == group) {
            let node = report
                .and_then(|report| report.membership.node_of(key.replica))
                .map(|node| control.name_of(node));
            replicas
                .iter_mut()
                .for_each(|replica| replica.damaged |= node.as_ref() == Some(&replica.node));
        }
        let leader = self.reported_leader(group, observed).map(|node| control.name_of(node));
        let term = report.map_or(0, |report| report.term.0);
        Some(ShardStatus {
            id,
            slots: slots.bounds(),
            bytes,
            load,
            leader,
            term,
            replicas,
            scrub: report.map(scrub_status),
        })
    }

    fn move_status(&self, moving: &Move, observed: &Observed) -> MoveStatus {
        let name = |node: NodeId| self.cx.control.name_of(node);
        let report = observed.groups.get(&moving.group);
        let bytes_total = report.map_or(0, |report| report.bytes);
        let sending = report
            .and_then(|report| report.sending)
            .filter(|sending| Some(sending.to) == moving.to);
        MoveStatus {
            shard: moving.group.shard(),
            from: moving.from.map(name),
            to: moving.to.map(name),
            phase: moving.phase.to_string(),
            bytes_done: sending.map(|sending| sending.bytes_done.min(bytes_total)),
            bytes_total,
            eta_ms: sending.and_then(|sending| time_left_ms(sending, bytes_total)),
        }
    }
}

/// The time left at the speed so far.
fn time_left_ms(sending: Sending, bytes_total: u64) -> Option<u64> {
    let bytes_left = bytes_total.saturating_sub(sending.bytes_done);
    let left = (sending.elapsed.as_millis() * u128::from(bytes_left))
        .checked_div(u128::from(sending.bytes_done))?;
    Some(left as u64)
}

fn scrub_status(report: &GroupReport) -> ScrubStatus {
    ScrubStatus {
        last: report.scrub.last.map(|last| LastScrubStatus {
            index: last.index.0,
            at_ms: last.at.0,
            result: last.result.as_str().into(),
            copies: last.copies,
        }),
        running: report
            .scrub
            .bytes_done
            .map(|bytes_done| ScrubProgress { bytes_done, bytes_total: report.bytes }),
    }
}

fn replicas_of(membership: &Membership, name: &impl Fn(NodeId) -> String) -> Vec<ReplicaStatus> {
    let role = |id: ReplicaId| {
        if membership.role_of(id) == Some(Role::Voter) { "voter" } else { "learner" }
    };
    membership
        .members()
        .into_iter()
        .map(|(id, node)| ReplicaStatus { node: name(node), role: role(id).into(), damaged: false })
        .collect()
}
