//! All wall clocks jump, and are corrected later.

use super::driver::{key_in, quiet, run_for, start};
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::admin::{AdminAction, Credentials};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::world::{SimEvent, World};
use flotilla_types::{Key, Mutation, Operation, Slots, Timestamp, Transaction, Ttl};
use std::assert_matches;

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
    assert_matches!(reply, Some(Reply::Written(_)));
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

fn operate(world: &mut World, action: AdminAction) {
    world.request_as_operator(action);
    run_for(world, seconds(5));
}

fn restart(world: &mut World, host: usize) {
    world.kill(host, false);
    world.schedule(seconds(1), SimEvent::Start(host, world.hosts[host].incarnation));
    run_for(world, seconds(10));
}

#[test]
fn key_written_while_clocks_are_behind_does_not_expire_early() {
    for was_written in [true, false] {
        let mut world = start(quiet(3, 1));
        if was_written {
            put(&mut world, Ttl::For(seconds(1)));
        }
        set_clocks(&mut world, -YEAR_MS);
        run_for(&mut world, seconds(30));
        operate(&mut world, AdminAction::MoveLeader { shard: 0, to: None });
        put(&mut world, Ttl::For(seconds(10)));
        set_clocks(&mut world, 0);
        assert!(exists_after(&mut world, 9), "written before: {was_written}");
        assert!(!exists_after(&mut world, 2));
    }
}

#[test]
fn jump_ahead_leaves_no_trace_in_a_shard_without_writes() {
    let mut world = start(quiet(3, 1));
    for offset_ms in [YEAR_MS, 0] {
        set_clocks(&mut world, offset_ms);
        run_for(&mut world, seconds(8));
    }
    put(&mut world, Ttl::For(seconds(100)));
    assert_eq!(shard_clock_ahead_ms(&mut world), 0);
}

#[test]
fn leader_does_not_resume_a_time_that_its_shard_has_left() {
    let mut world = start(quiet(3, 1));
    set_clocks(&mut world, -YEAR_MS);
    run_for(&mut world, seconds(8));
    restart(&mut world, 0);
    operate(&mut world, AdminAction::MoveLeader { shard: 0, to: Some("n1".into()) });
    assert_eq!(leader(&world, GROUP), Some(0));
    put(&mut world, Ttl::For(seconds(100)));
    operate(&mut world, AdminAction::MoveLeader { shard: 0, to: Some("n2".into()) });
    assert_eq!(leader(&world, GROUP), Some(1));
    assert!(exists_after(&mut world, 1));

    operate(&mut world, AdminAction::Split { shard: 0, slot: Some(key().slot().0) });
    assert_eq!(world.hosts[0].running().expect("it runs").node.stats().shards, 2);
    assert!(exists_after(&mut world, 5), "the new shard has resumed the former time");
}

fn create_join_token(world: &mut World, byte: u8, lifetime_ms: u64) -> TokenHash {
    let token = TokenHash([byte; 32]);
    let lifetime_ms = Some(lifetime_ms);
    operate(world, AdminAction::CreateJoinToken { token, lifetime_ms, revokes_earlier: false });
    token
}

fn accepts(world: &mut World, token: TokenHash) -> bool {
    let view = world.hosts[0].running().expect("it runs").node.view();
    view.accepts_join_token(token).unwrap_or_else(|| view.user_of(token).is_some())
}

#[test]
fn join_tokens_keep_their_lifetime_when_the_time_returns() {
    for (first_ms, second_ms) in [(0, -YEAR_MS), (YEAR_MS, 0)] {
        let mut world = start(quiet(1, 1));
        set_clocks(&mut world, first_ms);
        let expired = create_join_token(&mut world, 1, 1_000);
        let earlier = create_join_token(&mut world, 2, 25_000);
        set_clocks(&mut world, second_ms);
        run_for(&mut world, seconds(8));
        let later = create_join_token(&mut world, 3, 10_000);
        let tokens = [expired, earlier, later];
        assert_eq!(tokens.map(|token| accepts(&mut world, token)), [false, true, true]);
        run_for(&mut world, seconds(10));
        assert_eq!(tokens.map(|token| accepts(&mut world, token)), [false; 3]);
    }
}

#[test]
fn replaced_token_stays_expired_when_the_time_returns() {
    let mut world = start(quiet(1, 1));
    let tokens = [1, 2].map(|byte| TokenHash([byte; 32]));
    let [first, second] = tokens.map(Credentials::Token);
    let rights = Rights::default();
    operate(&mut world, AdminAction::CreateUser { name: "app".into(), rights, credentials: first });
    let rotation =
        AdminAction::RotateToken { name: "app".into(), credentials: second, is_urgent: false };
    operate(&mut world, rotation);
    assert!(accepts(&mut world, tokens[0]));
    for offset_ms in [YEAR_MS, 0, -YEAR_MS] {
        set_clocks(&mut world, offset_ms);
        run_for(&mut world, seconds(8));
        assert_eq!(tokens.map(|token| accepts(&mut world, token)), [false, true]);
    }
}

#[test]
fn shards_merge_only_if_their_clocks_agree() {
    for (offset_ms, shards) in [(0, 1), (YEAR_MS, 2)] {
        let mut world = start(quiet(3, 1));
        let border = key().slot().0;
        operate(&mut world, AdminAction::Split { shard: 0, slot: Some(border) });
        set_clocks(&mut world, offset_ms);
        run_for(&mut world, seconds(3));
        let neighbor = key_in(Slots { start: 0, end: border });
        request(&mut world, 0, Request::Write(Mutation::put(neighbor, "v")), seconds(5));
        set_clocks(&mut world, 0);
        run_for(&mut world, seconds(8));
        put(&mut world, Ttl::For(seconds(3_600)));
        operate(&mut world, AdminAction::Merge { shards: [0, 1] });
        assert!(exists_after(&mut world, 5));
        assert_eq!(world.hosts[0].running().expect("it runs").node.stats().shards, shards);
    }
}
