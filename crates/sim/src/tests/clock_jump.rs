//! All wall clocks jump, and are corrected later.

use super::driver::{quiet, run_for, start};
use super::{GROUP, leader, request, seconds};
use crate::world::World;
use flotilla_node::protocol::admin::AdminAction;
use flotilla_node::{Reply, Request};
use flotilla_types::{Key, Mutation, Operation, Timestamp, Transaction, Ttl};

const YEAR_MS: i64 = 365 * 86_400_000;

fn key() -> Key {
    Key::new("k").expect("a key")
}

fn set_clocks(world: &mut World, offset_ms: i64) {
    for host in &mut world.hosts {
        host.clock.set_wall_offset(offset_ms);
    }
}

fn put(world: &mut World, ttl: Ttl) {
    let write = Request::Write(Mutation::put_with_ttl(key(), "v", ttl));
    let reply = request(world, 0, write, seconds(5));
    assert!(matches!(reply, Some(Reply::Written(_))), "{reply:?}");
}

fn exists_after(world: &mut World, wait_seconds: u64) -> bool {
    run_for(world, seconds(wait_seconds));
    match request(world, 0, Request::Get { key: key() }, seconds(5)) {
        Some(Reply::Value { .. }) => true,
        Some(Reply::Absent) => false,
        other => panic!("{other:?}"),
    }
}

/// A cluster whose shard was written while the clocks were ahead.
fn after_jump(hosts: usize, offset_ms: i64) -> World {
    let mut world = start(quiet(hosts, 1));
    set_clocks(&mut world, offset_ms);
    run_for(&mut world, seconds(3));
    put(&mut world, Ttl::For(seconds(1)));
    set_clocks(&mut world, 0);
    run_for(&mut world, seconds(8));
    world
}

fn shard_clock_ahead_ms(world: &mut World) -> u64 {
    let host = leader(world, GROUP).expect("a leader");
    world.hosts[host].running().expect("it runs").node.stats().shard_clock_ahead_ms
}

#[test]
fn time_returns_to_corrected_clocks_and_the_shard_is_reported() {
    for hosts in 1..=3 {
        let mut world = after_jump(hosts, YEAR_MS);
        for host in &mut world.hosts {
            let wall = host.clock.now(world.now).wall;
            let time = host.running().expect("it runs").node.time();
            assert!(time.0.abs_diff(wall.0) < 1_000, "{hosts} nodes: {time} at {wall}");
        }
        assert!(shard_clock_ahead_ms(&mut world).abs_diff(YEAR_MS.unsigned_abs()) < 2_000);
    }
}

#[test]
fn ttl_runs_across_restarts_and_leaders_in_a_shard_that_is_ahead() {
    let mut world = after_jump(3, YEAR_MS);
    for host in 0..3 {
        world.kill(host, false);
    }
    world.heal();
    run_for(&mut world, seconds(10));
    put(&mut world, Ttl::For(seconds(2)));
    assert!(exists_after(&mut world, 1));
    assert!(!exists_after(&mut world, 2));

    put(&mut world, Ttl::For(seconds(30)));
    assert!(exists_after(&mut world, 22));
    let first = leader(&world, GROUP);
    world.request_as_operator(AdminAction::MoveLeader { shard: 0, to: None });
    assert!(exists_after(&mut world, 7));
    assert_ne!(leader(&world, GROUP), first);
    assert!(!exists_after(&mut world, 7));
}

#[test]
fn absolute_deadline_is_kept_in_a_shard_that_is_ahead() {
    let mut world = after_jump(1, YEAR_MS);
    let in_transaction =
        |put| Request::Transaction(Box::new(Transaction::of(vec![Operation::Write(put)])));
    for write in [Request::Write, in_transaction] {
        let deadline = Timestamp(world.hosts[0].clock.now(world.now).wall.0 + 5_000);
        let put = Mutation::put_with_ttl(key(), "v", Ttl::Until(deadline));
        request(&mut world, 0, write(put), seconds(1));
        assert!(exists_after(&mut world, 4));
        assert!(!exists_after(&mut world, 2));
    }
}

#[test]
fn time_catches_up_with_a_shard_that_is_ahead() {
    let mut world = after_jump(1, 3_000);
    put(&mut world, Ttl::For(seconds(1_000)));
    assert!(shard_clock_ahead_ms(&mut world) > 2_000);
    run_for(&mut world, seconds(300));
    assert_eq!(shard_clock_ahead_ms(&mut world), 0);
}

#[test]
fn key_written_while_clocks_are_behind_does_not_expire_early() {
    let mut world = start(quiet(1, 1));
    put(&mut world, Ttl::For(seconds(1)));
    set_clocks(&mut world, -YEAR_MS);
    run_for(&mut world, seconds(30));
    put(&mut world, Ttl::For(seconds(10)));
    set_clocks(&mut world, 0);
    assert!(exists_after(&mut world, 8));
    assert!(!exists_after(&mut world, 3));
}
