//! Reservations delay other writes until their holder commits, and never longer than a second.

use super::driver::{increment_all, key_in, keys_in, quiet, run_for, send, send_with_terms, start};
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::age::Age;
use flotilla_protocol::call::RESERVATION_TIME;
use flotilla_protocol::keyspace::{even_range, shard_of};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::{Privileges, ReservationId};
use flotilla_protocol::transaction::{Part, Reserve, ShardRead, ShardReply};
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::world::{ReplySlot, World};
use flotilla_types::{Check, Expected, Key, Mutation, Operation, OperationResult, Transaction};
use std::sync::Arc;
use std::time::Duration;

const SHARDS: u32 = 2;
const MOMENT: Duration = Duration::from_millis(100);

fn key(shard: u32) -> Key {
    key_in(even_range(shard, SHARDS))
}

fn reserve(id: u64, key: &Key) -> Request {
    let transaction = Transaction::of(vec![Operation::Get(key.clone())]);
    let part = Part { transaction, fingerprint: 0, value_bytes_max: 100 };
    let read =
        ShardRead::Reserve(Reserve { id: ReservationId(id), age: Age(id), needs_rows: true, part });
    Request::ReadShard(shard_of(key, SHARDS).group(), Arc::new(read))
}

/// Returns a check for the row that the reservation has read.
fn acquire(world: &mut World, host: HostNumber, id: u64, key: &Key) -> Check {
    let reply = request(world, host, reserve(id, key), seconds(1));
    let Some(Reply::Shard(ShardReply::Read { vote: Some(vote), .. })) = reply else {
        panic!("not reserved: {reply:?}")
    };
    let expected = match vote.then[0] {
        OperationResult::Value { version, .. } => Expected::Version(version),
        _ => Expected::Exists(false),
    };
    Check { key: key.clone(), expected }
}

fn commit(world: &mut World, host: HostNumber, id: u64, checks: &[Check]) -> ReplySlot {
    let put = |check: &Check| Operation::Write(Mutation::put(check.key.clone(), "100"));
    let then = checks.iter().map(put).collect();
    let transaction = Transaction { checks: checks.to_vec(), then, ..Transaction::default() };
    let terms = Privileges::from(ReservationId(id)).into();
    send_with_terms(world, host, Request::Transaction(Box::new(transaction)), terms, seconds(5))
}

fn has_succeeded(reply: &ReplySlot) -> Option<bool> {
    match reply.borrow().as_ref()? {
        Reply::Transaction(result) => Some(result.succeeded),
        other => panic!("unexpected {other:?}"),
    }
}

fn value(world: &mut World, key: &Key) -> String {
    match request(world, 0, Request::Get { key: key.clone() }, MOMENT) {
        Some(Reply::Value { value, .. }) => value.escape_ascii().to_string(),
        other => panic!("unexpected {other:?}"),
    }
}

#[test]
fn holder_sees_earlier_writes_and_commits_before_later_ones() {
    let mut world = start(quiet(3, SHARDS));
    for host in 0..3 {
        for keys in [vec![key(0)], vec![key(0), key(1)]] {
            send(&mut world, host, Request::Write(Mutation::put(key(0), "1")), seconds(5));
            let checks: Vec<_> = keys.iter().map(|key| acquire(&mut world, host, 1, key)).collect();
            // Enough to fill the coordinator's queue of the key.
            for _ in 0..6 {
                send(&mut world, host, increment_all(keys.clone()), seconds(5));
            }
            run_for(&mut world, MOMENT);
            assert_eq!(value(&mut world, &key(0)), "1", "reads pass, and writes wait");

            let committed = commit(&mut world, host, 1, &checks);
            run_for(&mut world, 3 * MOMENT);
            assert_eq!(has_succeeded(&committed), Some(true));
            assert_eq!(value(&mut world, &key(0)), "106");
        }
    }
}

#[test]
fn reservation_ends_with_its_release_its_time_or_its_node() {
    let mut world = start(quiet(3, SHARDS));
    let leader = leader(&world, GROUP).expect("a leader");
    let holder = (leader + 1) % 3;
    let release = Request::ReadShard(GROUP, Arc::new(ShardRead::Release(ReservationId(1))));
    let endings: [&dyn Fn(&mut World); 3] = [
        &|world| drop(send(world, holder, release.clone(), seconds(1))),
        &|world| run_for(world, RESERVATION_TIME),
        &|world| world.kill(holder, false),
    ];
    for end in endings {
        acquire(&mut world, holder, 1, &key(0));
        let write = send(&mut world, leader, increment_all([key(0)]), seconds(5));
        run_for(&mut world, MOMENT);
        assert_eq!(has_succeeded(&write), None);
        end(&mut world);
        run_for(&mut world, 3 * MOMENT);
        assert_eq!(has_succeeded(&write), Some(true));
    }
}

#[test]
fn holders_that_need_each_others_keys_do_not_deadlock() {
    let mut world = start(quiet(3, SHARDS));
    let in_same_shard = keys_in(even_range(0, SHARDS)).nth(1).expect("a key");
    for other in [in_same_shard, key(1)] {
        let checks = [acquire(&mut world, 0, 0, &key(0)), acquire(&mut world, 1, 1, &other)];
        let commits = [0, 1].map(|id| commit(&mut world, id, id as u64, &checks));
        run_for(&mut world, 2 * MOMENT);
        let mut results = commits.each_ref().map(has_succeeded);
        results.sort();
        assert_eq!(results, [Some(false), Some(true)]);
    }
}
