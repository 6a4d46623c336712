//! Time and failure detection in a cluster where most pairs of nodes exchange no heartbeats.

use super::driver::{key_in, quiet, run_for, send, start};
use super::{leader, request, seconds};
use flotilla_node::Node;
use flotilla_protocol::health::{Health, HealthLevel};
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::status::ClusterStatus;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::trace::Lines;
use flotilla_sim::world::World;
use flotilla_sim::{traffic, verdict};
use flotilla_types::{GroupId, Key, Mutation, ShardId, Ttl};
use std::ops::Range;
use std::time::Duration;

const HOSTS: Range<HostNumber> = 0..13;
const SHARDS: u32 = 3;
const HOUR_MS: i64 = 3_600_000;
/// A second of silence, and one heartbeat interval for which an idle node sleeps.
const NOTICE_TIME: Duration = Duration::from_millis(1_250);

/// No node has replicas of two shards.
fn cluster() -> World {
    let mut world = World::new(1, quiet(HOSTS.end, SHARDS), Lines::Dropped);
    world.healed = true;
    traffic::settle(&mut world).expect("it settles");
    world
}

/// A shard that keeps its quorum without the voters of the control group.
fn shard(world: &World) -> ShardId {
    let voters = hosts_of(world, GroupId::CONTROL);
    let shared = |shard: &ShardId| {
        hosts_of(world, shard.group()).iter().filter(|host| voters.contains(host)).count()
    };
    (0..SHARDS).map(ShardId).min_by_key(shared).expect("there are shards")
}

fn key(world: &World) -> Key {
    key_in(even_range(shard(world).0, SHARDS))
}

fn hosts_of(world: &World, group: GroupId) -> Vec<HostNumber> {
    let views = verdict::views(world).into_iter();
    views.filter(|(_, view)| view.group == group).map(|(host, _)| host).collect()
}

/// The nodes without replicas. Their only partner is the control leader.
fn loners(world: &World) -> Vec<HostNumber> {
    let views = verdict::views(world);
    let is_loner = |host: &HostNumber| views.iter().all(|(other, _)| other != host);
    let loners: Vec<_> = HOSTS.filter(is_loner).collect();
    assert!(loners.len() >= 3, "{loners:?}");
    loners
}

fn node(world: &mut World, host: HostNumber) -> &Node {
    &world.hosts[host].running().expect("it runs").node
}

fn reaches(world: &mut World, from: HostNumber, to: HostNumber) -> bool {
    let to = node(world, to).id();
    node(world, from).view().is_reachable(to)
}

fn freeze(world: &mut World, host: HostNumber, time: Duration) {
    world.hosts[host].paused_until = world.now + time;
}

/// Drops all packets between two nodes. Neither end closes the connection.
fn cut(world: &mut World, a: HostNumber, b: HostNumber) {
    world.network.cut(a, b);
    world.network.cut(b, a);
}

/// Leaves the control group without a quorum. All its voters still reach the other nodes.
fn separate_control_voters(world: &mut World) {
    let voters = hosts_of(world, GroupId::CONTROL);
    for voter in &voters {
        for other in &voters {
            world.network.cut(*voter, *other);
        }
    }
}

fn health(world: &mut World) -> Health {
    let host = leader(world, GroupId::CONTROL).expect("a leader");
    match request(world, host, Request::ClusterStatus, seconds(3)) {
        Some(Reply::Status(json)) => ClusterStatus::from_json(&json).expect("a status").health,
        other => panic!("{other:?}"),
    }
}

fn exists(world: &mut World, host: HostNumber) -> bool {
    let key = key(world);
    match request(world, host, Request::Get { key }, seconds(3)) {
        Some(Reply::Value { .. }) => true,
        Some(Reply::Absent) => false,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_majority_of_the_counted_clocks_expires_a_key() {
    for has_control_quorum in [true, false] {
        let mut world = cluster();
        let client = loners(&world)[0];
        let put = Mutation::put_with_ttl(key(&world), "v", Ttl::For(seconds(600)));
        request(&mut world, client, Request::Write(put), seconds(3));
        // The first clocks to jump are all those that the shard's leader gets with heartbeats.
        let mut partners = hosts_of(&world, shard(&world).group());
        partners.extend(leader(&world, GroupId::CONTROL));
        let views = verdict::views(&world);
        let (mut counted, empty): (Vec<_>, Vec<_>) =
            HOSTS.partition(|host| views.iter().any(|(holder, _)| holder == host));
        counted.sort_by_key(|host| !partners.contains(host));
        let (minority, majority) = counted.split_at(counted.len() / 2);
        if !has_control_quorum {
            separate_control_voters(&mut world);
        }

        for host in minority.iter().chain(&empty) {
            world.hosts[*host].clock.set_wall_offset(HOUR_MS);
        }
        run_for(&mut world, seconds(8));
        assert_eq!(leader(&world, GroupId::CONTROL).is_some(), has_control_quorum);
        assert!(exists(&mut world, client), "quorum: {has_control_quorum}");

        world.hosts[majority[0]].clock.set_wall_offset(HOUR_MS);
        run_for(&mut world, seconds(2));
        assert!(!exists(&mut world, client), "quorum: {has_control_quorum}");
    }
}

#[test]
fn time_of_all_nodes_returns_to_corrected_clocks() {
    let mut world = cluster();
    for (offset_ms, wait) in [(HOUR_MS, 2), (0, 7)] {
        for host in &mut world.hosts {
            host.clock.set_wall_offset(offset_ms);
        }
        run_for(&mut world, seconds(wait));
        let wall = world.hosts[0].clock.now(world.now).wall;
        for host in HOSTS {
            let time = node(&mut world, host).view().time();
            assert!(time.0.abs_diff(wall.0) < 500, "host {host}: {time} at {wall}");
        }
    }
}

#[test]
fn wrong_clocks_of_a_whole_shard_are_reported() {
    let mut world = cluster();
    for host in hosts_of(&world, shard(&world).group()) {
        world.hosts[host].clock.set_wall_offset(-2_000);
    }
    run_for(&mut world, seconds(5));
    let problems = health(&mut world).problems;
    assert_eq!(problems.len(), 3, "{problems:?}");
    assert!(problems.iter().all(|line| line.contains("has a wrong clock")), "{problems:?}");
}

#[test]
fn all_nodes_notice_a_frozen_node_and_its_return() {
    let mut world = cluster();
    for frozen in [loners(&world)[0], leader(&world, GroupId::CONTROL).expect("a leader")] {
        freeze(&mut world, frozen, seconds(4));
        run_for(&mut world, NOTICE_TIME);
        for host in HOSTS.filter(|host| *host != frozen) {
            assert!(!reaches(&mut world, host, frozen), "{host} reaches {frozen}");
        }
        run_for(&mut world, seconds(3));
        assert!(HOSTS.into_iter().all(|host| reaches(&mut world, host, frozen)));
    }
}

#[test]
fn frozen_shard_leader_is_avoided_and_reported() {
    let mut world = cluster();
    let client = loners(&world)[0];
    assert!(!exists(&mut world, client));
    assert_eq!(health(&mut world).can_lose_nodes, 1);
    let frozen = leader(&world, shard(&world).group()).expect("a leader");
    freeze(&mut world, frozen, seconds(60));
    assert_eq!(health(&mut world).can_lose_nodes, 0);
    run_for(&mut world, Duration::from_millis(100));
    assert!(!exists(&mut world, client));
    run_for(&mut world, seconds(3));
    let health = health(&mut world);
    assert!(health.problems[0].starts_with(&format!("n{} has been down", frozen + 1)), "{health}");
}

#[test]
fn link_is_probed_while_a_reply_is_awaited() {
    let mut world = cluster();
    let target = leader(&world, shard(&world).group()).expect("a leader");
    for client in loners(&world) {
        assert!(!exists(&mut world, client));
        cut(&mut world, client, target);
        let key = key(&world);
        send(&mut world, client, Request::Get { key }, seconds(5));
        run_for(&mut world, NOTICE_TIME);
        assert!(!reaches(&mut world, client, target));
    }
}

#[test]
fn broken_links_are_reported_although_no_request_uses_them() {
    let mut world = cluster();
    let loners = loners(&world);
    let control_leader = leader(&world, GroupId::CONTROL).expect("a leader");
    cut(&mut world, loners[0], loners[1]);
    cut(&mut world, loners[2], control_leader);
    run_for(&mut world, seconds(25));
    let health = health(&mut world);
    assert_eq!(health.level, HealthLevel::Degraded);
    assert_eq!(health.unreachable.len(), 2, "{health}");
    assert_eq!(health.problems.len(), 1, "no node is down: {health}");
}

#[test]
fn shard_is_not_down_if_the_reports_of_its_new_leader_are_cut_off() {
    for delay_ms in [0, 5, 500] {
        let mut world = start(quiet(3, 6));
        let control_leader = leader(&world, GroupId::CONTROL).expect("a leader");
        let hidden = (control_leader + 1) % 3;
        freeze(&mut world, hidden, seconds(5));
        run_for(&mut world, seconds(5) + Duration::from_millis(100));
        let leads_again = (0..120_000).any(|_| {
            run_for(&mut world, Duration::from_micros(500));
            (0..6).any(|shard| leader(&world, ShardId(shard).group()) == Some(hidden))
        });
        assert!(leads_again);

        run_for(&mut world, Duration::from_millis(delay_ms));
        cut(&mut world, control_leader, hidden);
        run_for(&mut world, seconds(10));
        let health = health(&mut world);
        assert_eq!((health.level, health.can_lose_nodes), (HealthLevel::Degraded, 0), "{health}");
    }
}
