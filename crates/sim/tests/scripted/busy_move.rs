//! A replica moves while clients write more than the Raft log keeps during one snapshot, and the
//! rate limit of moves delays no majority.

use super::driver::{Repeaters, keys_in, quiet, run_for, send, start};
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::scenario::{Latency, Scenario};
use flotilla_sim::verdict::views;
use flotilla_sim::world::World;
use flotilla_types::{Key, Mutation, Slots};
use std::assert_matches;
use std::time::Duration;

fn hosts_of_shard(world: &World) -> Vec<usize> {
    let replicas = views(world).into_iter().filter(|(_, view)| view.group == GROUP);
    replicas.map(|(host, _)| host).collect()
}

fn put(key: Key) -> Request {
    Request::Write(Mutation::put(key, vec![7; 8 << 10]))
}

fn cluster() -> World {
    let mut scenario = quiet(4, 1);
    scenario.node.memory.retained_bytes = 512 << 10;
    scenario.node.memory.checkpoint_bytes = 256 << 10;
    scenario.node.kept_log_bytes_max = 0;
    scenario.node.snapshot_chunk_bytes = 16 << 10;
    scenario.link = Latency { min_us: 10_000, max_us: 11_000 };
    let mut world = start(scenario);
    for key in keys_in(Slots::ALL).take(128) {
        request(&mut world, 0, put(key), seconds(1));
    }
    let bytes_per_second = Some(256 << 10);
    world.request_as_operator(AdminAction::SetRebalancing { paused: None, bytes_per_second });
    world
}

fn drain_follower(world: &mut World) -> usize {
    let is_follower = |host: &usize| Some(*host) != leader(world, GROUP);
    let source = hosts_of_shard(world).into_iter().find(is_follower).expect("a follower");
    world.request_as_operator(AdminAction::Drain { node: world.hosts[source].name.clone() });
    source
}

#[test]
fn move_ends_although_writes_outrun_its_snapshot() {
    let mut world = cluster();
    let mut clients = Repeaters::new(keys_in(Slots::ALL).take(3).map(put));
    let before = clients.run_for(&mut world, seconds(1)).len();
    let source = drain_follower(&mut world);
    let has_moved = (0..30).any(|_| {
        let replies = clients.run_for(&mut world, seconds(1));
        assert!(!replies.is_empty(), "writes continue");
        assert!(replies.iter().all(|reply| matches!(reply, Reply::Written(_))), "{replies:?}");
        !hosts_of_shard(&world).contains(&source)
    });
    assert!(has_moved);
    let after = clients.run_for(&mut world, seconds(1)).len();
    assert!(2 * after > before, "{before} writes per second, then {after}");
}

#[test]
fn slowed_writes_wait_during_the_pause_of_a_backup() {
    let mut world = cluster();
    let mut clients = Repeaters::new(keys_in(Slots::ALL).take(3).map(put));
    let before = clients.run_for(&mut world, seconds(1)).len();
    drain_follower(&mut world);
    assert!((0..30).any(|_| 4 * clients.run_for(&mut world, seconds(1)).len() < before));
    for key in keys_in(Slots::ALL).take(30) {
        clients.add(put(key));
    }
    clients.run_for(&mut world, Duration::from_millis(100));
    send(&mut world, 0, Request::Pause(1_000), seconds(1));
    clients.run_for(&mut world, Duration::from_millis(200));
    assert_eq!(clients.run_for(&mut world, Duration::from_millis(700)).len(), 0);
    assert!(!clients.run_for(&mut world, seconds(1)).is_empty());
}

#[test]
fn only_a_snapshot_that_a_majority_needs_ignores_the_rate_limit() {
    for hosts in [3, 5] {
        let mut scenario = Scenario { replicas: hosts as u32, ..quiet(hosts, 1) };
        scenario.node.memory.retained_bytes = 128 << 10;
        scenario.node.memory.checkpoint_bytes = 64 << 10;
        scenario.node.kept_log_bytes_max = 0;
        scenario.node.snapshot_chunk_bytes = 16 << 10;
        let mut world = start(scenario);
        let bytes_per_second = Some(1 << 10);
        world.request_as_operator(AdminAction::SetRebalancing { paused: None, bytes_per_second });
        run_for(&mut world, seconds(1));
        let first = leader(&world, GROUP).expect("a leader");
        let behind = (first + 1) % hosts;
        world.kill(behind, false);
        run_for(&mut world, seconds(4));
        let write = |world: &mut World, key| {
            let reply = request(world, first, put(key), seconds(5));
            assert_matches!(reply, Some(Reply::Written(_)), "{hosts} nodes: {reply:?}");
        };
        for key in keys_in(Slots::ALL).take(128) {
            write(&mut world, key);
        }
        world.start(behind);
        run_for(&mut world, seconds(5));
        let mut replicas = views(&world).into_iter().filter(|(_, view)| view.group == GROUP);
        assert!(replicas.any(|(host, view)| host == behind && view.applied.0 < 128));

        for other in 1..=hosts / 2 {
            world.kill((behind + other) % hosts, false);
        }
        write(&mut world, Key::new("k").expect("a key"));
    }
}
