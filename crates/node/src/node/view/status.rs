//! Builds the status document.

use super::View;
use crate::cluster_health::{Evidence, assess};
use flotilla_control::{
    MOVE_BYTES_PER_SECOND, MigrationRecord, Move, NodeRecord, NodeState, Observed, Rebalancing,
    Resharding, Rule, moves,
};
use flotilla_protocol::report::{GroupReport, Median, Sending};
use flotilla_protocol::status::{
    ArchiveRole, ClusterStatus, ControlStatus, HotKeyStatus, HotSlot, IndexStatus, LastScrubStatus,
    MoveStatus, NodeStatus, RebalancingStatus, ReplicaStatus, ScrubProgress, ScrubStatus,
    ShardStatus,
};
use flotilla_types::failure_detection::DOWN_AFTER;
use flotilla_types::{GroupId, IdMap, IdSet, Membership, NodeId, ReplicaId, Role, ShardId, Slots};

/// The shards of one node.
#[derive(Clone, Copy, Default)]
struct ShardCounts {
    replicas: u64,
    leaders: u64,
}

impl View<'_> {
    /// The cluster as this node sees it. Only the leader of the control group gets reports of all
    /// nodes.
    pub fn cluster_status(&self) -> ClusterStatus {
        let control = &self.cx.control;
        let layout = &control.layout;
        let evidence = self.evidence();
        let observed = self.observed();
        let resharding = Resharding::new(control, &observed);
        let rules = self.cx.config.shard_rules;
        let shards_planned = if let Some(rules) = rules
            && control.rebalancing == Rebalancing::On
        {
            resharding.shards_planned() - resharding.merges_due(rules)
        } else {
            layout.planned_slots().shard_count()
        };
        let mut hot_slots = Vec::new();
        for (shard, rule, median) in resharding.hot_slots(rules.unwrap_or_default()) {
            let by = rule.as_str().into();
            let hottest_keys = match rule {
                Rule::Load => self.hottest_keys(shard.group(), &observed).unwrap_or_default(),
                _ => Vec::new(),
            };
            let Median { slot, percent, .. } = median;
            hot_slots.push(HotSlot { slot, shard, by, percent, hottest_keys });
        }
        let migration_status = |record: &MigrationRecord| record.status(control, &observed);
        let shard_status = |(shard, slots)| self.shard_status(shard, slots, &observed);
        let moves = moves(control, &observed);
        ClusterStatus {
            cluster_id: control.cluster,
            replicas_desired: control.replicas_desired,
            shards_total: layout.slots.shard_count(),
            shards_planned,
            shards_min: control.shard_minimum(),
            compact: control.is_compact(),
            migrations: layout.migrations.iter().map(migration_status).collect(),
            hot_slots,
            indexes: self.index_statuses(&observed),
            upgrade: control.upgrade_status(self.cx.time()),
            last_backup_ms: Some(control.last_backup.0).filter(|ms| *ms > 0),
            continuous_backup: control.most_urgent_point(ArchiveRole::Backup),
            standby: control
                .most_urgent_point(ArchiveRole::Standby)
                .filter(|point| point.point_ms > 0),
            archives: control.archives(),
            format_level: control.format_level,
            rotating_ca: control.authorities.len() > 1,
            control: self.control_status(&observed),
            nodes: self.nodes_by_name(&observed, &evidence),
            shards: layout.slots.iter().filter_map(shard_status).collect(),
            moves: moves.iter().map(|moving| self.move_status(moving, &observed)).collect(),
            rebalancing: RebalancingStatus {
                paused: control.rebalancing == Rebalancing::Paused,
                bytes_per_second: control.move_bytes_per_second,
                throttled: (1..MOVE_BYTES_PER_SECOND).contains(&control.move_bytes_per_second),
            },
            avoid_slow_nodes: control.verdicts.is_on(),
            prefer_leaders: control.leader_preference.clone(),
            seen_by: self.name_of(self.cx.me),
            authoritative: self.shards.control_group().leads,
            health: assess(&evidence),
        }
    }

    /// The reports of all nodes. The replicas here replace missing ones.
    fn observed(&self) -> Observed {
        let mut observed = self.cluster.reports().observed(self.cx);
        for (group, known) in self.shards.known_groups(self.cx) {
            let is_newer = observed.groups.get(&group).is_none_or(|other| other.term < known.term);
            if is_newer && !self.shards.has_silent_leader(group, self.cx) {
                observed.groups.insert(group, known);
            }
        }
        observed
    }

    fn index_statuses(&self, observed: &Observed) -> Vec<IndexStatus> {
        let cx = self.cx;
        let fresh = |(node, _)| Some((node, self.cluster.reports().fresh(node, cx.now.instant)?));
        let reports: Vec<_> = cx.control.members().filter_map(fresh).collect();
        let slots = &cx.control.layout.slots;
        let is_counted = |(shard, _): (ShardId, Slots)| {
            let group = shard.group();
            let leaders = reports.iter().filter(|(_, report)| report.groups.contains_key(&group));
            leaders.map(|(node, _)| *node).eq(observed.groups.get(&group).map(|one| one.leader))
                && observed.groups.contains_key(&group)
        };
        if reports.iter().all(|(_, report)| report.indexes.is_empty()) {
            return Vec::new();
        }
        let counted = slots.iter().all(is_counted);
        // The report of a replaced leader would count its shards twice.
        let leader_of = |group| observed.groups.get(group).map(|one| one.leader);
        let current = reports.iter().filter(|(node, report)| {
            let mut shards = report.groups.keys().filter(|group| **group != GroupId::CONTROL);
            shards.all(|group| leader_of(group).is_none_or(|leader| leader == *node))
        });
        let indexes = current.map(|(_, report)| &report.indexes);
        IndexStatus::of_reports(indexes, slots.shard_count().into(), counted)
    }

    fn hottest_keys(&self, group: GroupId, observed: &Observed) -> Option<Vec<HotKeyStatus>> {
        let (_, report) = self.cluster.reports().last(observed.groups.get(&group)?.leader)?;
        Some(report.hot_keys.get(&group)?.iter().map(HotKeyStatus::of).collect())
    }

    fn control_status(&self, observed: &Observed) -> ControlStatus {
        let name = |node| self.name_of(node);
        let desired = &self.cx.control.groups[&GroupId::CONTROL].voters;
        let voters = match observed.groups.get(&GroupId::CONTROL) {
            Some(report) => report.membership.voters.values().copied().map(name).collect(),
            None => desired.iter().map(|member| name(member.node)).collect(),
        };
        ControlStatus { leader: self.reported_leader(GroupId::CONTROL, observed).map(name), voters }
    }

    fn nodes_by_name(&self, observed: &Observed, evidence: &Evidence) -> Vec<NodeStatus> {
        let counts = self.count_shards(observed);
        let mut nodes = Vec::new();
        for (id, record) in self.cx.control.members() {
            let counts = counts.get(&id).copied().unwrap_or_default();
            nodes.push(self.node_status(id, record, counts, evidence));
        }
        nodes.sort_by(|a, b| a.name.cmp(&b.name));
        nodes
    }

    fn count_shards(&self, observed: &Observed) -> IdMap<NodeId, ShardCounts> {
        let control = &self.cx.control;
        let mut counts: IdMap<NodeId, ShardCounts> = IdMap::new();
        for (shard, _) in control.layout.slots.iter() {
            let group = shard.group();
            let nodes: IdSet<NodeId> = match observed.groups.get(&group) {
                Some(report) => report.membership.members().into_values().collect(),
                None => control.groups[&group].desired().map(|member| member.node).collect(),
            };
            for node in nodes {
                counts.entry(node).or_default().replicas += 1;
            }
            if let Some(leader) = self.reported_leader(group, observed) {
                counts.entry(leader).or_default().leaders += 1;
            }
        }
        counts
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
        counts: ShardCounts,
        evidence: &Evidence,
    ) -> NodeStatus {
        let cx = self.cx;
        let is_reachable = cx.is_reachable(id);
        let known = evidence.nodes.get(&id);
        let state = match record.state {
            NodeState::Removed => "removed",
            NodeState::Active => known.map_or("joining", |node| node.state()),
            _ if is_reachable => "draining",
            _ => known.map_or("down", |node| node.state()),
        };
        let down_for =
            known.and_then(|node| node.unreachable_for).filter(|time| *time >= DOWN_AFTER);
        let last = self.cluster.reports().last(id).map(|(_, report)| report);
        let degraded = if is_reachable { known.and_then(|node| node.degraded) } else { None };
        let reported_bytes = last.map_or(0, |report| report.bytes);
        NodeStatus {
            name: record.profile.name.clone(),
            id,
            http: Some(record.profile.http.clone()),
            peer: Some(record.profile.peer.clone()),
            resp: record.profile.resp.clone(),
            sentinel: last.and_then(|report| report.sentinel.clone()),
            zone: record.profile.zone.clone(),
            plain_links: record.profile.security.accepts_plain,
            state: state.into(),
            down_for_ms: down_for.map(|time| time.as_millis() as u64),
            degraded: degraded.map(|reason| reason.as_str().into()),
            replicas: counts.replicas,
            leaders: counts.leaders,
            bytes: if id == cx.me { self.shards.bytes() } else { reported_bytes },
            probes: last.filter(|_| is_reachable).and_then(|report| report.probes),
            verdict: self.verdict_on(id),
            figures: if is_reachable { last.map(|report| report.figures.clone()) } else { None },
        }
    }

    fn shard_status(&self, id: ShardId, slots: Slots, observed: &Observed) -> Option<ShardStatus> {
        let control = &self.cx.control;
        let group = id.group();
        let report = observed.groups.get(&group);
        let voter_on = |node| ReplicaStatus {
            node: control.name_of(node),
            role: "voter".into(),
            damaged: false,
        };
        let mut replicas: Vec<ReplicaStatus> = match report {
            Some(report) => replicas_of(&report.membership, &|node| control.name_of(node)),
            None => {
                control.groups.get(&group)?.desired().map(|member| voter_on(member.node)).collect()
            }
        };
        for key in observed.damaged.iter().filter(|key| key.group == group) {
            let node = match report {
                Some(report) => report.membership.node_of(key.replica),
                None => {
                    let mut members = control.groups.get(&group)?.all();
                    members.find(|member| member.replica == key.replica).map(|member| member.node)
                }
            };
            let node = node.map(|node| control.name_of(node));
            for replica in &mut replicas {
                replica.damaged |= node.as_ref() == Some(&replica.node);
            }
        }
        let leader = self.reported_leader(group, observed).map(|node| control.name_of(node));
        let term = report.map_or(0, |report| report.term.0);
        Some(ShardStatus {
            id,
            slots: slots.bounds(),
            bytes: report.map_or(0, |report| report.bytes),
            // Without a leader, the last report is outdated.
            load: report.and_then(|report| report.load).filter(|_| leader.is_some()),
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
