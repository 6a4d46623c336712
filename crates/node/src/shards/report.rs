//! What other nodes, the status document and the metrics show of the replicas on this node.

use super::Shards;
use super::replica::Replica;
use crate::shards::group_view::GroupView;
use crate::shards::leadership::membership;
use crate::turn::Context;
use flotilla_control::Resharding;
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::report::{Figures, GroupReport, HotKey, Report, ScrubReport};
use flotilla_protocol::status::IndexReport;
use flotilla_types::failure_detection::SILENCE_MAX;
use flotilla_types::index::IndexScope;
use flotilla_types::{GroupId, IdMap, IdSet, LogIndex, NodeId, ReplicaId, ReplicaKey, Term};
use std::sync::Arc;

impl Shards {
    /// The replicas on this node.
    pub(crate) fn views(&self) -> impl Iterator<Item = GroupView> + '_ {
        self.replicas.iter().map(|(group, replica)| GroupView {
            group: *group,
            replica: replica.key().replica,
            role: replica.group.role(),
            term: replica.group.term(),
            leader: replica.group.leader(),
            applied: replica.applied().index(),
            commit: replica.group.commit(),
            row_prefix: replica.row_prefix(),
            ownership: replica.ownership().clone(),
            prepared: replica.waiting.locks().holder_count(),
            committed: replica.waiting.locks().committed_count(),
            membership: replica.group.membership().clone(),
        })
    }

    pub(crate) fn leaderships(&self) -> impl Iterator<Item = (ReplicaKey, Term)> + '_ {
        self.replicas
            .values()
            .filter(|replica| replica.is_leader())
            .map(|replica| (replica.key(), replica.group.term()))
    }

    /// The nodes that have a replica in one of this node's groups.
    pub(crate) fn member_nodes(&self) -> IdSet<NodeId> {
        let mut nodes = IdSet::new();
        for replica in self.replicas.values() {
            let members = replica.group.membership();
            for role in [&members.voters, &members.outgoing, &members.learners] {
                nodes.extend(role.values());
            }
        }
        nodes
    }

    pub(crate) fn report(&self, cx: &Context) -> Report {
        let led = self.replicas.iter().filter(|(_, replica)| replica.is_leader());
        let groups = led.map(|(group, replica)| (*group, self.report_group(replica, cx))).collect();
        Report {
            at: cx.now.instant,
            epoch: cx.control.epoch,
            replicas: self.replicas.len() as u64,
            bytes: self.bytes(),
            keys: self.replicas.values().map(|replica| replica.applied().database_keys()).sum(),
            shutting_down: cx.is_shutting_down,
            damaged: self.repairs.reported_damage(cx),
            links: cx.peers.known_links(&cx.control, cx.now.instant),
            hot_keys: self.hot_keys(&groups),
            groups,
            figures: Figures::default(),
            sentinel: None,
            usage: self.databases.report(&self.replicas, cx),
            indexes: self.report_indexes(cx),
            waiting_copies: self.copies.report(&self.replicas, &self.repairs, &self.store.disk, cx),
            has_damaged_table: self.has_damaged_table(),
            probes: cx.peers.probes(),
            unsure: self.unsure.report(&self.replicas, &self.repairs, cx),
        }
    }

    pub(crate) fn database_statuses(&self, cx: &Context) -> Vec<DatabaseStatus> {
        self.databases.statuses(cx)
    }

    pub(crate) fn report_indexes(&self, cx: &Context) -> IndexReport {
        self.indexing.report(&self.replicas, &self.store, cx)
    }

    pub(crate) fn lagging_indexes(&self) -> &Arc<Vec<Arc<IndexScope>>> {
        self.indexing.lagging()
    }

    fn hot_keys(&self, groups: &IdMap<GroupId, GroupReport>) -> IdMap<GroupId, Vec<HotKey>> {
        let keys_of = |(group, report): (&GroupId, &GroupReport)| {
            let slot = Resharding::busy_slot(report)?.slot;
            Some((*group, self.replicas[group].slot_stats.hottest_keys(slot).to_vec()))
        };
        groups.iter().filter_map(keys_of).collect()
    }

    /// Bytes of all keys and values on this node.
    pub(crate) fn bytes(&self) -> u64 {
        self.replicas.bytes()
    }

    fn report_group(&self, replica: &Replica, cx: &Context) -> GroupReport {
        GroupReport {
            leader: cx.me,
            term: replica.group.term(),
            membership: replica.group.membership().clone(),
            change_pending: replica.change_pending()
                || replica.group.membership().voters.keys().any(|id| lacks_commits(replica, *id))
                || !membership::has_durable_membership(replica, cx),
            record_epoch: cx
                .control
                .groups
                .get(&replica.key().group)
                .map_or(0, |record| record.epoch),
            bytes: replica.applied().bytes(),
            load: replica.measured_load(cx.now.instant),
            scrub: self.scrubs.report(replica),
            lagging: lagging_replicas(replica, cx),
            sending: self.transfers.sending(replica.key().group, cx.now.instant),
            is_restoring: replica.is_restoring(),
            slots: self.migrations.slot_report(replica, &self.store.disk, cx),
        }
    }

    /// What the replicas here know of their groups, also without leading them. This replaces
    /// missing reports of other nodes.
    pub(crate) fn known_groups(&self, cx: &Context) -> IdMap<GroupId, GroupReport> {
        let report = |replica: &Replica| {
            let leader = if replica.is_leader() { Some(cx.me) } else { replica.leader_node() };
            let report = GroupReport {
                leader: leader?,
                term: replica.group.term(),
                membership: replica.group.membership().clone(),
                change_pending: false,
                record_epoch: 0,
                bytes: replica.applied().bytes(),
                load: None,
                scrub: if replica.is_leader() {
                    self.scrubs.report(replica)
                } else {
                    ScrubReport::default()
                },
                lagging: Vec::new(),
                slots: self.migrations.slot_report(replica, &self.store.disk, cx),
                is_restoring: replica.is_restoring(),
                sending: self.transfers.sending(replica.key().group, cx.now.instant),
            };
            Some((replica.key().group, report))
        };
        self.replicas
            .values()
            .filter(|replica| replica.is_initialized())
            .filter_map(report)
            .collect()
    }
}

/// Replicas that do not answer the leader or lack data.
fn lagging_replicas(leader: &Replica, cx: &Context) -> Vec<ReplicaId> {
    let others =
        leader.group.membership().members().into_keys().filter(|id| *id != leader.key().replica);
    let answers = |id: ReplicaId| {
        leader.last_heard(id).is_some_and(|at| cx.now.instant.saturating_since(at) < SILENCE_MAX)
    };
    let lags = |id: &ReplicaId| {
        !answers(*id) || !leader.group.is_caught_up(*id) || lacks_commits(leader, *id)
    };
    others.filter(lags).collect()
}

/// Whether this is the other one of two voters, and lacks entries that were committed before the
/// group had these voters. A new leader knows no position until the first answer.
fn lacks_commits(leader: &Replica, id: ReplicaId) -> bool {
    let is_behind = |matched: LogIndex| matched > LogIndex(0) && matched < leader.group.commit();
    leader.is_one_of_two()
        && id != leader.key().replica
        && leader.group.membership().voters.contains_key(&id)
        && leader.group.progress(id).is_some_and(|progress| is_behind(progress.matched))
}
