//! A node that was away gets only what it has missed, and is ready only when it follows the log.

use super::driver::{quiet, run_for, start};
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::clients::history::Moment;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_storage::disk::Disk;
use flotilla_types::{Key, Mutation};
use std::assert_matches;
use std::time::Duration;

const VALUE_BYTES: usize = 8 << 10;

/// A follower misses 2 MiB, of which the memory keeps a 32nd. Returns it and the leader.
fn miss_writes(kept_log_bytes_max: u64) -> (World, HostNumber, HostNumber) {
    let mut scenario = quiet(3, 1);
    scenario.node.memory.retained_bytes = 128 << 10;
    scenario.node.memory.checkpoint_bytes = 64 << 10;
    scenario.node.snapshot_chunk_bytes = 32 << 10;
    scenario.node.kept_log_bytes_max = kept_log_bytes_max;
    let mut world = start(scenario);
    let first = leader(&world, GROUP).expect("a leader");
    let away = (first + 1) % 3;
    world.kill(away, false);
    (0..256).for_each(|number| put(&mut world, first, number));
    run_for(&mut world, seconds(1));
    (world, away, first)
}

fn put(world: &mut World, host: HostNumber, number: u32) {
    let key = Key::new(format!("k{}", number % 256)).expect("a key");
    let write = Request::Write(Mutation::put(key, vec![number as u8; VALUE_BYTES]));
    let reply = request(world, host, write, seconds(10));
    assert_matches!(reply, Some(Reply::Written(_)));
}

/// Starts the node under writes. Returns the snapshots that it has installed when it is ready.
fn catch_up(world: &mut World, away: HostNumber) -> u64 {
    world.start(away);
    let applied = |world: &World, host| {
        let mut views = verdict::views(world).into_iter();
        views.find(|(at, view)| *at == host && view.group == GROUP).map(|(_, view)| view.applied)
    };
    let other = (away + 1) % 3;
    let mut history = vec![(Moment(0), applied(world, other))];
    for number in 0..2_000 {
        put(world, other, number);
        run_for(world, Duration::from_millis(50));
        history.push((world.now, applied(world, other)));
        let node = &mut world.hosts[away].running().expect("it runs").node;
        if node.view().is_ready() {
            let snapshots = node.stats().snapshots_installed;
            let earlier = history.iter().rfind(|(at, _)| *at + seconds(3) < world.now);
            assert!(applied(world, away) >= earlier.expect("the first one").1);
            return snapshots;
        }
    }
    panic!("the node does not catch up");
}

#[test]
fn missed_writes_come_from_the_disk_of_the_leader_or_its_successor() {
    for leader_dies in [false, true] {
        let (mut world, away, first) = miss_writes(8 << 20);
        if leader_dies {
            world.kill(first, false);
        }
        assert_eq!(catch_up(&mut world, away), 0);
        let host = leader(&world, GROUP).unwrap();
        let read = world.hosts[host].running().unwrap().node.stats().log_read_bytes as usize;
        assert!((200..330).contains(&(read / VALUE_BYTES)), "{read} bytes");
    }
}

#[test]
fn unreadable_log_is_replaced_by_a_snapshot() {
    let (mut world, away, first) = miss_writes(8 << 20);
    let disk = &world.hosts[first].disk;
    for name in disk.list().unwrap() {
        let content = disk.content(&name).unwrap();
        if let Some(offset) = content.windows(64).position(|bytes| bytes == [100; 64]) {
            disk.flip_bit_at(&name, offset as u64, 0);
        }
    }
    assert_eq!(catch_up(&mut world, away), 1);
}

#[test]
fn slow_snapshot_is_followed_by_the_log_or_slows_the_writes() {
    for (kept_log_bytes_max, snapshots) in [(3 << 19, 1..2), (360 << 10, 2..5)] {
        let (mut world, away, _) = miss_writes(kept_log_bytes_max);
        let limit = Some(400 << 10);
        world.request_as_operator(AdminAction::SetRebalancing {
            paused: None,
            bytes_per_second: limit,
        });
        let installed = catch_up(&mut world, away);
        assert!(snapshots.contains(&installed), "{installed} with {kept_log_bytes_max}");
    }
}

#[test]
fn snapshot_does_not_wait_a_round_trip_for_each_chunk() {
    let (mut world, away, _) = miss_writes(1 << 20);
    world.hosts[away].sickness.distance = Duration::from_millis(100);
    let began = world.now;
    assert_eq!(catch_up(&mut world, away), 1);
    // It has 64 chunks.
    assert!(world.now.since(began) < seconds(3), "{:?}", world.now.since(began));
}

#[test]
fn full_disk_drops_the_entries_that_it_keeps_for_others() {
    let (mut world, away, first) = miss_writes(8 << 20);
    for is_low in [true, false] {
        world.deliver(first, flotilla_node::Event::DiskRoom { is_low });
    }
    assert_eq!(catch_up(&mut world, away), 1);
}

#[test]
fn node_that_always_lags_becomes_ready_in_the_end() {
    let mut world = start(quiet(3, 1));
    let first = leader(&world, GROUP).unwrap();
    let slow = (first + 1) % 3;
    world.kill(slow, false);
    put(&mut world, first, 0);
    world.hosts[slow].sickness.syncs = seconds(3);
    world.start(slow);
    let ready_at = (0..500).find(|number| {
        put(&mut world, first, *number);
        run_for(&mut world, Duration::from_millis(200));
        world.hosts[slow].running().unwrap().node.view().is_ready()
    });
    assert!(ready_at > Some(250), "{ready_at:?}");
}
