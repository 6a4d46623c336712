//! A cluster with one shard has the limits of one with six.

use super::driver::{Repeaters, quiet, run_for, send, start};
use super::{request, seconds};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::databases::Limit;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::scenario::Latency;
use flotilla_sim::world::World;
use flotilla_types::{Change, Edit, Key, Mutation, Operation, Space, Timestamp, Transaction, Ttl};
use std::assert_matches;
use std::time::Duration;

const KEYS: u64 = 36_000;

fn expired_keys(world: &mut World) -> u64 {
    let nodes = world.hosts.iter_mut().filter_map(|host| host.running());
    nodes.map(|running| running.node.stats().expired_keys).sum()
}

fn fill(world: &mut World, ttl: Option<Ttl>) {
    let put = |number: u64| {
        let change = Change::Put { value: vec![0; 200].into(), ttl };
        Operation::Write(Mutation::new(Key::new(format!("k{number}")).expect("a key"), change))
    };
    for first in (0..KEYS).step_by(3_000) {
        let transaction = Transaction::of((first..first + 3_000).map(put).collect());
        let reply = request(world, 0, Request::Transaction(Box::new(transaction)), seconds(3));
        assert_matches!(reply, Some(Reply::Transaction(_)));
    }
    // An idle node would sleep through its ticks.
    for host in 0..3 {
        send(world, host, Request::Get { key: Key::new("k0").expect("a key") }, seconds(60));
    }
}

/// From the first deletion of keys with one deadline to the last.
fn time_of_expiry(shards: u32) -> Duration {
    let mut world = start(quiet(3, shards));
    let deadline = Timestamp(world.hosts[0].clock.now(world.now).wall.0 + 5_000);
    fill(&mut world, Some(Ttl::Until(deadline)));
    let mut steps = 0;
    for _ in 0..1_000 {
        run_for(&mut world, Duration::from_millis(10));
        match expired_keys(&mut world) {
            0 => {}
            KEYS.. => return steps * Duration::from_millis(10),
            _ => steps += 1,
        }
    }
    panic!("the keys do not expire");
}

#[test]
fn keys_expire_as_fast_as_in_six_shards() {
    let [one, six] = [1, 6].map(time_of_expiry);
    assert!(one <= six + Duration::from_millis(30), "{one:?} against {six:?}");
}

/// Commits take 50 ms, so their number decides.
fn slow_down(world: &mut World) {
    world.scenario.link = Latency { min_us: 25_000, max_us: 25_000 };
}

/// From the first eviction until five sixths of the keys are gone.
fn time_of_eviction(shards: u32) -> Duration {
    let mut world = start(quiet(3, shards));
    fill(&mut world, None);
    run_for(&mut world, seconds(2));
    slow_down(&mut world);
    let limit = Some(Limit { bytes_max: Limit::BYTES_MIN, is_cache: true });
    let database = Space::default();
    world.request_as_operator(AdminAction::SetLimit { database, limit, is_cache_allowed: true });
    let keys = |world: &mut World| world.hosts[0].running().expect("it runs").node.stats().keys;
    let all = keys(&mut world);
    let mut steps = 0;
    for _ in 0..2_000 {
        run_for(&mut world, Duration::from_millis(10));
        let left = keys(&mut world);
        if left <= all / 6 {
            return steps * Duration::from_millis(10);
        }
        steps += u32::from(left < all);
    }
    panic!("the cache stays above its limit");
}

#[test]
fn cache_evicts_as_fast_as_in_six_shards() {
    let [one, six] = [1, 6].map(time_of_eviction);
    assert!(one <= six * 3 / 2, "{one:?} against {six:?}");
}

#[test]
fn rewrites_commit_as_fast_as_in_six_shards() {
    let [one, six] = [1, 6].map(|shards| {
        let mut world = start(quiet(3, shards));
        slow_down(&mut world);
        let rewrite = |number| {
            let edit = Edit::SetDeadline { ttl: None, rules: Vec::new() };
            Request::Write(Mutation::edit(Key::new(format!("k{number}")).expect("a key"), edit))
        };
        let replies = Repeaters::new((0..1_500).map(rewrite)).run_for(&mut world, seconds(1));
        replies.iter().filter(|reply| matches!(reply, Reply::Written(_))).count()
    });
    assert!(one * 10 >= six * 9 && six > 0, "{one} against {six}");
}
