//! A backlog of merges delays new writes, and no work that was admitted.

use super::replication::append_of_4_000_bytes;
use super::*;
use crate::peers::{MERGE_BACKLOG, Signs};
use crate::turn::effect::StoreJob;
use crate::turn::event::StoreEvent;
use flotilla_protocol::message::{DegradedReason, LeaderCommit, LeaderCommits};
use flotilla_protocol::put_batch::{Put, PutBatch, PutsBuilder};
use flotilla_protocol::recipient::{ClientState, Presence, Recipient};
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::session::SessionStep;
use flotilla_protocol::transaction::{Part, Prepare, ShardWrite, TransactionId};
use flotilla_state_machine::GroupApplied;
use flotilla_storage::store::MergePayments;
use flotilla_types::{Entry, EntryKind, Mutation, Operation, Space, Transaction, WriteTicket};
use std::sync::Arc;

fn put(bytes: usize) -> Request {
    Request::Write(Mutation::put(Key::new("k").expect("short"), vec![0; bytes]))
}

fn refusal() -> Reply {
    Reply::Failed(Failure::not_applied(FailureReason::Overloaded, MERGE_BACKLOG))
}

fn step(step: ShardWrite) -> Request {
    Request::WriteShard(SHARD.group, Arc::new(step))
}

impl TestShards {
    fn serve_for(&mut self, waiter: Waiter, request: Request) {
        let request = LocalRequest { group: SHARD.group, waiter, request, confirmed_by: None };
        self.shards.serve(request, &self.cx, &mut self.turn);
    }

    fn end_backlog(&mut self) {
        self.shards.handle_store(StoreEvent::Merged(None), &self.cx, &mut self.turn);
    }

    /// The sums since the start.
    fn pay(&mut self, merged_bytes: u64, paid_bytes: u64) {
        let payments = Some(MergePayments { merged_bytes, paid_bytes });
        self.shards.handle_store(StoreEvent::Merged(payments), &self.cx, &mut self.turn);
    }

    /// Returns the size of the new entries, in whole thousands of bytes.
    fn propose_waiting(&mut self) -> usize {
        let before = self.shard().group.last_index();
        self.turn();
        let raft = &self.shard().group;
        raft.bytes_between(before, raft.last_index()) / 1_000
    }

    /// Checks the health and the deadlines at this time, and returns the replies.
    fn tick_at(&mut self, seconds: u64) -> Effects {
        let has_merge_backlog = self.shards.has_merge_backlog(&self.cx);
        let signs = Signs { has_merge_backlog, ..Signs::default() };
        self.at(seconds);
        self.cx.peers.watch_own_health(signs, &mut self.turn.effects, self.cx.now);
        self.shards.expire_requests(&self.cx, &mut self.turn);
        self.flush()
    }
}

/// It has just started, and its merges have paid for nothing.
fn leader_in_backlog() -> TestShards {
    let mut test = TestShards::leading(1, 1 << 20);
    test.pay(0, 0);
    test
}

#[test]
fn start_admits_one_write_and_then_only_those_that_are_paid_for() {
    let mut test = leader_in_backlog();
    for id in 0..10 {
        test.serve(id, SHARD.group, put(10_000), 8);
    }
    assert_eq!(test.propose_waiting(), 10);
    let proposed = [9_000, 11_000, 45_000].map(|paid_bytes| {
        test.pay(191 * paid_bytes, paid_bytes);
        test.propose_waiting()
    });
    assert_eq!(proposed, [0, 10, 30]);
    test.end_backlog();
    assert_eq!(test.propose_waiting(), 50, "nothing waits for merges that rest");
}

#[test]
fn replay_is_applied_at_once_and_only_later_rows_are_charged() {
    let entry = |index| Entry {
        index: LogIndex(index),
        term: START.1,
        kind: EntryKind::Normal,
        data: vec![0; 1 << 20].into(),
    };
    let log = RecoveredReplica {
        hard_state: HardState { term: START.1, commit: LogIndex(9), ..HardState::default() },
        start: START,
        entries: (2..=9).map(entry).collect(),
        ..RecoveredReplica::default()
    };
    let state =
        ReplicaState { applied: START, ..ReplicaState::new(Membership::of_voters(members())) };
    let recovered = Recovered { replicas: [(SHARD, log)].into(), ..Recovered::default() };
    let mut test = TestShards::start(recovered, [(SHARD, Ok(state))].into(), NodeConfig::default());
    test.pay(0, 0);
    let jobs = test.flush().store;
    let replay = jobs.iter().find_map(|job| match job {
        StoreJob::Apply(runs) => Some(runs[0].entries.len()),
        _ => None,
    });
    assert_eq!(replay, Some(8));

    let has_room_after_rows = [(); 2].map(|()| {
        let mut result =
            GroupApplied { applied: (LogIndex(9), START.1), ..GroupApplied::new(SHARD) };
        result.effort.extra_row_bytes = 50 << 20;
        test.shards.handle_store(StoreEvent::Applied(vec![result]), &test.cx, &mut test.turn);
        test.shards.budget.merges_awaited_for(test.cx.now.instant).is_none()
    });
    assert_eq!(has_room_after_rows, [true, false]);
}

#[test]
fn waiting_write_is_refused_with_its_cause_also_at_another_node() {
    let mut test = leader_in_backlog();
    test.serve(0, SHARD.group, put(10_000), 60);
    test.turn();
    test.serve(1, SHARD.group, put(1), 8);
    let waiter = Waiter::new(ReplyTo::Peer { node: NodeId(2), id: 7 }, at(8).instant);
    test.serve_for(waiter, put(1));
    test.turn();
    assert_eq!(test.tick_at(0).replies, []);
    test.hear_peers_at(6);
    test.pay(191, 1);
    let Effects { replies, messages, .. } = test.tick_at(6);
    assert_eq!(replies, [(ReplyId(1), refusal())]);
    let forwarded = messages.into_iter().find_map(|(_, message)| match message {
        PeerMessage::Reply { id: 7, reply, .. } => Some(reply),
        _ => None,
    });
    assert_eq!(forwarded, Some(refusal()));
}

#[test]
fn waiting_writes_of_a_client_that_has_left_never_enter_the_log() {
    for has_tick in [false, true] {
        let mut test = leader_in_backlog();
        test.serve(0, SHARD.group, put(10_000), 8);
        let [leaving, closing] = [(); 2].map(|()| Arc::<Presence>::default());
        let clients = [&leaving, &closing].map(|one| Recipient::Client(Arc::clone(one)));
        let mut puts = PutsBuilder::default();
        for key in [b"a", b"b"] {
            puts.push(Put { key, value: &[0; 1_000], ttl: None });
        }
        let batch = PutBatch::new(puts.finish(Space::DEFAULT), 2);
        for (id, recipient, request) in [
            (1, clients[0].clone(), put(1_000)),
            (
                2,
                Recipient::Several(clients.clone().into()),
                Request::PutBatch(SHARD.group, batch.into()),
            ),
            (3, clients[1].clone(), put(4_000)),
        ] {
            let waiter = Waiter::new(ReplyTo::Local(ReplyId(id)), at(8).instant);
            test.serve_for(
                Waiter { recipient: Some(recipient), may_write: true, ..waiter },
                request,
            );
        }
        assert_eq!(test.propose_waiting(), 10);
        leaving.advance_to(ClientState::TimedOut);
        closing.advance_to(ClientState::Closed);
        let refusals = [1, 2].map(|id| (ReplyId(id), Reply::Failed(Failure::client_left())));
        if has_tick {
            assert_eq!(test.tick_at(1).replies, refusals);
        }
        test.end_backlog();
        assert_eq!(test.propose_waiting(), 4);
    }
}

#[test]
fn settlement_refuses_the_waiting_writes_with_its_tickets_at_once() {
    let ticket = |node, run, number| WriteTicket { node, run, group: SHARD.group, number, done: 5 };
    let peer = NodeId(2);
    let mut test = leader_in_backlog();
    test.serve(0, SHARD.group, put(10_000), 8);
    let tickets = [(peer, 1, 4), (peer, 1, 6), (peer, 1, 5), (peer, 2, 6), (NodeId(3), 1, 6)];
    for (id, (node, run, number)) in (0..).zip(tickets) {
        let waiter = Waiter::new(ReplyTo::Peer { node, id }, at(8).instant);
        test.serve_for(Waiter { ticket: Some(ticket(node, run, number)), ..waiter }, put(10_000));
    }
    test.turn();
    let settle = SessionStep::Settle { next: ticket(peer, 1, 7), numbers: vec![6] };
    test.serve(1, SHARD.group, step(ShardWrite::Session(settle)), 8);
    let replies = test.flush().messages.into_iter().filter_map(|(_, message)| match message {
        PeerMessage::Reply { id, reply, .. } => Some((id, reply)),
        _ => None,
    });
    let refusals = [0, 1].map(|id| (id, Reply::Failed(Failure::ticket_refused(peer, 5))));
    assert_eq!(Vec::from_iter(replies), refusals);
    test.end_backlog();
    assert_eq!(test.propose_waiting(), 30);
}

#[test]
fn read_does_not_wait_for_the_writes_that_do() {
    let mut test = leader_in_backlog();
    test.serve(0, SHARD.group, put(1 << 20), 8);
    test.serve(1, SHARD.group, put(1), 8);
    test.turn();
    test.shard().fake_applied_index(LogIndex(2));
    let waiter = Waiter::new(ReplyTo::Local(ReplyId(2)), at(8).instant);
    let confirmed_by = Some((NodeId(2), Term(2)));
    let request = LocalRequest { group: SHARD.group, waiter, request: get(), confirmed_by };
    test.shards.serve(request, &test.cx, &mut test.turn);
    assert_eq!(test.flush().reads.len(), 1);
}

#[test]
fn merges_without_progress_count_as_a_slow_disk() {
    let mut test = leader_in_backlog();
    test.serve(0, SHARD.group, put(1 << 20), 8);
    test.turn();
    test.shards.apply.release(test.shards.apply.unapplied_bytes());
    let signs = [4, 5].map(|seconds| {
        let TestShards { shards, cx, .. } = test.at(seconds);
        (shards.has_merge_backlog(cx), shards.oldest_apply_job(cx).is_some())
    });
    assert_eq!(signs, [(true, false), (false, true)]);
}

#[test]
fn follower_catches_up_on_a_loan_that_only_merges_since_its_start_grant() {
    for (merged_bytes, last) in [(0, 2), (32 * 18_000, 69), (u64::MAX, 200)] {
        let mut test = TestShards::following(NodeConfig::default(), 1);
        test.pay(merged_bytes, 0);
        test.handle_raft(SHARD.group, heartbeat(2));
        test.turn();
        for index in 2..=200 {
            test.handle_raft(SHARD.group, append_of_4_000_bytes(index, 200));
        }
        assert_eq!(test.shard().group.last_index(), LogIndex(last));
        test.pay(merged_bytes, 1 << 20);
        assert_eq!(test.shard().group.last_index(), LogIndex(200));
    }
}

#[test]
fn follower_that_merges_hold_back_is_ready_once_it_has_the_entries_that_it_missed() {
    let mut test = TestShards::following(NodeConfig::default(), 1);
    test.at(1).handle_raft(SHARD.group, heartbeat(2));
    test.turn();
    let commit = LogIndex(1_000);
    let groups =
        vec![LeaderCommit { group: SHARD.group, term: Term(2), commit, unconfirmed_ms: 0 }];
    let commits = LeaderCommits { sent_at: at(1).instant, receiver_clock: at(1).instant, groups };
    test.shards.handle_commits(NodeId(2), commits, &test.cx, &mut test.turn);
    test.hear_peers_at(10);
    let signs = Signs { has_merge_backlog: true, ..Signs::default() };
    test.cx.peers.watch_own_health(signs, &mut test.turn.effects, test.cx.now);
    assert!(!test.shards.has_caught_up(&test.cx));
    test.shard().fake_applied_index(commit);
    assert!(test.shards.has_caught_up(&test.cx));
}

#[test]
fn debt_of_a_follower_leaves_a_part_of_the_payments_to_its_own_shards() {
    let mut test = TestShards::leading(2, 1 << 20);
    let other = GroupId(SHARD.group.0 + 1);
    test.pay(u64::MAX, 0);
    test.handle_raft(other, heartbeat(2));
    for index in 2..=500 {
        test.handle_raft(other, append_of_4_000_bytes(index, 500));
    }
    test.turn();
    for id in 0..3 {
        test.serve(id, SHARD.group, put(10_000), 8);
    }
    let proposed = [0, 70_000, 90_000].map(|paid_bytes| {
        test.pay(u64::MAX, paid_bytes);
        test.propose_waiting()
    });
    assert_eq!(proposed, [10, 0, 10]);
}

#[test]
fn leader_keeps_few_writes_in_flight_if_it_needs_a_follower_with_a_backlog() {
    for (followers, expected) in [(&[2][..], 1_000..1_010), (&[2, 3], 60..130)] {
        let mut test = TestShards::leading(1, 1 << 20);
        let report = |test: &mut TestShards, seconds| {
            test.hear_peers_at(seconds);
            for follower in followers {
                let now = test.cx.now.instant;
                test.cx.peers.handle_degraded(NodeId(*follower), DegradedReason::MergeBacklog, now);
            }
        };
        report(&mut test, 0);
        for id in 0..100 {
            test.serve(id, SHARD.group, put(10_000), 8);
        }
        let proposed = test.propose_waiting();
        assert!(expected.contains(&proposed), "{proposed}");
        test.tick_at(0);
        report(&mut test, 8);
        let replies = test.tick_at(8).replies;
        let names_merges = |(_, reply): &&(ReplyId, Reply)| match reply {
            Reply::Failed(failure) => failure.detail == MERGE_BACKLOG,
            _ => false,
        };
        assert_eq!(replies.len(), 100);
        assert_eq!(replies.iter().filter(names_merges).count(), 100 * (followers.len() - 1));
    }
}

#[test]
fn locks_do_not_wait_long_for_merges() {
    let id = |number| TransactionId { coordinator: NodeId(2), run: 1, number };
    let prepare = |number, key| {
        let put = Operation::Write(Mutation::put(Key::new(key).expect("short"), "v"));
        let part = Part { transaction: Transaction::of(vec![put]), ..Part::default() };
        let participants = vec![SHARD.group];
        step(ShardWrite::Prepare(Prepare { id: id(number), participants, part, unused: false }))
    };
    let sweep = step(ShardWrite::Session(SessionStep::Sweep));
    for (earlier, refused, last_index) in [(vec![], 0, 4), (vec![put(1), sweep, put(1)], 2, 5)] {
        let mut test = leader_in_backlog();
        test.serve(0, SHARD.group, put(1 << 20), 60);
        for request in earlier {
            test.serve(3, SHARD.group, request, 8);
        }
        test.serve(1, SHARD.group, prepare(1, "a"), 8);
        test.serve(4, SHARD.group, put(1), 8);
        test.turn();
        let mut replies = Vec::new();
        let last_indexes = [0, 1, 2].map(|seconds| {
            test.at(seconds);
            test.shards.expire_requests(&test.cx, &mut test.turn);
            replies.extend(test.flush().replies);
            test.shard().group.last_index().0
        });
        assert_eq!(last_indexes, [3, 3, last_index]);
        assert_eq!(replies, vec![(ReplyId(3), refusal()); refused]);

        test.serve(2, SHARD.group, prepare(2, "b"), 8);
        assert_eq!(test.flush().replies, [(ReplyId(2), refusal())]);
    }
}
