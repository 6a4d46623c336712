//! Reports, operator requests and copies of the control state. The tests play the other nodes.

use super::*;
use crate::fixtures::{add_nodes, at, context, members};
use crate::turn::effect::{Effects, ReplyTo};
use crate::turn::event::ReplyId;
use flotilla_control::{ControlCommand, ControlState, NodeState};
use flotilla_protocol::admin::{AdminAction, AdminRequest, RemovalMode};
use flotilla_protocol::report::GroupReport;
use flotilla_types::{GroupId, IdMap, Membership};
use std::assert_matches;
use std::time::Duration;

struct TestCluster {
    cx: Context,
    turn: Turn,
    cluster: Cluster,
}

const FOLLOWER: ControlGroup<'static> = ControlGroup {
    leader: Some(NodeId(2)),
    leads: false,
    is_current: false,
    term: Term(1),
    membership: None,
};
const LEADER: ControlGroup<'static> = ControlGroup {
    leader: Some(NodeId(1)),
    leads: true,
    is_current: true,
    term: Term(1),
    membership: None,
};

impl TestCluster {
    fn new() -> TestCluster {
        let mut cx = context();
        add_nodes(&mut cx.control, 2..=4);
        let cluster = Cluster::new(cx.now.instant);
        TestCluster { cx, turn: Turn::default(), cluster }
    }

    fn at(&mut self, seconds: u64) -> &mut TestCluster {
        self.cx.now = at(seconds);
        self
    }

    /// The control group's leader answers a report of this moment, with an epoch this much later
    /// than that here.
    fn confirm(&mut self, epochs_later: u64) {
        let epoch = self.cx.control.epoch + epochs_later;
        self.cluster.control_copy.handle_epoch(
            NodeId(2),
            (epoch, self.cx.now.instant),
            &FOLLOWER,
            &self.cx,
            &mut self.turn,
        );
    }

    /// Node 3 sends its control state. Returns whether this node adopts it.
    fn receive_copy(&mut self, control: &ControlState) -> bool {
        let adopted = self.cluster.control_copy.handle_copy(
            NodeId(3),
            control.encode(),
            &FOLLOWER,
            &self.cx,
            &mut self.turn,
        );
        if let Some(control) = &adopted {
            self.cx.control = control.clone();
        }
        adopted.is_some()
    }

    /// Node 3 reports that this node was removed. Returns whether this node believes it.
    fn is_removed(&mut self) -> bool {
        self.cluster.control_copy.trusts_removal(NodeId(3), &FOLLOWER, &self.cx)
    }

    /// The control state after a recovery on another node.
    fn recovered(&self) -> ControlState {
        ControlState { epoch: self.cx.control.epoch + (1 << 20), ..self.cx.control.clone() }
    }

    /// A node reports that it leads these groups.
    fn hear(&mut self, node: u64, led: IdMap<GroupId, GroupReport>) {
        let report = self.report(led);
        self.cluster.reports.add(NodeId(node), report, self.cx.now.instant);
    }

    fn report(&self, led: IdMap<GroupId, GroupReport>) -> Report {
        Report {
            usage: Default::default(),
            indexes: Default::default(),
            waiting_copies: Vec::new(),
            has_damaged_table: false,
            sentinel: None,
            probes: None,
            unsure: Vec::new(),
            hot_keys: Default::default(),
            at: self.cx.now.instant,
            epoch: self.cx.control.epoch,
            replicas: 0,
            bytes: 0,
            keys: 0,
            shutting_down: false,
            damaged: Vec::new(),
            links: IdMap::new(),
            groups: led,
            figures: flotilla_protocol::report::Figures::default(),
        }
    }

    fn watch(&mut self, control: &ControlGroup) -> Effects {
        self.cluster.watch(control, &self.cx, &mut self.turn);
        std::mem::take(&mut self.turn.effects)
    }

    /// Works regularly from one second to another. Returns the effects of the last time.
    fn watch_until(&mut self, from: u64, to: u64) -> Effects {
        (from..=to)
            .map(|seconds| self.at(seconds).watch(&FOLLOWER))
            .last()
            .expect("a range of seconds")
    }
}

fn blames_other_node(effects: &Effects) -> bool {
    effects.notices.iter().any(|notice| notice.line.contains("recovered apart"))
}

/// The ordinary end of `flotilla cluster remove`: the last confirmation is less than 3 s old when
/// the others refuse this node.
#[test]
fn removed_node_does_not_blame_others() {
    let mut test = TestCluster::new();
    test.at(5).confirm(0);
    test.at(6).is_removed();
    assert!(!blames_other_node(&test.watch(&FOLLOWER)));
}

#[test]
fn leader_that_was_removed_during_a_pause_does_not_blame_others() {
    for (confirmed, is_removed) in [(5, true), (7, false)] {
        let mut test = TestCluster::new();
        test.at(6).is_removed();
        test.at(7).cluster.control_copy.note_quorum(at(confirmed).instant);
        assert_eq!(
            (!blames_other_node(&test.watch(&LEADER)), test.at(20).is_removed()),
            (is_removed, is_removed)
        );
    }
}

#[test]
fn node_is_removed_only_if_its_control_group_is_silent() {
    let is_removed = |has_control: bool| {
        let mut test = TestCluster::new();
        test.watch_until(1, 5);
        if has_control {
            test.confirm(0);
        }
        test.at(6).is_removed()
    };
    assert!(is_removed(false));
    assert!(!is_removed(true), "node 3 was cut off and recovered alone");
}

/// Node 3 was cut off and recovered alone. Later this node restarts, and node 3 is the first to
/// answer.
#[test]
fn restarted_node_waits_for_its_control_group_before_it_believes_its_removal() {
    assert!(!TestCluster::new().at(1).is_removed());
}

/// Node 3 was cut off and recovered alone, and reports this node's removal every second. Meanwhile
/// the control state changes here.
#[test]
fn node_with_older_control_state_was_not_removed() {
    let mut test = TestCluster::new();
    test.at(5).confirm(0);
    test.at(6).confirm(1);
    assert!(!test.is_removed(), "the control group has just answered");
}

/// The control group lost its quorum a second ago and was recovered on node 3, which sends its
/// control state once, and answers reports.
#[test]
fn recovery_is_followed_once_the_control_group_stays_silent() {
    let mut test = TestCluster::new();
    test.at(5).confirm(0);
    let recovered = test.recovered();
    assert!(!test.at(6).receive_copy(&recovered));
    let mut asks = false;
    for seconds in 6..20 {
        test.at(seconds).confirm(1 << 20);
        let effects = test.at(seconds).watch(&FOLLOWER);
        assert!(!blames_other_node(&effects), "node 3 has the only recovered control state");
        asks |= effects.messages.iter().any(|(to, message)| {
            *to == NodeId(3) && matches!(message, PeerMessage::ControlAsk { .. })
        });
    }
    assert!(asks && test.receive_copy(&recovered));
}

/// Node 3 was cut off and recovered alone. Then the control group here has no leader for a while.
#[test]
fn node_that_was_recovered_apart_is_never_followed() {
    let mut test = TestCluster::new();
    let recovered = test.recovered();
    test.cx.control.epoch += 100;
    let mut is_blamed = false;
    for seconds in 1..20 {
        assert!(!test.at(seconds).receive_copy(&recovered));
        if seconds == 2 {
            test.confirm(0);
        }
        is_blamed |= blames_other_node(&test.watch(&FOLLOWER));
    }
    assert!(is_blamed);
}

#[test]
fn copy_that_is_always_one_change_behind_stays_recent() {
    let mut test = TestCluster::new();
    let is_recent = |test: &TestCluster| {
        test.cluster.control_copy.is_recent(test.cx.control.epoch, test.cx.now.instant)
    };
    test.at(10).confirm(1);
    assert!(!is_recent(&test));
    for seconds in 11..20 {
        test.cx.control.epoch += 1;
        test.at(seconds).confirm(1);
        assert!(is_recent(&test), "{seconds}");
    }
    for seconds in 20..30 {
        test.at(seconds).confirm(1);
    }
    assert!(!is_recent(&test), "it has not caught up since 18 s");
}

#[test]
fn leader_without_a_recent_quorum_confirms_no_copy() {
    let mut test = TestCluster::new();
    test.cluster.control_copy.note_quorum(at(10).instant);
    let is_confirmed = [12, 13].map(|seconds| {
        let report = test.at(seconds).report(IdMap::new()).encode();
        test.cluster.handle_report(NodeId(2), report, &LEADER, &test.cx, &mut test.turn);
        let mut sent = test.turn.effects.messages.drain(..);
        sent.any(|(_, message)| matches!(message, PeerMessage::ControlEpoch { .. }))
    });
    assert_eq!(is_confirmed, [true, false]);
}

/// A leader that was replaced while it was paused confirms an old control state for some time.
#[test]
fn confirmation_counts_for_hidden_replicas_after_three_seconds() {
    let mut test = TestCluster::new();
    let is_confirmed = [0, 2, 3].map(|seconds| {
        test.at(seconds).confirm(0);
        test.turn
            .follow_ups
            .drain(..)
            .any(|follow_up| matches!(follow_up, FollowUp::ControlConfirmed))
    });
    assert_eq!(is_confirmed, [false, false, true]);
}

#[test]
fn node_that_had_no_time_to_report_is_not_removed_by_force() {
    let mut test = TestCluster::new();
    let has_waited = [1, 3].map(|seconds| {
        test.at(seconds);
        test.cluster.reports.has_waited_for(NodeId(2), &test.cx)
    });
    assert_eq!(has_waited, [false, true]);
}

/// Each removal is safe without the other. The first is not committed in time, so its client does
/// not know the result.
#[test]
fn node_that_reports_a_damaged_table_is_failing_whatever_it_announces() {
    let mut test = TestCluster::new();
    test.hear(2, IdMap::new());
    let reports = &mut test.cluster.reports;
    let (now, intact) = reports.last(NodeId(2)).expect("it has reported");
    let damaged = Report { has_damaged_table: true, ..intact.clone() };
    reports.add(NodeId(3), damaged, now);
    assert_eq!(Vec::from_iter(reports.observed(&test.cx).failing), [NodeId(3)]);
}

#[test]
fn removals_are_decided_one_at_a_time() {
    let mut test = TestCluster::new();
    test.cx.control.replicas_desired = 3;
    for record in test.cx.control.groups.values_mut() {
        record.voters = members();
    }
    let hear_all = |test: &mut TestCluster| {
        let groups = test.cx.control.groups.iter().map(|(group, record)| {
            let report = GroupReport::new(NodeId(1), Term(1), Membership::of_voters(members()));
            (*group, GroupReport { record_epoch: record.epoch, ..report })
        });
        let groups: IdMap<_, _> = groups.collect();
        for node in 1..=4 {
            let led = if node == 1 { groups.clone() } else { IdMap::new() };
            test.hear(node, led);
        }
    };
    let proposals = |test: &mut TestCluster| {
        let follow_ups = test.turn.follow_ups.drain(..);
        let commands = follow_ups.filter_map(|f| {
            if let FollowUp::Propose { command, .. } = f { Some(command) } else { None }
        });
        commands.collect::<Vec<ControlCommand>>()
    };
    hear_all(test.at(1));
    let mut remove = |name: &str, reply_id, expires| {
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(reply_id)), at(expires).instant);
        let action = AdminAction::Remove { node: name.to_owned(), mode: RemovalMode::Safe };
        let request = Request::Admin(AdminRequest { action, dry_run: false, token: None });
        test.cluster.handle_request(waiter, request, &LEADER, &test.cx, &mut test.turn);
        let proposed = proposals(&mut test);
        if !proposed.is_empty() {
            test.cluster.handle_proposed(
                Proposer::Operator,
                Some((LogIndex(3), Term(1))),
                &mut test.turn,
            );
        }
        proposed.len()
    };
    assert_eq!((remove("n4", 1, 5), remove("n3", 2, 60)), (1, 0));
    hear_all(test.at(6));
    let replies = test.watch(&LEADER).replies;
    assert_matches!(replies[..], [(ReplyId(1), _)]);
    assert!(proposals(&mut test).is_empty(), "the first may still be committed");
    assert!(test.cx.control.nodes.values().all(|record| record.state == NodeState::Active));
}

#[test]
fn status_requests_share_a_round_but_use_no_earlier_report() {
    let mut test = TestCluster::new();
    for node in 2..=4 {
        test.cx.peers.handle_link_up(NodeId(node), at(1).instant);
    }
    let mut rounds = Vec::new();
    for ms in (0..=600).step_by(100) {
        test.cx.now.instant = at(1).instant + Duration::from_millis(ms);
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(ms)), at(9).instant);
        let TestCluster { cluster, cx, turn } = &mut test;
        if ms < 500 {
            cluster.handle_request(waiter, Request::ClusterStatus, &LEADER, cx, turn);
        }
        let asks = test.watch(&LEADER).messages;
        for (node, message) in &asks {
            assert_matches!(message, PeerMessage::ReportAsk);
            assert!(test.cluster.take_status_requests(&test.cx).is_empty(), "{node} may be dead");
            test.hear(node.0, IdMap::new());
        }
        rounds.push((asks.len(), test.cluster.take_status_requests(&test.cx).len()));
    }
    assert_eq!(rounds, [(3, 1), (0, 0), (0, 0), (0, 0), (0, 0), (3, 4), (0, 0)]);
}

#[test]
fn node_is_silent_before_it_counts_as_down() {
    let mut test = TestCluster::new();
    let heard = test.cx.now.instant;
    test.hear(2, IdMap::new());
    for (age_ms, is_silent) in [(1_400, false), (2_700, true)] {
        test.cx.now.instant = heard + Duration::from_millis(age_ms);
        let observed = test.cluster.reports.observed(&test.cx);
        assert!(observed.is_up(NodeId(2)) && !observed.silent.contains(&test.cx.me));
        assert_eq!(observed.silent.contains(&NodeId(2)), is_silent, "after {age_ms} ms");
    }
}
