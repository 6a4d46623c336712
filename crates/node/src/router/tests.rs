//! The router alone. The tests play the replicas on this node, and the other nodes.

use super::*;
use crate::fixtures::{SHARD, at, context, members};
use crate::turn::effect::Effects;
use crate::turn::event::ReplyId;
use crate::turn::{LocalReplica, ScanPartRequest};
use bytes::Bytes;
use flotilla_protocol::admin::{AdminAction, AdminRequest};
use flotilla_protocol::call::RoutedCall;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::scan::{PageFill, ScanPart, ScanRequest};
use flotilla_protocol::terms::{Privileges, Relief, ReservationId};
use flotilla_protocol::transaction::{Part, Prepare, ShardWrite, TransactionId};
use flotilla_types::{IdMap, Key, KeyRange, Mutation, Operation, Term, Transaction};
use std::assert_matches;

struct TestRouter {
    cx: Context,
    turn: Turn,
    router: Router,
    /// The replicas on this node.
    replicas: IdMap<GroupId, LocalReplica>,
}

/// A replica without a leader since the start.
const LEADERLESS: LocalReplica = LocalReplica {
    is_initialized: true,
    is_leader: false,
    is_transferring: false,
    term: Term(2),
    voter_term: Some(Term(2)),
    may_serve_stale: true,
    may_serve_scans: false,
    leader: None,
    leaderless_since: Some(Instant::ZERO),
};
const LEADER: LocalReplica = LocalReplica {
    is_leader: true,
    may_serve_scans: true,
    leader: Some(NodeId(1)),
    leaderless_since: None,
    ..LEADERLESS
};

fn follower_of(node: u64) -> LocalReplica {
    LocalReplica { leader: Some(NodeId(node)), leaderless_since: None, ..LEADERLESS }
}

fn get() -> Request {
    Request::Get { key: Key::new("k").expect("short") }
}

impl TestRouter {
    /// A node that is connected to nodes 2 and 3, with this replica of the shard.
    fn new(replica: Option<LocalReplica>) -> TestRouter {
        let mut cx = context();
        cx.control.groups.get_mut(&SHARD.group).expect("genesis creates it").voters = members();
        [2, 3].into_iter().for_each(|node| cx.peers.handle_link_up(NodeId(node), Instant::ZERO));
        let replicas = replica.map(|replica| (SHARD.group, replica)).into_iter().collect();
        TestRouter { cx, turn: Turn::default(), router: Router::default(), replicas }
    }

    /// The linked nodes send their heartbeats.
    fn hear_peers(&mut self, seconds: u64) {
        for peer in self.cx.peers.linked() {
            self.cx.peers.note_heard(peer, at(seconds).instant);
        }
    }

    /// Calls the router at a time, and returns the effects.
    fn call(
        &mut self,
        seconds: u64,
        call: impl FnOnce(&mut Router, Local, &Context, &mut Turn),
    ) -> Effects {
        self.cx.now = at(seconds);
        self.router.note_leader_reached(self.cx.now.instant);
        let replicas = &self.replicas;
        call(&mut self.router, &|group| replicas.get(&group).copied(), &self.cx, &mut self.turn);
        std::mem::take(&mut self.turn.effects)
    }

    /// A client's request. Returns the forwarded requests.
    fn route(&mut self, reply_id: u64, request: Request, seconds: u64) -> Vec<(NodeId, Forward)> {
        self.hear_peers(seconds);
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(reply_id)), at(60).instant);
        forwards(self.call(seconds, |router, local, cx, turn| {
            router.route(waiter, request, local, cx, turn)
        }))
    }

    fn reply(&mut self, from: NodeId, id: u64, reply: Reply, seconds: u64) -> Effects {
        self.call(seconds, |router, local, cx, turn| {
            router.handle_reply(from, (id, reply, None), local, cx, turn)
        })
    }
}

fn forwards(effects: Effects) -> Vec<(NodeId, Forward)> {
    let messages = effects.messages.into_iter();
    messages
        .filter_map(|(to, message)| {
            if let PeerMessage::Forward(forward) = message { Some((to, forward)) } else { None }
        })
        .collect()
}

#[test]
fn request_goes_to_leader() {
    let mut test = TestRouter::new(Some(follower_of(2)));
    let forwarded = test.route(1, get(), 0);
    assert_matches!(
        forwarded[..],
        [(NodeId(2), Forward { term: Some(Term(2)), may_relay: false, .. })]
    );
    let replies = test.reply(NodeId(2), forwarded[0].1.id, Reply::Absent, 0).replies;
    assert_matches!(replies[..], [(ReplyId(1), Reply::Absent)]);

    let mut test = TestRouter::new(Some(LEADER));
    assert!(test.route(1, get(), 0).is_empty());
    let served = test.turn.follow_ups.pop();
    assert_matches!(served, Some(FollowUp::Serve(local)) if local.group == SHARD.group);
}

#[test]
fn write_keeps_its_relief_but_not_its_reservation_when_its_leader_steps_down() {
    let mut test = TestRouter::new(Some(LEADER));
    let held = Privileges { reservation: Some(ReservationId(7)), relief: Relief::Worker };
    let mut waiter = Waiter::new(ReplyTo::Local(ReplyId(1)), at(60).instant);
    waiter.terms = held.into();
    let put = Request::Write(Mutation::put(Key::new("k").expect("short"), "v"));
    test.call(0, |router, local, cx, turn| router.send(waiter, put, local, cx, turn));
    let Some(FollowUp::Serve(served)) = test.turn.follow_ups.pop() else { panic!("it leads") };
    assert_eq!(served.waiter.terms.privileges(), held);

    test.replicas.insert(SHARD.group, follower_of(2));
    let forwarded = forwards(test.call(0, |router, local, cx, turn| {
        router.route_again(SHARD.group, served.waiter, served.request, local, cx, turn);
        router.handle_leader_found(SHARD.group, local, cx, turn);
    }));
    let [(NodeId(2), forward)] = &forwarded[..] else { panic!("{forwarded:?}") };
    assert_eq!(forward.privileges, Privileges { reservation: None, relief: Relief::Worker });
}

#[test]
fn parked_request_continues_when_leader_is_found() {
    let mut test = TestRouter::new(Some(LEADERLESS));
    assert!(test.route(1, get(), 0).is_empty());
    test.replicas.insert(SHARD.group, follower_of(3));
    let effects = test.call(0, |router, local, cx, turn| {
        router.handle_leader_found(SHARD.group, local, cx, turn)
    });
    assert_eq!(forwards(effects)[0].0, NodeId(3));
}

#[test]
fn refused_request_goes_at_once_to_a_leader_found_meanwhile() {
    let mut test = TestRouter::new(Some(follower_of(2)));
    let refusal = || Reply::Failed(Failure::not_applied(FailureReason::NotLeader, ""));
    let first = test.route(1, get(), 0);
    test.replicas.insert(SHARD.group, follower_of(3));
    let second = forwards(test.reply(NodeId(2), first[0].1.id, refusal(), 0));
    assert_eq!(second[0].0, NodeId(3));
    assert!(
        forwards(test.reply(NodeId(3), second[0].1.id, refusal(), 0)).is_empty(),
        "the same node is not asked again"
    );
}

/// The other node may have proposed the write.
#[test]
fn forwarded_write_is_not_repeated_after_connection_is_lost() {
    let mut test = TestRouter::new(Some(follower_of(2)));
    test.route(1, Request::Write(Mutation::put(Key::new("k").expect("short"), "v")), 0);
    test.route(2, get(), 0);
    let replies =
        test.call(0, |router, _, cx, turn| router.handle_link_down(NodeId(2), cx, turn)).replies;
    assert_matches!(
        &replies[..],
        [(ReplyId(1), Reply::Failed(Failure { outcome: Outcome::Unknown, .. }))]
    );
    assert_eq!(test.router.parked[&SHARD.group].len(), 1, "the read waits for another leader");
}

#[test]
fn old_hint_is_not_passed_on() {
    let mut test = TestRouter::new(None);
    test.router.hints.insert(SHARD.group, NodeId(4));
    let forward = Forward {
        ticket: None,
        id: 1,
        expires_in_ms: 1000,
        group: SHARD.group,
        term: None,
        may_relay: false,
        stamp: None,
        privileges: Default::default(),
        request: get(),
    };
    let sent = test
        .call(0, |router, local, cx, turn| {
            router.handle_forward(NodeId(3), forward, local, cx, turn)
        })
        .messages;
    assert_matches!(sent[..], [(_, PeerMessage::Reply { leader: Some(NodeId(2)), .. })]);
}

#[test]
fn request_is_not_forwarded_to_lost_node() {
    let mut test = TestRouter::new(None);
    test.router.hints.insert(SHARD.group, NodeId(2));
    assert_eq!(test.route(1, get(), 0)[0].0, NodeId(2));
    test.cx.peers.handle_link_down(NodeId(2), Instant::ZERO);
    test.call(0, |router, _, cx, turn| router.handle_link_down(NodeId(2), cx, turn));
    assert_eq!(test.route(2, get(), 0)[0].0, NodeId(3));
}

#[test]
fn requests_reach_leader_behind_broken_connection() {
    let mut cut_off = TestRouter::new(Some(LEADERLESS));
    assert!(cut_off.route(1, get(), 1).is_empty(), "an election may be in progress");
    let (relay, forward) = cut_off.route(2, get(), 4).pop().expect("another node is asked");
    assert!(forward.may_relay && relay != NodeId(1));

    let mut relay = TestRouter::new(Some(follower_of(2)));
    let id = forward.id;
    let effects = relay.call(0, |router, local, cx, turn| {
        router.handle_forward(NodeId(3), forward, local, cx, turn)
    });
    let (leader, relayed) = forwards(effects).pop().expect("the request is passed on");
    assert_eq!((leader, relayed.may_relay), (NodeId(2), false), "only once");
    let messages = relay.reply(NodeId(2), relayed.id, Reply::Absent, 0).messages;
    let [(to, PeerMessage::Reply { id: replied, .. })] = messages[..] else {
        panic!("{messages:?}")
    };
    assert_eq!((to, replied), (NodeId(3), id));
}

/// A learner never campaigns, so it keeps a leader that it cannot reach.
#[test]
fn requests_of_learner_reach_leader_behind_broken_connection() {
    let mut test = TestRouter::new(Some(LocalReplica { voter_term: None, ..follower_of(2) }));
    test.cx.peers.handle_link_down(NodeId(2), at(1).instant);
    assert_eq!(test.route(1, get(), 20)[0].0, NodeId(3));
}

#[test]
fn former_leader_of_a_learner_relays_to_the_next_one() {
    let mut test = TestRouter::new(Some(LocalReplica { voter_term: None, ..follower_of(2) }));
    test.cx.peers.handle_link_down(NodeId(3), at(0).instant);
    test.router.note_not_leader(SHARD.group, NodeId(2), Some(NodeId(3)), &test.cx);
    assert_matches!(test.route(1, get(), 5)[..], [(NodeId(2), Forward { may_relay: true, .. })]);
}

#[test]
fn one_request_at_a_time_looks_for_relay() {
    let mut test = TestRouter::new(Some(LEADERLESS));
    let first = test.route(1, get(), 4);
    assert_eq!(
        (first.len(), test.route(2, get(), 4).len(), test.route(3, get(), 4).len()),
        (1, 0, 0)
    );
    let (relay, forward) = &first[0];
    test.reply(*relay, forward.id, Reply::Absent, 4);
    let effects = test.call(4, |router, local, cx, turn| router.retry_parked(local, cx, turn));
    assert_eq!(forwards(effects).len(), 2, "the relay works");
}

const SECOND: GroupId = GroupId(SHARD.group.0 + 1);

/// A cluster with two shards. This node leads the first one.
fn with_two_shards(second: Option<LocalReplica>) -> TestRouter {
    let mut test = TestRouter::new(Some(LEADER));
    test.cx.slots = SlotMap::even(2).into();
    test.replicas.extend(second.map(|replica| (SECOND, replica)));
    test
}

/// Keys of one of two shards.
fn range_in(group: GroupId) -> KeyRange {
    let mut tags = (b'a'..=b'z').map(|tag| KeyRange::of_prefix(&[b'{', tag, b'}']));
    let is_there =
        |range: &KeyRange| SlotMap::even(2).find(range.slot().expect("one tag")).0.group() == group;
    tags.find(is_there).expect("some tag maps to it")
}

/// Whether a scan is answered at once. This node serves its shards immediately, except for
/// `refused`.
fn scan(
    test: &mut TestRouter,
    reply_id: u64,
    range: KeyRange,
    refused: Option<GroupId>,
    seconds: u64,
) -> bool {
    let request = ScanRequest {
        range,
        reverse: false,
        keys_only: true,
        items_max: 10,
        bytes_max: 1000,
        fill: PageFill::Whole,
    };
    let waiter = Waiter::new(ReplyTo::Local(ReplyId(reply_id)), at(60).instant);
    let mut replies = test
        .call(seconds, |router, local, cx, turn| router.scan(waiter, request, local, cx, turn))
        .replies;
    while let Some(follow_up) = test.turn.follow_ups.pop() {
        let FollowUp::ServeScan(ScanPartRequest { id, groups, .. }) = follow_up else { continue };
        let refused = groups
            .into_iter()
            .map(|(group, _)| group)
            .filter(|group| Some(*group) == refused)
            .map(|group| (group, None))
            .collect();
        let part = ScanPart { refused, ..ScanPart::default() };
        let effects = test.call(seconds, |router, local, cx, turn| {
            router.handle_scan_served(id, Ok(part), local, cx, turn)
        });
        replies.extend(effects.replies);
    }
    replies.iter().any(|(to, _)| *to == ReplyId(reply_id))
}

#[test]
fn scans_that_wait_for_leader_do_not_block_scans_of_other_shards() {
    let mut test = with_two_shards(Some(LEADERLESS));
    assert!(
        (0..8).all(|reply_id| !scan(&mut test, reply_id, KeyRange::default(), None, 0)),
        "one shard has no leader"
    );
    assert!(scan(&mut test, 9, range_in(SHARD.group), None, 0));
}

#[test]
fn scan_asks_the_new_owner_for_the_slots_of_a_dropped_shard() {
    let mut test = with_two_shards(Some(LEADERLESS));
    assert!(!scan(&mut test, 0, KeyRange::default(), None, 0));
    test.cx.control.layout.next_shard = 2;
    let moved = test.cx.slots.iter().nth(1).expect("two shards").1;
    test.cx.slots = SlotMap::even(1).into();
    test.call(1, |router, local, cx, turn| router.retry_scans(local, cx, turn));
    let [FollowUp::ServeScan(part)] = &test.turn.follow_ups[..] else { panic!("no single part") };
    assert_eq!(part.groups, [(SHARD.group, moved)]);
}

/// The leader of a shard with diverged replicas serves nothing.
#[test]
fn scans_of_diverged_shard_do_not_block_scans_of_other_shards() {
    let mut test = with_two_shards(Some(LEADER));
    assert!(scan(&mut test, 100, range_in(SECOND), None, 0));
    assert!((0..8).all(|reply_id| !scan(&mut test, reply_id, range_in(SECOND), Some(SECOND), 0)));
    assert!(scan(&mut test, 101, range_in(SHARD.group), None, 0));
}

/// A paused node keeps its connections and does not answer.
#[test]
fn scans_that_wait_for_paused_node_do_not_block_scans_of_other_shards() {
    let mut test = with_two_shards(Some(follower_of(2)));
    assert!(
        (0..8).all(|reply_id| !scan(&mut test, reply_id, KeyRange::default(), None, 0)),
        "node 2 is paused"
    );
    assert!(!scan(&mut test, 100, range_in(SHARD.group), None, 0), "eight scans are in progress");
    test.call(3, |router, local, cx, turn| router.retry_scans(local, cx, turn));
    test.turn.follow_ups.clear();
    assert!(scan(&mut test, 101, range_in(SHARD.group), None, 3));
}

#[test]
fn small_memory_budget_allows_two_scans() {
    let mut test = with_two_shards(Some(follower_of(2)));
    test.cx.config.memory.reply_bytes = 1 << 20;
    assert!(!scan(&mut test, 0, KeyRange::default(), None, 0));
    assert!(scan(&mut test, 1, range_in(SHARD.group), None, 0));
    assert!(!scan(&mut test, 2, KeyRange::default(), None, 0));
    assert!(!scan(&mut test, 3, range_in(SHARD.group), None, 0));
}

#[test]
fn requests_are_answered_when_their_time_runs_out() {
    let mut test = TestRouter::new(Some(follower_of(2)));
    test.route(1, Request::Write(Mutation::put(Key::new("k").expect("short"), "v")), 0);
    test.replicas.insert(SHARD.group, LEADERLESS);
    test.route(2, get(), 0);
    let replies = test.call(60, |router, _, cx, turn| router.expire(cx, turn)).replies;
    let outcomes: Vec<_> = replies
        .iter()
        .map(|(to, reply)| {
            (to.0, if let Reply::Failed(failure) = reply { Some(failure.outcome) } else { None })
        })
        .collect();
    assert_eq!(outcomes, [(2, Some(Outcome::NotApplied)), (1, Some(Outcome::Unknown))]);
}

#[test]
fn only_a_large_prepare_waits_for_a_full_link() {
    for (bytes, resent) in [(100, 0), (1 << 20, 1)] {
        let mut test = TestRouter::new(Some(follower_of(2)));
        test.replicas.insert(GroupId::CONTROL, LEADER);
        let put = Operation::Write(Mutation::put(Key::new("k").expect("short"), vec![0; bytes]));
        let prepare = Prepare {
            id: TransactionId { coordinator: NodeId(1), run: 1, number: 1 },
            participants: vec![SHARD.group],
            part: Part { transaction: Transaction::of(vec![put]), ..Part::default() },
            unused: false,
        };
        let request = Request::WriteShard(SHARD.group, ShardWrite::Prepare(prepare).into());
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(1)), at(60).instant);
        test.call(0, |router, _, cx, turn| {
            router.park(SHARD.group, waiter, request, at(1).instant, cx, turn)
        });
        test.hear_peers(1);
        let effects = test.call(1, |router, local, cx, turn| router.tick(local, cx, turn));
        assert_eq!(forwards(effects).len(), resent);
    }
}

#[test]
fn voter_with_a_former_leader_asks_through_a_relay_before_it_campaigns() {
    let mut test = TestRouter::new(Some(follower_of(2)));
    test.cx.peers.handle_link_down(NodeId(3), Instant::ZERO);
    let id = test.route(1, get(), 0)[0].1.id;
    let refusal = Reply::Failed(Failure::not_applied(FailureReason::NotLeader, ""));
    test.call(0, |router, local, cx, turn| {
        router.handle_reply(NodeId(2), (id, refusal, Some(NodeId(3))), local, cx, turn)
    });
    let next = test.route(2, get(), 0);
    assert_matches!(next[..], [(NodeId(2), Forward { may_relay: true, .. })]);
}

#[test]
fn operator_request_that_a_leader_may_have_applied_ends_as_unknown() {
    let mut test = TestRouter::new(None);
    test.replicas.insert(GroupId::CONTROL, follower_of(2));
    let action = AdminAction::DeleteUser { name: "shop".to_owned() };
    let request = Request::Admin(AdminRequest { action, dry_run: false, token: None });
    assert_eq!(test.route(1, request, 0).len(), 1);
    test.call(0, |router, _, cx, turn| router.handle_link_down(NodeId(2), cx, turn));
    let replies = test.call(60, |router, _, cx, turn| router.expire(cx, turn)).replies;
    assert_matches!(replies[..], [(_, Reply::Failed(Failure { outcome: Outcome::Unknown, .. }))]);
}

/// Its connection would repeat it, although the node of that connection may have seen no fault.
#[test]
fn call_without_an_effect_ends_with_its_client_if_any_request_was_held_up_meanwhile() {
    let needs_space = Ok(Bytes::from_static(&[1, 4, 0, 0, 2, 0]));
    let done = Ok(Bytes::from_static(&[1, 0, 1]));
    let refused = Err(Failure::not_applied(FailureReason::Locked, ""));
    let unknown = Err(Failure::unknown(FailureReason::Timeout, ""));
    for (result, held_up_at, is_dismissed) in [
        (&needs_space, 3, true),
        (&refused, 3, true),
        (&refused, 1, false),
        (&done, 3, false),
        (&unknown, 3, false),
    ] {
        let mut test = TestRouter::new(Some(LEADER));
        test.call(held_up_at, |_, _, cx, _| cx.note_held_up());
        let presence = Presence::default();
        presence.note_input(at(2).instant + Duration::from_millis(500));
        presence.note_closed(at(3).instant, None);
        let recipient = Some(Recipient::Client(presence.into()));
        let waiter =
            Waiter { recipient, ..Waiter::new(ReplyTo::Local(ReplyId(1)), at(60).instant) };
        let call = RoutedCall::new(None, true, Bytes::new());
        let jobs =
            test.call(3, |router, _, cx, turn| router.calls.begin(None, waiter, call, cx, turn));
        let ended = test.call(3, |router, _, cx, turn| {
            router.calls.handle_ended(jobs.calls[0].id, result.clone(), cx, turn)
        });
        let expected = if is_dismissed { Err(Failure::client_left()) } else { result.clone() };
        assert_eq!(
            ended.replies,
            [(ReplyId(1), expected.map_or_else(Reply::Failed, Reply::Called))]
        );
    }
}
