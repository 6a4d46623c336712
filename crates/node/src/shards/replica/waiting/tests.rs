//! The waiting requests of a lone leader, without a node, a log or a store.

use crate::fixtures::{SHARD, at, context};
use crate::shards::replica::Replica;
use crate::shards::replica::clients::Waiting;
use crate::shards::replica::waiting::Wake;
use crate::shards::requests::scan::ScanParts;
use crate::shards::requests::transactions::drive_transactions;
use crate::shards::tests::TestShards;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::event::ReplyId;
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::age::Age;
use flotilla_protocol::request::{FailureReason, Reply, Request};
use flotilla_protocol::terms::ReservationId;
use flotilla_protocol::transaction::{
    Decision, Part, Prepare, Reserve, ShardRead, ShardWrite, TransactionId,
};
use flotilla_types::{
    Edit, GroupId, IdSet, Instant, Key, LimitFactor, Mutation, NodeId, Operation, Outcome,
    Transaction,
};
use std::sync::Arc;

const RESERVATION: ReservationId = ReservationId(7);
const TRANSACTION: TransactionId = TransactionId { coordinator: NodeId(1), run: 1, number: 1 };

struct LoneLeader {
    replica: Replica,
    cx: Context,
    turn: Turn,
}

impl LoneLeader {
    fn new() -> LoneLeader {
        let cx = context();
        let replica = Replica::lone_leader(&cx);
        LoneLeader { replica, cx, turn: Turn::default() }
    }

    /// The request has time until second 10.
    fn admit(&mut self, request: Request) {
        let to = ReplyTo::Local(ReplyId(self.turn.next_number()));
        let request = Waiting::Request(Waiter::new(to, at(10).instant), request.into());
        self.replica.admit(request, &mut ScanParts::default(), &self.cx, &mut self.turn);
    }

    fn reserve(&mut self, name: &str) {
        self.admit(reserve(name));
    }

    fn lock(&mut self, name: &str) {
        let prepare = Prepare {
            id: TRANSACTION,
            participants: vec![SHARD.group],
            part: part(name),
            unused: false,
        };
        self.replica.waiting.locks.note_prepared(&prepare, None, self.cx.now.instant);
    }

    fn wake(&mut self, cause: Wake) {
        self.replica.wake(cause, &mut ScanParts::default(), &self.cx, &mut self.turn);
    }

    fn tick_at(&mut self, seconds: u64) {
        self.cx.now = at(seconds);
        self.replica.expire(&mut ScanParts::default(), &self.cx, &mut self.turn);
    }

    /// The keys of the writes that may be proposed.
    fn admitted(&self) -> Vec<Key> {
        self.replica.clients.pending_keys().cloned().collect()
    }
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).expect("short")
}

fn part(name: &str) -> Part {
    Part { transaction: Transaction::of(vec![Operation::Head(key(name))]), ..Part::default() }
}

fn put(name: &str) -> Request {
    Request::Write(Mutation::put(key(name), "v"))
}

fn reserve(name: &str) -> Request {
    let reserve = Reserve { id: RESERVATION, age: Age(1), needs_rows: true, part: part(name) };
    Request::ReadShard(SHARD.group, ShardRead::Reserve(reserve).into())
}

/// It fills the lane of costly rewrites.
fn large_rewrite(name: &str) -> Request {
    let edit =
        Edit::Splice { offset: Some(32 << 20), bytes: "v".into(), value_bytes_max: u32::MAX };
    Request::Write(Mutation::edit(key(name), edit))
}

#[test]
fn locked_key_is_neither_read_nor_written_until_its_transaction_ends() {
    let mut leader = LoneLeader::new();
    leader.lock("a");
    for request in [put("a"), Request::Get { key: key("a") }, put("b")] {
        leader.admit(request);
    }
    leader.wake(Wake::Applied { may_free_keys: true });
    assert_eq!(leader.admitted(), [key("b")]);
    assert!(leader.turn.effects.reads.is_empty());

    leader.replica.waiting.locks.update(TRANSACTION, None, None, Instant::ZERO);
    leader.wake(Wake::Applied { may_free_keys: true });
    assert_eq!(leader.admitted(), [key("b"), key("a")]);
    assert_eq!(leader.turn.effects.reads.len(), 1);
}

#[test]
fn prepare_passes_a_decision_and_a_get_waits_for_one_holder() {
    let mut leader = LoneLeader::new();
    leader.lock("a");
    let id = TransactionId { number: 2, ..TRANSACTION };
    let next = Prepare { id, participants: vec![SHARD.group], part: part("a"), unused: false };
    let step = |step| Request::WriteShard(SHARD.group, Arc::new(step));
    leader.admit(step(ShardWrite::Prepare(next.clone())));
    let replies = &leader.turn.effects.replies[..];
    let [(_, Reply::Failed(failure))] = replies else { panic!("{replies:?}") };
    assert_eq!(failure.reason, FailureReason::Locked);
    leader.admit(step(ShardWrite::Resolve(TRANSACTION, Some(Decision::Abort))));
    leader.admit(step(ShardWrite::Prepare(next.clone())));
    assert_eq!(leader.admitted(), [key("a")]);
    assert_eq!(leader.replica.refusable_requests().count(), 0);
    leader.admit(Request::Get { key: key("a") });
    assert!(leader.turn.effects.reads.is_empty());

    leader.replica.waiting.locks.update(TRANSACTION, None, None, Instant::ZERO);
    leader.replica.waiting.locks.note_prepared(&next, None, Instant::ZERO);
    leader.wake(Wake::Applied { may_free_keys: true });
    assert_eq!(leader.turn.effects.reads.len(), 1);
    leader.admit(Request::Get { key: key("a") });
    assert_eq!(leader.turn.effects.reads.len(), 1);
}

#[test]
fn waiting_write_is_refused_before_its_deadline() {
    let mut leader = LoneLeader::new();
    leader.lock("a");
    leader.admit(put("a"));
    leader.tick_at(8);
    assert!(leader.turn.effects.replies.is_empty());
    leader.tick_at(9);
    let replies = &leader.turn.effects.replies[..];
    let [(_, Reply::Failed(failure))] = replies else { panic!("{replies:?}") };
    assert_eq!((failure.reason, failure.outcome), (FailureReason::Locked, Outcome::NotApplied));
}

#[test]
fn reservation_delays_writes_until_it_is_released_or_expires() {
    let release = |leader: &mut LoneLeader| leader.wake(Wake::Released(RESERVATION));
    let expire = |leader: &mut LoneLeader| leader.tick_at(8);
    for end in [release, expire] {
        let mut leader = LoneLeader::new();
        leader.reserve("a");
        leader.admit(put("a"));
        assert!(leader.admitted().is_empty());
        end(&mut leader);
        assert_eq!(leader.admitted(), [key("a")]);
        assert_eq!(leader.replica.waiting.held_bytes(), 0);
    }
}

#[test]
fn rewrite_waits_for_its_lane_while_puts_pass() {
    let mut leader = LoneLeader::new();
    for request in [large_rewrite("a"), large_rewrite("b"), put("c")] {
        leader.admit(request);
    }
    assert_eq!(leader.admitted(), [key("a"), key("c")]);
    leader.replica.clients.remove_writes(|_| true);
    leader.wake(Wake::Applied { may_free_keys: false });
    assert_eq!(leader.admitted(), [key("b")]);
}

#[test]
fn dismissed_replica_routes_pending_delayed_and_queued_writes() {
    let mut leader = LoneLeader::new();
    leader.lock("c");
    for request in [large_rewrite("a"), large_rewrite("b"), put("c")] {
        leader.admit(request);
    }
    leader.replica.dismiss(&mut leader.turn);
    let routed = leader.turn.follow_ups.iter().filter(|one| matches!(one, FollowUp::Route { .. }));
    assert_eq!(routed.count(), 3);
}

#[test]
fn large_prepared_transaction_refuses_only_other_large_ones() {
    let mut leader = LoneLeader::new();
    leader.cx.config.memory.waiting_bytes = 1 << 20;
    let prepare = |number, name, bytes| {
        let put = Operation::Write(Mutation::put(key(name), vec![0; bytes]));
        Prepare {
            id: TransactionId { number, ..TRANSACTION },
            participants: vec![SHARD.group],
            part: Part { transaction: Transaction::of(vec![put]), ..Part::default() },
            unused: false,
        }
    };
    let large = prepare(2, "b", 2 << 20);
    let small = prepare(3, "c", 100);
    let locks = &mut leader.replica.waiting.locks;
    locks.lock(&prepare(1, "a", 2 << 20), leader.cx.now.instant);
    assert!(locks.is_full_for(&large, LimitFactor::ONE, &leader.cx));
    assert!(!locks.is_full_for(&small, LimitFactor::ONE, &leader.cx));
    let later = at(1_000).instant;
    assert_eq!(locks.stuck_bytes_for(&large, later), locks.bytes());
    assert_eq!(locks.stuck_bytes_for(&small, later), 0);
    locks.note_decided(TRANSACTION);
    assert!(!locks.is_full_for(&large, LimitFactor::ONE, &leader.cx));
}

/// The second in which a leader finishes a transaction that was prepared in second 5. It has never
/// reached the coordinator.
fn second_of_takeover(before_apply: impl FnOnce(&mut LoneLeader, &Prepare)) -> Option<u64> {
    let mut leader = LoneLeader::new();
    let id = TransactionId { coordinator: NodeId(2), ..TRANSACTION };
    let prepare = Prepare { id, participants: vec![SHARD.group], part: part("a"), unused: false };
    leader.cx.now = at(5);
    before_apply(&mut leader, &prepare);
    leader.replica.waiting.locks.note_prepared(&prepare, None, at(5).instant);
    (5..20).find(|second| {
        leader.cx.now = at(*second);
        leader.replica.waiting.drive_transactions(&IdSet::new(), &leader.cx, &mut leader.turn);
        leader.turn.follow_ups.iter().any(|next| matches!(next, FollowUp::Finish(..)))
    })
}

#[test]
fn prepare_that_came_through_a_relay_is_left_to_its_coordinator() {
    let second = second_of_takeover(|leader, prepare| {
        leader.admit(Request::WriteShard(SHARD.group, ShardWrite::Prepare(prepare.clone()).into()));
    });
    assert_eq!(second, Some(7));
}

/// A prepare that has come through the log does not show that its coordinator has a relay.
#[test]
fn inherited_prepare_of_an_unreachable_coordinator_is_finished_at_once() {
    assert_eq!(second_of_takeover(|_, _| {}), Some(5));
}

#[test]
fn read_of_a_locked_key_waits_for_a_long_election_in_another_participant() {
    let mut test = TestShards::leading(2, 1 << 20);
    let leaderless = GroupId(2);
    let record = test.cx.control.groups[&SHARD.group].clone();
    test.cx.control.groups.insert(leaderless, record);
    let participants = vec![SHARD.group, leaderless];
    let prepare = Prepare { id: TRANSACTION, participants, part: part("a"), unused: false };
    test.shard().waiting.locks.note_prepared(&prepare, None, Instant::ZERO);
    let is_refused_at = |second| {
        test.hear_peers_at(second);
        let TestShards { shards, cx, turn } = &mut test;
        drive_transactions(&mut shards.replicas, cx, turn);
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(second)), at(10).instant);
        let get = Waiting::Request(waiter, Request::Get { key: key("a") }.into());
        let replica = shards.replicas.get_mut(&SHARD.group).unwrap();
        replica.admit(get, &mut ScanParts::default(), cx, turn);
        turn.effects.replies.iter().any(|(_, reply)| matches!(reply, Reply::Failed(_)))
    };
    assert_eq!([3, 4].map(is_refused_at), [false, true]);
}

/// Holders reserve one key in each of two shards, and release both once they have their answers.
/// The requests arrive in every order, and no timer runs.
#[test]
fn reservations_never_deadlock_and_the_oldest_never_waits() {
    const HOLDERS: u64 = 3;
    for mut order in 0..(1..=2 * HOLDERS as usize).product() {
        let mut shards = [LoneLeader::new(), LoneLeader::new()];
        let mut unsent = Vec::from_iter((0..HOLDERS).flat_map(|holder| [(holder, 0), (holder, 1)]));
        let is_granted = |shard: &LoneLeader, holder| {
            let mut replies = shard.turn.effects.replies.iter();
            replies.any(|(to, reply)| to.0 == holder && matches!(reply, Reply::Shard(_)))
        };
        while let count @ 1.. = unsent.len() {
            let (holder, at) = unsent.remove(order % count);
            order /= count;
            let reserve = Reserve {
                id: ReservationId(holder),
                age: Age(holder),
                needs_rows: false,
                part: part("a"),
            };
            let request = Request::ReadShard(SHARD.group, ShardRead::Reserve(reserve).into());
            let waiter = Waiter::new(ReplyTo::Local(ReplyId(holder)), self::at(10).instant);
            let LoneLeader { replica, cx, turn } = &mut shards[at];
            replica.admit(
                Waiting::Request(waiter, request.into()),
                &mut ScanParts::default(),
                cx,
                turn,
            );
            assert!(holder > 0 || is_granted(&shards[at], holder));
        }
        for holder in 0..HOLDERS {
            for shard in &mut shards {
                assert!(is_granted(shard, holder), "it waits for a younger one");
                shard.wake(Wake::Released(ReservationId(holder)));
            }
        }
        assert!(shards.iter().all(|shard| shard.replica.waiting.held_bytes() == 0));
    }
}

#[test]
fn release_ends_a_reservation_that_still_waits() {
    let mut leader = LoneLeader::new();
    leader.lock("a");
    leader.reserve("a");
    leader.wake(Wake::Released(RESERVATION));
    assert_eq!((leader.replica.waiting.lock_waiters(), leader.turn.effects.replies.len()), (0, 1));
}

#[test]
fn waiting_reservation_ends_with_its_node() {
    let mut leader = LoneLeader::new();
    leader.cx.peers.handle_link_up(NodeId(2), Instant::ZERO);
    leader.lock("a");
    let waiter = Waiter::new(ReplyTo::Peer { node: NodeId(2), id: 1 }, at(10).instant);
    let request = reserve("a");
    let LoneLeader { replica, cx, turn } = &mut leader;
    replica.admit(Waiting::Request(waiter, request.into()), &mut ScanParts::default(), cx, turn);
    assert_eq!(leader.replica.waiting.lock_waiters(), 1);
    leader.cx.peers.handle_link_down(NodeId(2), Instant::ZERO);
    leader.tick_at(3);
    assert_eq!(leader.replica.waiting.lock_waiters(), 0);
}
