//! Read-only queries that combine several parts of the node.

mod evidence;
mod status;

use crate::cluster::Cluster;
use crate::cluster_health::JOIN_TIME;
use crate::router::{LocalReplicas, Router};
use crate::shards::Shards;
use crate::turn::{Context, LocalReplica};
use flotilla_control::NodeState;
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::probes::Probes;
use flotilla_protocol::request::Failure;
use flotilla_protocol::sentinel::Observation;
use flotilla_protocol::status::{IndexReport, Location};
use flotilla_protocol::verdict::{VerdictStage, VerdictStatus};
use flotilla_state_machine::recoveries_before;
use flotilla_types::failure_detection::NO_LEADER_TIME_MAX;
use flotilla_types::{GroupId, Instant, Key, NodeId, Timestamp};

/// The cluster and this node, as of the last event of the node.
#[derive(Clone, Copy)]
pub struct View<'a> {
    pub(crate) cx: &'a Context,
    pub(crate) shards: &'a Shards,
    pub(crate) cluster: &'a Cluster,
    pub(crate) router: &'a Router,
}

impl LocalReplicas for Shards {
    fn replica_of(&self, group: GroupId) -> Option<LocalReplica> {
        self.local(group)
    }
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
        let (name, user) = self.cx.control.user_of(token, self.cx.token_time(Some(token)))?;
        Some((name.to_owned(), user.rights.clone()))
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

    /// Whether this node reaches neither a majority nor the control group's leader.
    pub fn is_cut_off(&self) -> bool {
        let leader = self.leader_of(GroupId::CONTROL);
        let has_leader = leader.is_some_and(|node| self.is_reachable(node)) && !self.is_lost();
        !has_leader && !self.cx.is_majority(|node| self.is_reachable(node))
    }

    fn is_losing_contact(&self) -> bool {
        let Context { peers, now, .. } = self.cx;
        let is_heard =
            |node| self.is_reachable(node) && !peers.is_falling_silent(node, now.instant);
        let heard = peers.counted().iter().filter(|node| is_heard(**node)).count();
        // Of two equal halves, neither knows that the fault is its own.
        2 * heard != peers.counted().len() && !self.cx.is_majority(is_heard)
    }

    pub fn unreachable_members(&self) -> Vec<NodeId> {
        let members = self.cx.control.members().map(|(id, _)| id);
        members.filter(|id| !self.is_reachable(*id)).collect()
    }

    /// The members that answer, if the cluster may be compact. It keeps its few shards while one
    /// more member replaces another.
    pub fn compact_members(&self) -> Vec<NodeId> {
        if !self.cx.control.may_be_compact() {
            return Vec::new();
        }
        let members = self.cx.control.members().map(|(id, _)| id);
        members.filter(|id| self.is_reachable(*id)).collect()
    }

    /// The facts from which this node's Sentinel chooses.
    pub fn observation(&self) -> Observation {
        let Context { me, control, .. } = self.cx;
        let ranks = control.members().filter_map(|(id, _)| Some((id, control.leader_rank(id)?)));
        let is_losing_contact = self.is_losing_contact();
        // A Sentinel must not wait for members that are dead and replaced.
        let matters = |id: &NodeId| {
            self.cx.peers.counted().contains(id) || self.is_reachable(*id) || is_losing_contact
        };
        let others = || control.members().map(|(id, _)| id).filter(|id| id != me && matters(id));
        Observation {
            other_members: others().collect(),
            unreachable: others().filter(|id| !self.is_reachable(*id)).collect(),
            avoided: control.verdicts.avoided().collect(),
            has_late_links: self.cx.peers.has_late_links(self.cx.now.instant),
            ranks: ranks.filter(|(id, _)| self.cx.is_fit(*id)).collect(),
            is_compact: control.is_compact(),
            spread_wait: control.spread_wait(
                |id| self.is_reachable(id),
                self.cx.config.shard_rules.unwrap_or_default(),
            ),
            is_cut_off: self.is_cut_off(),
            is_losing_contact,
            is_ready: self.is_ready(),
            is_active: control.node_record(*me).is_some_and(|own| own.state == NodeState::Active),
        }
    }

    /// Whether the control group has not confirmed this node's list of users lately: it has just
    /// started, or is cut off. The caller gives the time, because the last event of a node that was
    /// frozen can be long ago.
    pub fn may_lack_users(&self, now: Instant) -> bool {
        let copy = &self.cluster.control_copy;
        let still_leads = self.shards.has_latest_control() && copy.has_heard_quorum(now);
        !still_leads && !copy.is_recent(self.cx.control.epoch, now)
    }

    /// The time by the clocks of the nodes; 0 while it is not known.
    pub fn time(&self) -> Timestamp {
        self.cx.agreed_time()
    }

    /// Whether this node's wall clock has just leapt, and the time may follow it.
    pub fn awaits_clocks(&self) -> bool {
        self.cx.awaits_clocks()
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

    pub fn has_full_disk(&self) -> bool {
        self.shards.has_full_disk()
    }

    /// Whether this node leads no group that another node could lead, and runs no call.
    pub fn has_handed_over(&self) -> bool {
        self.shards.has_handed_over() && self.router.calls.is_empty()
    }

    /// Whether a damaged replica, or the rows of one, waits for its replacement.
    pub fn has_damage(&self) -> bool {
        self.shards.has_damage(self.cx)
    }

    /// Whether `flotilla cluster recover` was ever used. Shards may have begun empty then, so
    /// damaged files may have their last data.
    pub fn was_recovered(&self) -> bool {
        recoveries_before(self.cx.control.next_replica) > 0
    }

    /// The fewest voters that a group has here, or should have.
    pub fn voters_min(&self) -> usize {
        let desired = self.cx.control.groups.values().map(|record| record.voters.len());
        let actual = self.shards.views().map(|view| view.membership.voters.len());
        actual.filter(|count| *count > 0).chain(desired).min().unwrap_or(0)
    }

    /// The leader of a group, as far as this node knows.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let leads = self.shards.local(group).is_some_and(|replica| replica.is_leader);
        if leads { Some(self.cx.me) } else { self.router.leader_of(group, self.shards, self.cx) }
    }

    /// Whether this node can serve requests. At first it must know the leaders of all groups, and
    /// its replicas must catch up. So a rolling restart does not stop the next node too early.
    /// Later it stays ready while it reaches any, so that a partial outage does not spread to
    /// the shards that still serve.
    pub fn is_ready(&self) -> bool {
        if self.cx.is_shutting_down || !self.shards.has_caught_up(self.cx) {
            return false;
        }
        if self.cx.now.instant < self.cx.started + JOIN_TIME {
            let is_led = |group: &GroupId| {
                self.leader_of(*group).is_some_and(|node| self.is_reachable(node))
            };
            return self.cx.control.groups.keys().all(is_led);
        }
        self.has_reached_a_leader()
    }

    /// Whether this node has reached the leader of any group within [`NO_LEADER_TIME_MAX`].
    pub fn has_reached_a_leader(&self) -> bool {
        let now = self.cx.now.instant;
        self.router.leader_reached_at().is_some_and(|at| now < at + NO_LEADER_TIME_MAX)
            || self.shards.reaches_a_leader(self.cx)
    }

    /// Whether a restore has closed all shards that have a replica here. `None` without any.
    pub fn is_restoring(&self) -> Option<bool> {
        self.shards.are_all_restoring(self.cx)
    }

    /// The verdict on a node. Voters of the control group also know findings without a verdict.
    pub fn verdict_on(&self, node: NodeId) -> Option<VerdictStatus> {
        let judge = &self.cluster.judge;
        let verdict = self.cx.control.verdicts.of(node);
        let found = judge.finding(node, self.cx.now.instant);
        let (finding, stage) = match verdict {
            None => (found?, VerdictStage::Found),
            Some(verdict) if judge.is_well(node) => (verdict, VerdictStage::Recovering),
            Some(verdict) => {
                let latest = found.filter(|found| found.symptom == verdict.symptom);
                (latest.unwrap_or(verdict), VerdictStage::Avoided)
            }
        };
        Some(finding.status(&self.name_of(node), stage))
    }

    /// What this node has measured. `None` in its first seconds, and without other nodes.
    pub fn probes(&self) -> Option<Probes> {
        self.cx.peers.probes()
    }

    /// The size of a page that keeps the longest link busy.
    pub fn copy_bytes(&self) -> usize {
        self.cx.copy_bytes()
    }

    /// The databases with keys or a limit, as the control leader last described them.
    pub fn databases(&self) -> Vec<DatabaseStatus> {
        self.shards.database_statuses(self.cx)
    }

    /// The indexes for searches, in the shards that this node leads.
    pub fn indexes(&self) -> IndexReport {
        self.shards.report_indexes(self.cx)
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
        replicas.sort_by(Ord::cmp);
        let leader = self.leader_of(group).map(|node| control.name_of(node));
        Location { slot: key.slot().0, shard, leader, replicas }
    }
}
