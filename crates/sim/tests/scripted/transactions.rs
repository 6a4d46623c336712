//! Transactions with dead nodes, with contention, and with a shard that has no quorum.

use super::{leader, request, seconds};
use flotilla_node::{Event, NodeConfig};
use flotilla_protocol::keyspace::shard_of;
use flotilla_protocol::request::{FailureReason, Reply, Request};
use flotilla_sim::scenario::{Family, Latency, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict::views;
use flotilla_sim::world::{Load, World};
use flotilla_types::{
    Change, GroupId, Key, Mutation, Operation, OperationResult, Outcome, ShardId, Transaction, Ttl,
};
use std::assert_matches;
use std::time::Duration;

const STEP: Duration = Duration::from_millis(2);

/// Three nodes, each of which leads one shard.
fn cluster(replicas: u32) -> World {
    let mut scenario = Scenario::draw(1, None, Some(Family::Transactions));
    scenario.hosts = 3;
    scenario.grows = false;
    scenario.shards = 3;
    scenario.replicas = replicas;
    scenario.workload.clients = 0;
    scenario.tellers = 0;
    scenario.drift_ppm_max = 0;
    scenario.node = NodeConfig::default();
    scenario.node.shard_rules = None;
    scenario.link = Latency { min_us: 50, max_us: 1_000 };
    let mut world = World::new(1, scenario, Lines::Dropped);
    world.healed = true;
    world.load = Load::Nothing;
    world.run_until(world.now + seconds(15));
    assert!((0..3).all(|host| (1..=3).any(|group| leader(&world, GroupId(group)) == Some(host))));
    world
}

fn key_in(shard: u32) -> Key {
    (0..)
        .map(|number| Key::new(format!("k{number}")).expect("a key"))
        .find(|key| shard_of(key, 3) == ShardId(shard))
        .expect("endless")
}

fn on_all_shards(operation: fn(Key) -> Operation) -> Request {
    Request::Transaction(Box::new(Transaction::of((0..3).map(key_in).map(operation).collect())))
}

fn put(key: Key) -> Operation {
    Operation::Write(Mutation::put(key, "new"))
}

#[test]
fn keys_are_free_within_a_second_after_a_node_dies_at_any_message() {
    // Node 0 is the coordinator.
    for victim in [0, 1] {
        let mut outcomes = Vec::new();
        for messages in 0..40 {
            let mut world = cluster(3);
            world.last_messages = Some((victim, messages));
            let reply = request(&mut world, 0, on_all_shards(put), Duration::from_millis(150));
            let end = world.now + seconds(2);
            while world.last_messages != Some((victim, 0)) && world.now < end {
                world.run_until(world.now + STEP);
            }
            if world.now >= end {
                break;
            }
            world.run_until(world.now + STEP);
            let (peer, died) = (world.hosts[victim].node_id().expect("it runs"), world.now);
            world.kill(victim, false);
            (0..3).for_each(|host| world.deliver(host, Event::LinkDown { peer, refused: true }));

            let read = request(&mut world, 2, on_all_shards(Operation::Get), seconds(1));
            let Some(Reply::Transaction(read)) = read else {
                panic!("n{victim} after {messages} messages: {read:?}")
            };
            let written =
                read.results.iter().filter(|result| **result != OperationResult::Absent).count();
            assert!(
                written == 3 || (written == 0 && !matches!(reply, Some(Reply::Transaction(_)))),
                "{reply:?}, then {read:?}"
            );
            assert!(!world.has_locks() && world.violation.is_none());
            outcomes.push((written, world.now.since(died).as_millis()));
        }
        println!(
            "node {victim}: keys written, and milliseconds until they were free: {outcomes:?}"
        );
        assert!(
            outcomes.iter().any(|(written, _)| *written == 0)
                && outcomes.iter().any(|(written, _)| *written == 3)
        );
    }
}

#[test]
fn each_transfer_of_64_clients_on_10_accounts_commits_in_time() {
    let (mut world, mut sent) = (cluster(3), 0);
    while sent < 1_000 {
        while world.requests_in_flight < 64 {
            let order = world.bank.choose_transfer(world.now, &mut world.rng.clients);
            world.send_order(order, sent % 3, seconds(5));
            sent += 1;
        }
        world.run_until(world.now + STEP);
    }
    world.wait_until_converged();
    assert_eq!((world.bank.committed(), world.check_bank(), world.violation), (sent, Ok(()), None));
}

#[test]
fn keys_stay_locked_while_a_participant_is_down() {
    let mut world = cluster(1);
    let [first, second] = [1, 2].map(|group| leader(&world, GroupId(group)).expect("a leader"));
    let ttl = Ttl::For(seconds(1));
    request(
        &mut world,
        first,
        Request::Write(Mutation::put_with_ttl(key_in(0), "", ttl)),
        seconds(1),
    );
    let neighbour = Key::new([b"{", key_in(0).as_bytes(), b"}"].concat()).expect("a key");
    let ttl = Ttl::For(seconds(2));
    request(
        &mut world,
        first,
        Request::Write(Mutation::put_with_ttl(neighbour, "", ttl)),
        seconds(1),
    );
    world.last_messages = Some((second, 0));
    request(&mut world, first, on_all_shards(put), Duration::from_millis(200));
    world.kill(second, false);
    world.run_until(world.now + seconds(3));

    let keys = world.hosts[first].running().map(|running| running.node.stats().keys);
    assert_eq!(keys, Some(1), "other keys still expire");

    let began = world.now;
    let Some(Reply::Failed(failure)) =
        request(&mut world, first, Request::Write(Mutation::put(key_in(0), "")), seconds(9))
    else {
        panic!("no error")
    };
    assert_eq!((failure.reason, failure.outcome), (FailureReason::Locked, Outcome::NotApplied));
    assert!(
        failure.detail.contains("waits for s1") && world.now.since(began) < seconds(1),
        "{}",
        failure.detail
    );
    let stale = request(&mut world, first, Request::GetStale { key: key_in(0) }, seconds(1));
    assert_matches!(stale, Some(Reply::Stale { lag_ms: 3_000.., .. }));

    world.last_messages = None;
    world.heal();
    world.wait_until_converged();
    assert!(views(&world).iter().all(|(_, view)| view.prepared == 0));
    assert_matches!(
        request(&mut world, first, Request::Get { key: key_in(0) }, seconds(1)),
        Some(Reply::Value { .. })
    );
}

#[test]
fn large_values_are_returned_before_they_are_deleted() {
    for shards in [1, 3] {
        let mut world = cluster(3);
        for shard in 0..shards {
            request(
                &mut world,
                0,
                Request::Write(Mutation::put(key_in(shard), vec![0; 20_000 << (2 * shard)])),
                seconds(5),
            );
        }
        let take = |key: Key| {
            [Operation::Get(key.clone()), Operation::Write(Mutation::new(key, Change::Delete))]
        };
        let take_all = Request::Transaction(Box::new(Transaction::of(
            (0..shards).map(key_in).flat_map(take).collect(),
        )));
        let [first, second] = [1, 2].map(|host| {
            request(&mut world, host, take_all.clone(), seconds(5)).expect("a reply").value_bytes()
        });
        assert_eq!(first - second, (0..shards).map(|shard| 20_000 << (2 * shard)).sum::<usize>());
        world.wait_until_converged();
        assert_eq!(world.violation, None);
    }
}
