//! Collects the evidence of the cluster's health from the parts of the node.

use super::View;
use crate::cluster::Led;
use crate::cluster_health::{
    Evidence, GroupEvidence, Health, JOIN_TIME, NodeEvidence, TRANSITION_TIME, assess,
};
use crate::shards::group_view::GroupView;
use flotilla_control::NodeState;
use flotilla_protocol::report::{Report, ScrubResult};
use flotilla_protocol::verdict::VerdictStatus;
use flotilla_types::{GroupId, IdMap, IdSet, Membership, NodeId};
use std::collections::BTreeMap;

impl View<'_> {
    /// The health of the cluster, if this node leads the control group: the others do not get all
    /// reports.
    pub fn cluster_health(&self) -> Option<Health> {
        self.shards.control_group().leads.then(|| assess(&self.evidence()))
    }

    /// All that this node knows about the health of the cluster.
    pub(super) fn evidence(&self) -> Evidence {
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
                zone: record.profile.zone.clone(),
                unreachable_for: cx.peers.unconfirmed_for(id, now),
                degraded: cx.peers.degraded(id, now),
                sickness: self
                    .verdict_on(id)
                    .filter(VerdictStatus::is_sick)
                    .map(|sick| sick.detail),
                runs_twice: cx.peers.duplicates.contains(id, now),
                has_stranger: cx.peers.strangers.contains(id, now),
                takes_replicas: record.state == NodeState::Active && record.profile.weight > 0,
                has_replicas: with_replicas.contains(&id),
                links: report_of(id).map_or_default(|report| report.links.clone()),
            };
            (id, evidence)
        });
        let nodes: IdMap<NodeId, NodeEvidence> = nodes.collect();
        // The reports of a node that only others reach do not arrive here, but it continues to
        // lead.
        let is_reached = |node: NodeId| {
            let is_heard = node == cx.me || (report_of(node).is_some() && cx.is_reachable(node));
            !is_heard
                && nodes.values().any(|other| {
                    other.unreachable_for.is_none() && other.links.get(&node) == Some(&None)
                })
        };
        let may_be_led_unheard = |membership: &Membership| {
            let voters = || membership.voters.values().copied();
            let running = voters().filter(|node| cx.is_reachable(*node) || is_reached(*node));
            voters().any(is_reached) && 2 * running.count() > membership.voters.len()
        };
        let have_all_reported = nodes.keys().all(|node| report_of(*node).is_some());
        let in_use = self.serving_groups();
        let groups = in_use.iter().map(|group| {
            let led = led.get(group);
            let mut evidence = self.group_evidence(*group, led);
            if let Some(Led { report, .. }) = led {
                let is_outdated = evidence.leaderless_for >= Some(TRANSITION_TIME);
                if is_reached(report.leader) && report.lagging.is_empty() {
                    evidence.leaderless_for = None;
                } else if is_outdated && may_be_led_unheard(&report.membership) {
                    evidence = GroupEvidence::default();
                }
            }
            if led.is_none() && have_all_reported {
                evidence.leaderless_for = Some(now.saturating_since(cx.started));
            }
            (*group, evidence)
        });
        let mut groups: IdMap<GroupId, GroupEvidence> = groups.collect();
        for node in nodes.keys() {
            if let Some(report) = report_of(*node) {
                add_faulty_replicas(*node, report, &mut groups);
            }
        }
        let reports = nodes.keys().filter_map(|node| report_of(*node));
        let damaged = reports.flat_map(|report| &report.damaged).map(|key| key.group);
        let unfounded = damaged.filter(|group| cx.control.layout.is_planned(*group)).collect();
        // Without a replica, this node only guesses the leader. An answer proves that there is one.
        let has_answered =
            shards.control_group().leads || cluster.control_copy.confirmed(now).is_some();
        let control_leader = self.leader_of(GroupId::CONTROL);
        let removed =
            || cx.control.nodes.values().filter(|record| record.state == NodeState::Removed);
        let has_member = |name: &str| nodes.values().any(|node| node.name == name);
        Evidence {
            seen_by: cx.me,
            time: cx.time(),
            archives: cx.control.archives(),
            control_has_leader: has_answered
                && control_leader.is_some_and(|node| {
                    nodes.get(&node).is_some_and(|node| node.unreachable_for.is_none())
                }),
            replicas_desired: cx.control.replicas_desired as usize,
            has_second_voter: cx.control.has_second_voter(),
            has_all_writes: shards.has_all_writes(cx),
            has_removed_nodes: removed().next().is_some(),
            has_shrunk: removed().any(|record| !has_member(&record.profile.name)),
            groups,
            unfounded,
            nodes,
        }
    }

    /// The groups whose health matters. A new shard matters once it may open.
    fn serving_groups(&self) -> IdSet<GroupId> {
        let layout = &self.cx.control.layout;
        let mut groups = layout.groups_in_use();
        groups.retain(|group| !layout.is_planned(*group));
        groups
    }

    fn nodes_with_replicas(&self, led: &BTreeMap<GroupId, Led<'_>>) -> IdSet<NodeId> {
        let here: Vec<GroupView> = self.shards.views().collect();
        let reported = led.iter().map(|(group, led)| (*group, &led.report.membership));
        let known = reported.chain(here.iter().map(|view| (view.group, &view.membership)));
        // Otherwise all nodes would seem to be joining while no leader reports.
        let mut unreported = self.serving_groups();
        unreported.retain(|group| *group != GroupId::CONTROL && !led.contains_key(group));
        let records = unreported.iter().filter_map(|group| self.cx.control.groups.get(group));
        let assigned = records.flat_map(|record| record.all()).map(|member| member.node);
        known
            .filter(|(group, _)| *group != GroupId::CONTROL)
            .flat_map(|(_, membership)| membership.members().into_values())
            .chain(assigned)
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
                if is_lost { Some(TRANSITION_TIME) } else { must_know.then_some(JOIN_TIME) };
            return GroupEvidence { leaderless_for, ..GroupEvidence::default() };
        };
        // The report of a new leader has not arrived yet.
        let has_new_leader = replica
            .is_some_and(|replica| replica.term > report.term && replica.leader.is_some())
            && !self.shards.has_silent_leader(group, self.cx);
        let lost = if has_new_leader { None } else { *lost };
        let last_scrub = report.scrub.last.map(|last| last.result);
        GroupEvidence {
            membership: Some(report.membership.clone()),
            lagging: report.lagging.iter().copied().collect(),
            lagging_for: self.cluster.reports().lagging_for(group, now),
            leaderless_for: lost.map(|at| now.saturating_since(at)),
            is_changing: report.change_pending,
            is_restoring: report.is_restoring,
            is_undecided: last_scrub == Some(ScrubResult::Undecided),
            ..GroupEvidence::default()
        }
    }
}

fn add_faulty_replicas(node: NodeId, report: &Report, groups: &mut IdMap<GroupId, GroupEvidence>) {
    for key in &report.damaged {
        if let Some(group) = groups.get_mut(&key.group) {
            group.damaged_on.insert(node);
        }
    }
    for copy in &report.waiting_copies {
        if let Some(group) = groups.get_mut(&copy.group) {
            group.waiting_copies.insert(node, *copy);
        }
    }
    for replica in &report.unsure {
        if let Some(group) = groups.get_mut(&replica.key.group) {
            group.unsure_on.insert(node, replica.waits_for.clone());
        }
    }
}
