//! A node keeps to its shares of the memory.

use super::*;
use crate::turn::event::StoreEvent;
use flotilla_protocol::request::{FailureReason, Reply};
use flotilla_protocol::terms::{Relief, Terms};
use flotilla_state_machine::IdempotencyUsage;
use flotilla_types::{Change, Mutation, Outcome, RequestId, Timestamp};

fn put(bytes: usize) -> Request {
    Request::Write(Mutation::put(Key::new("k").expect("short"), vec![0; bytes]))
}

fn is_overloaded(reply: &Reply) -> bool {
    let Reply::Failed(failure) = reply else { return false };
    failure.reason == FailureReason::Overloaded && failure.outcome == Outcome::NotApplied
}

/// A leader whose applied entries fill their share, while a checkpoint runs.
fn full_leader() -> TestShards {
    let mut test = TestShards::leading(1, 1 << 20);
    test.propose(MemoryBudget::of(4 << 20).entry_bytes());
    test.handle_raft(SHARD.group, accepted(2, 3));
    test.turn();
    test.shard().group.on_applied(LogIndex(3));
    test.shards.apply.release(test.shards.apply.unapplied_bytes());
    test.cx.config.memory = MemoryBudget::of(4 << 20);
    test.shards.store.checkpoints.begin(Instant::ZERO);
    test.shards.budget.count(&test.shards.replicas, &test.cx);
    test
}

#[test]
fn write_waits_for_the_checkpoint_that_makes_room() {
    let mut test = full_leader();
    test.serve(0, SHARD.group, put(1), 8);
    assert!(test.flush().log.is_none());
    assert!(
        test.shards.oldest_apply_job(&test.cx).is_some(),
        "a long wait makes the node degraded"
    );
    let persisted = StoreEvent::Persisted([(SHARD, LogIndex(3))].into());
    test.shards.handle_store(persisted, &test.cx, &mut test.turn);
    test.turn();
    assert_eq!(test.shard().group.last_index(), LogIndex(4));
}

#[test]
fn held_write_is_refused_before_its_deadline() {
    let mut test = full_leader();
    test.serve(0, SHARD.group, put(1), 8);
    let refusals = [0, 5, 6].map(|seconds| {
        test.at(seconds);
        test.shards.expire_requests(&test.cx, &mut test.turn);
        test.flush().replies.iter().filter(|(_, reply)| is_overloaded(reply)).count()
    });
    assert_eq!(refusals, [0, 0, 1]);
}

#[test]
fn surplus_of_forwarded_writes_is_refused_and_small_ones_stay() {
    let mut test = full_leader();
    for (id, bytes) in (0..).zip([1 << 20, 1 << 20, 1, 1 << 20, 1]) {
        let waiter = Waiter::new(ReplyTo::Peer { node: NodeId(2), id }, at(8).instant);
        let request =
            LocalRequest { group: SHARD.group, waiter, request: put(bytes), confirmed_by: None };
        test.shards.serve(request, &test.cx, &mut test.turn);
    }
    let refused = test.flush().messages.into_iter().filter_map(|(_, message)| match message {
        PeerMessage::Reply { id, reply, .. } if is_overloaded(&reply) => Some(id),
        _ => None,
    });
    assert_eq!(refused.collect::<Vec<_>>(), [1, 3]);
}

#[test]
fn idempotency_keys_are_refused_until_a_write_would_free_some() {
    let is_refused = |request_id, frees_at| {
        let mut test = TestShards::leading(1, 1 << 20);
        let bytes = test.cx.config.memory.idempotency_bytes + 1;
        test.shard().fake_applied(|result| {
            result.idempotency = IdempotencyUsage { bytes, frees_at, ..Default::default() }
        });
        test.shards.budget.count(&test.shards.replicas, &test.cx);
        let put = Mutation { request_id, ..Mutation::put(Key::new("k").expect("short"), "v") };
        let replica = &test.shards.replicas[&SHARD.group];
        test.shards
            .budget
            .lack_of_memory(replica, &Request::Write(put), &test.shards.replicas, &test.cx)
            .is_some()
    };
    assert!(is_refused(Some(RequestId(1)), Timestamp(u64::MAX)));
    assert!(!is_refused(Some(RequestId(1)), Timestamp(0)));
    assert!(!is_refused(None, Timestamp(u64::MAX)));
}

#[test]
fn delete_passes_on_a_full_disk_although_the_checkpoint_does_not_end() {
    let mut test = full_leader();
    test.shards.handle_disk_room(true, &mut test.turn);
    let delete = Mutation::new(Key::new("k").expect("short"), Change::Delete);
    test.serve(0, SHARD.group, Request::Write(delete), 8);
    test.turn();
    assert_eq!(test.shard().group.last_index(), LogIndex(4));
}

#[test]
fn removals_leave_the_end_of_the_reserve_to_deletes() {
    for (is_spent, expected) in [(false, [1, 0, 0]), (true, [1, 1, 0])] {
        let delete = Request::Write(Mutation::new(Key::new("k").expect("short"), Change::Delete));
        let writes = [(put(1), Relief::None), (put(1), Relief::Removal), (delete, Relief::None)];
        let refusals = writes.map(|(request, relief)| {
            let mut test = TestShards::leading(1, 1 << 20);
            test.shards.handle_disk_room(true, &mut test.turn);
            test.shards.handle_disk_reserve(is_spent);
            let mut waiter = Waiter::new(ReplyTo::Local(ReplyId(0)), at(8).instant);
            waiter.terms = Terms { relief, ..Terms::default() }.into();
            let request = LocalRequest { group: SHARD.group, waiter, request, confirmed_by: None };
            test.shards.serve(request, &test.cx, &mut test.turn);
            test.turn.stats.refused
        });
        assert_eq!(refusals, expected);
    }
}
