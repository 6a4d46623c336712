//! Which followers get a new entry, and when.

use super::*;
use crate::store_worker::StoreWorker;
use crate::turn::effect::StoreJob;
use flotilla_storage::store::SimulatedStore;
use flotilla_types::{EntryKind, IdMap, Mutation};

type Sent = IdMap<NodeId, Vec<usize>>;

fn write(test: &mut TestShards, bytes: usize) -> Sent {
    test.serve(
        1,
        SHARD.group,
        Request::Write(Mutation::put(Key::new("k").expect("short"), vec![0; bytes])),
        9,
    );
    test.turn()
}

fn tick(test: &mut TestShards) -> Sent {
    test.shards.tick(0, &test.cx, &mut test.turn);
    test.turn()
}

fn acknowledge(test: &mut TestShards, follower: u64) {
    let last = test.shard().group.last_index();
    test.handle_raft(SHARD.group, accepted(follower, last.0));
}

fn only(node: u64, entries: usize) -> Sent {
    [(NodeId(node), vec![entries])].into()
}

/// A busy leader whose last entry went to node 2 alone.
fn deferring() -> TestShards {
    let mut test = TestShards::leading(2, 1 << 30);
    test.cx.config.busy_writes_per_tick = 1;
    assert_eq!(write(&mut test, 1).len(), 2);
    tick(&mut test);
    acknowledge(&mut test, 2);
    assert_eq!(write(&mut test, 1), only(2, 1));
    test
}

#[test]
fn spare_follower_gets_one_batch_with_the_heartbeat() {
    let mut test = deferring();
    test.handle_raft(SHARD.group, accepted(3, 3));
    let interval = test.cx.config.group.heartbeat_ticks;
    for _ in 2..interval {
        acknowledge(&mut test, 2);
        assert_eq!((tick(&mut test), write(&mut test, 1)), (Sent::new(), only(2, 1)));
    }
    assert_eq!(tick(&mut test), only(3, interval - 1));
}

#[test]
fn stalled_follower_is_replaced_within_two_ticks() {
    let mut test = deferring();
    tick(&mut test);
    write(&mut test, 1);
    assert_eq!(tick(&mut test), only(3, 2));
    acknowledge(&mut test, 3);
    assert_eq!(write(&mut test, 1), only(3, 1));
}

#[test]
fn broken_link_sends_deferred_entries_at_once() {
    let mut test = deferring();
    test.shards.handle_link_down(NodeId(2), true, &test.cx, &mut test.turn);
    assert_eq!(test.turn(), only(3, 1));
}

#[test]
fn nothing_is_deferred_after_the_load_ends() {
    let mut test = deferring();
    acknowledge(&mut test, 2);
    assert_eq!((tick(&mut test), tick(&mut test)), (Sent::new(), only(3, 1)));
    assert_eq!(write(&mut test, 1).len(), 2);
}

#[test]
fn large_entries_are_not_deferred() {
    assert_eq!(write(&mut deferring(), 100_000).len(), 2);
}

/// A busy leader with two writes that wait for the previous batch.
fn batching() -> TestShards {
    let mut test = deferring();
    test.cx.config.busy_writes_per_batch = 1;
    assert_eq!(write(&mut test, 1), only(2, 1));
    assert_eq!((write(&mut test, 1), write(&mut test, 1)), (Sent::new(), Sent::new()));
    test
}

#[test]
fn writes_wait_until_the_previous_batch_is_applied() {
    let mut test = batching();
    let (mut worker, _) = StoreWorker::open(SimulatedStore::new(), None).expect("no faults");
    let state =
        ReplicaState { applied: START, ..ReplicaState::new(Membership::of_voters(members())) };
    worker.run(StoreJob::Create { replica: SHARD, state: Box::new(state) });
    acknowledge(&mut test, 2);
    let Some(StoreJob::Apply(mut runs)) = test.flush().store.pop() else {
        panic!("the batch is committed")
    };
    runs[0].entries = test.shard().group.entries_after(START.0).expect("none is purged");
    test.shards.handle_store(
        worker.run(StoreJob::Apply(runs)).expect("a result"),
        &test.cx,
        &mut test.turn,
    );
    assert_eq!(test.turn(), only(2, 1));
}

#[test]
fn waiting_writes_share_the_sync_of_another_leader() {
    let mut test = batching();
    let position = [START.1.0, START.0.0, START.0.0].map(u64::to_le_bytes).concat();
    let append = message(
        2,
        1,
        &[
            &position,
            &1_u32.to_le_bytes(),
            &2_u64.to_le_bytes(),
            &[EntryKind::Normal as u8],
            &[0; 4],
        ],
    );
    test.handle_raft(GroupId(SHARD.group.0 + 1), append);
    assert_eq!(test.turn(), only(2, 1));
}

#[test]
fn stalled_batch_delays_writes_only_until_the_tick() {
    assert_eq!(tick(&mut batching()), only(2, 1));
}

#[test]
fn no_write_waits_while_the_disk_is_the_limit() {
    let mut test = deferring();
    test.cx.config.busy_writes_per_batch = 1;
    test.shards.handle_disk_pace(true);
    for _ in 0..3 {
        assert_eq!(write(&mut test, 1), only(2, 1));
    }
}
