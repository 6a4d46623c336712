//! Builds the status document, and the evidence of the cluster's health, from the parts of the
//! node.

use crate::cluster::{Cluster, Led};
use crate::cluster_health::{
    Evidence, GroupEvidence, Health, JOIN_TIME, NodeEvidence, SUSPECT_TIME, TRANSITION_TIME, assess,
};
use crate::control::{
    MOVE_BYTES_PER_SECOND, Move, NodeRecord, NodeState, Observed, Rebalancing, Resharding, Stage,
    moves,
};
use crate::protocol::access::{Rights, TokenHash};
use crate::protocol::report::{GroupReport, Report, ScrubResult, Sending};
use crate::protocol::request::Failure;
use crate::protocol::status::{
    ClusterStatus, ControlStatus, GroupView, HotSlot, LastScrubStatus, Location, MigrationStatus,
    MoveStatus, NodeStatus, RebalancingStatus, ReplicaStatus, ScrubProgress, ScrubStatus,
    ShardStatus, UpgradeStatus,
};
use crate::router::Router;
use crate::shards::Shards;
use crate::state_machine::REPLICA_MARGIN_BITS;
use crate::turn::Context;
use flotilla_types::{
    GroupId, Key, Membership, NodeId, ReplicaId, Role, ShardId, Slots, Timestamp,
};
use std::collections::{BTreeMap, BTreeSet};

/// The cluster and this node, as of the last event of the node.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub(crate) cx: &'a Context,
    pub(crate) shards: &'a Shards,
    pub(crate) cluster: &'a Cluster,
    pub(crate) router: &'a Router,
}

impl View<'_> {
    /// The name of a node, or its id if this node does not know its name.
    pub fn name_of(&self, node: NodeId) -> String {
        self.cx.control.name_of(node)
    }

    /// Whether another node is connected and answers.
    pub fn is_reachable(&self, node: NodeId) -> bool {
        self.cx.is_reachable(node)
    }

    /// The name and the rights of the user with this token.
    pub fn user_of(&self, token: TokenHash) -> Option<(String, Rights)> {
        self.cx
            .control
            .user_of(token, self.cx.token_time(Some(token)))
            .map(|(name, user)| (name.to_owned(), user.rights.clone()))
    }

    /// Whether a join token is still valid; `None` if the cluster does not list it.
    pub fn accepts_join_token(&self, token: TokenHash) -> Option<bool> {
        self.cx.control.accepts_join_token(token, self.cx.token_time(Some(token)))
    }

    /// Whether the control group's leader has been silent for some seconds. The members may have
    /// changed without this node.
    pub fn is_lost(&self) -> bool {
        self.cluster.control_copy.misses_leader(&self.shards.control_group(), self.cx)
    }

    /// Whether the control group's leader has not confirmed its list of users lately: it has just
    /// started, or is cut off.
    pub fn may_lack_users(&self) -> bool {
        !self.shards.has_latest_control()
            && self.cluster.control_copy.confirmed(self.cx.now.instant).is_none()
    }

    /// The time by the clocks of the nodes; 0 while it is not known.
    pub fn time(&self) -> Timestamp {
        self.cx.time()
    }

    /// The format level that this node's data directory must be marked with.
    pub fn data_format(&self) -> u32 {
        self.cx.control.data_format(self.cx.time())
    }

    /// Why a put of the key would be refused now, if this node leads its shard and has no space on
    /// its disk.
    pub fn refusal_of_put(&self, key: &Key) -> Option<Failure> {
        self.shards.refusal_of_put(key, self.cx)
    }

    /// Whether this node leads no group that another node could lead.
    pub fn has_handed_over(&self) -> bool {
        self.shards.has_handed_over()
    }

    /// Whether a damaged replica, or the rows of one, waits for its replacement.
    pub fn has_damage(&self) -> bool {
        self.shards.has_damage(self.cx)
    }

    /// Whether `flotilla cluster recover` was ever used. Shards may have begun empty then, so
    /// damaged files may have their last data.
    pub fn was_recovered(&self) -> bool {
        self.cx.control.next_replica >> REPLICA_MARGIN_BITS > 0
    }

    /// The fewest voters that a group has here, or should have.
    pub fn voters_min(&self) -> usize {
        let desired = self.cx.control.groups.values().map(|record| record.voters.len());
        self.shards
            .views()
            .map(|view| view.membership.voters.len())
            .filter(|count| *count > 0)
            .chain(desired)
            .min()
            .unwrap_or(0)
    }

    /// The leader of a group, as far as this node knows.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let leads = self.shards.local(group).is_some_and(|replica| replica.is_leader);
        if leads {
            Some(self.cx.me)
        } else {
            self.router.leader_of(group, &|group| self.shards.local(group), self.cx)
        }
    }

    /// Whether this node can serve requests. At first it must know the leaders of all groups, and
    /// its replicas must catch up. So a rolling restart does not stop the next node too early.
    /// Later it stays ready as long as it knows any, so that a partial outage does not spread to
    /// the shards that still serve.
    pub fn is_ready(&self) -> bool {
        let mut groups = self.cx.control.groups.keys();
        let has_settled = self.cx.now.instant.saturating_since(self.cx.started) >= JOIN_TIME;
        let knows = |group: &GroupId| self.leader_of(*group).is_some();
        !self.cx.is_shutting_down
            && self.shards.has_caught_up(self.cx)
            && if has_settled { groups.any(knows) } else { groups.all(knows) }
    }

    /// The shard of a key, and the nodes that have it.
    pub fn locate(&self, key: &Key) -> Location {
        let control = &self.cx.control;
        let shard = self.cx.slots.shard_of(key);
        let group = shard.group();
        let replica = self.shards.views().find(|view| view.group == group && view.applied.0 > 0);
        let nodes: Vec<NodeId> = match replica {
            Some(replica) => replica.membership.members().into_values().collect(),
            None => control
                .groups
                .get(&group)
                .map(|record| record.desired().map(|member| member.node).collect())
                .unwrap_or_default(),
        };
        let mut replicas: Vec<String> =
            nodes.into_iter().map(|node| control.name_of(node)).collect();
        replicas.sort_unstable();
        let leader = self.leader_of(group).map(|node| control.name_of(node));
        Location { slot: key.slot().0, shard, leader, replicas }
    }

    // ---- health ----

    /// The health of the cluster, if this node leads the control group: the others do not get all
    /// reports.
    pub fn cluster_health(&self) -> Option<Health> {
        self.shards.control_group().leads.then(|| assess(&self.evidence()))
    }

    /// All that this node knows about the health of the cluster.
    fn evidence(&self) -> Evidence {
        let View { cx, shards, cluster, .. } = *self;
        let now = cx.now.instant;
        let own = shards.report(cx);
        let report_of = |node: NodeId| {
            if node == cx.me { Some(&own) } else { cluster.reports().fresh(node, now) }
        };
        let led = cluster.reports().led(&own, cx);
        let with_replicas = self.nodes_with_replicas(&led);
        let nodes = cx.control.members().map(|(id, record)| {
            let evidence = NodeEvidence {
                name: record.profile.name.clone(),
                unreachable_for: cx
                    .peers
                    .unreachable_since(id, now)
                    .map(|since| now.saturating_since(since)),
                degraded: cx.peers.degraded(id, now),
                runs_twice: cx.peers.duplicates.contains(id, now),
                takes_replicas: record.state == NodeState::Active && record.profile.weight > 0,
                has_replicas: with_replicas.contains(&id),
                links: report_of(id)
                    .map(|report: &Report| report.links.clone())
                    .unwrap_or_default(),
            };
            (id, evidence)
        });
        let nodes: BTreeMap<NodeId, NodeEvidence> = nodes.collect();
        // The reports of a node that only others reach do not arrive here, but it continues to
        // lead.
        let is_reached = |node: NodeId| {
            nodes.values().any(|other| {
                other.unreachable_for.is_none() && other.links.get(&node) == Some(&None)
            })
        };
        // A new shard matters once it may open.
        let mut in_use = cx.control.layout.groups_in_use();
        for record in cx
            .control
            .layout
            .migrations
            .iter()
            .filter(|record| record.stage == Stage::Planned && record.is_split())
        {
            in_use.remove(&record.migration.target.group());
        }
        let groups = in_use.iter().map(|group| {
            let led = led.get(group);
            let mut evidence = self.group_evidence(*group, led);
            if led.is_some_and(|led| is_reached(led.report.leader)) {
                evidence.leaderless_for = None;
            }
            (*group, evidence)
        });
        let control_leader = self.leader_of(GroupId::CONTROL);
        Evidence {
            seen_by: cx.me,
            control_has_leader: control_leader.is_some_and(|node| {
                nodes.get(&node).is_some_and(|node| node.unreachable_for.is_none())
            }),
            replicas_desired: cx.control.replicas_desired as usize,
            has_shrunk: cx.control.nodes.values().any(|record| record.state == NodeState::Removed),
            groups: groups.collect(),
            nodes,
        }
    }

    fn nodes_with_replicas(&self, led: &BTreeMap<GroupId, Led<'_>>) -> BTreeSet<NodeId> {
        let here: Vec<GroupView> = self.shards.views().collect();
        let reported = led.iter().map(|(group, led)| (*group, &led.report.membership));
        let known = reported.chain(here.iter().map(|view| (view.group, &view.membership)));
        known
            .filter(|(group, _)| *group != GroupId::CONTROL)
            .flat_map(|(_, membership)| membership.members().into_values())
            .collect()
    }

    fn group_evidence(&self, group: GroupId, led: Option<&Led<'_>>) -> GroupEvidence {
        let now = self.cx.now.instant;
        let replica = self.shards.local(group).filter(|replica| replica.is_initialized);
        let Some(Led { report, lost }) = led else {
            // Only the voters of the control group get reports. The other nodes know their own
            // replicas.
            let is_lost = self.shards.has_reported_outage(group);
            let must_know = replica.is_none()
                && self.shards.control_group().leads
                && now.saturating_since(self.cx.started) >= JOIN_TIME;
            let leaderless_for =
                is_lost.then_some(TRANSITION_TIME).or(must_know.then_some(JOIN_TIME));
            return GroupEvidence { leaderless_for, ..GroupEvidence::default() };
        };
        // The report of a new leader has not arrived yet.
        let has_new_leader =
            replica.is_some_and(|replica| replica.term > report.term && replica.leader.is_some());
        GroupEvidence {
            membership: Some(report.membership.clone()),
            lagging: report.lagging.iter().copied().collect(),
            lagging_for: self.cluster.reports().lagging_for(group, now),
            leaderless_for: lost.filter(|_| !has_new_leader).map(|at| now.saturating_since(at)),
            is_restoring: report.is_restoring,
            is_undecided: report
                .scrub
                .last
                .is_some_and(|last| last.result == ScrubResult::Undecided),
        }
    }

    // ---- the status document ----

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
