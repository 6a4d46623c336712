//! Clients write faster than nodes with a small budget can store. The checker of the memory runs
//! after each turn.

use super::driver::{Repeaters, keys_in, quiet, run_for, start};
use super::{GROUP, leader, seconds};
use flotilla_node::memory::MemorySettings;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::stats::NodeStats;
use flotilla_sim::verdict::views;
use flotilla_sim::world::World;
use flotilla_types::{Mutation, Outcome, Slots};

const BUDGET_BYTES: usize = 1 << 20;
/// Like a value of 8 MiB under a budget of 128 MiB.
const LARGE_BYTES: usize = BUDGET_BYTES / 16;

fn cluster(shards: u32, value_bytes_max: usize) -> World {
    let mut scenario = quiet(3, shards);
    scenario.node.memory =
        MemorySettings { value_bytes_max, ..MemorySettings::new(BUDGET_BYTES) }.divide();
    scenario.node.group.message_bytes_max = 4 << 10;
    scenario.node.snapshot_chunk_bytes = 4 << 10;
    // A busy shard defers up to 64 KiB for a follower. Unlike any real budget, this one does not
    // retain that much for two shards.
    scenario.node.busy_writes_per_tick = 32;
    scenario.workload.value_bytes_max = value_bytes_max;
    // The limit of the log's queue allows for this many clients. They send nothing.
    let mut world = start(scenario);
    world.scenario.workload.clients = 4;
    world
}

fn writers(count: usize, value_bytes: usize) -> Repeaters {
    let put = |key| Request::Write(Mutation::put(key, vec![7; value_bytes]));
    Repeaters::new(keys_in(Slots::ALL).take(count).map(put))
}

fn written(replies: &[Reply]) -> usize {
    replies.iter().filter(|reply| matches!(reply, Reply::Written(_))).count()
}

fn total(world: &mut World, counter: impl Fn(&NodeStats) -> u64) -> u64 {
    let running = world.hosts.iter_mut().filter_map(|host| host.running());
    running.map(|running| counter(running.node.stats())).sum()
}

fn assert_replicas_catch_up(world: &mut World) {
    run_for(world, seconds(30));
    let views = views(world);
    for (host, view) in &views {
        for (_, other) in views.iter().filter(|(_, other)| other.group == view.group) {
            assert_eq!(view.applied, other.commit, "{} on host {host}", view.group);
        }
    }
}

#[test]
fn writes_slow_down_to_the_checkpoints_without_refusals_or_snapshots() {
    let mut world = cluster(6, 2_000);
    let snapshots = total(&mut world, |stats| stats.snapshots_sent);
    let replies = writers(12, 2_000).run_for(&mut world, seconds(10));
    assert_eq!(written(&replies), replies.len());
    assert!(replies.len() * 2_000 > 2 * BUDGET_BYTES, "{} writes", replies.len());
    assert!(total(&mut world, |stats| stats.appends_dropped) > 0);
    assert_replicas_catch_up(&mut world);
    assert_eq!(total(&mut world, |stats| stats.snapshots_sent), snapshots);
}

#[test]
fn large_values_for_many_shards_are_written_or_refused_as_not_applied() {
    let mut world = cluster(24, LARGE_BYTES);
    let replies = writers(24, LARGE_BYTES).run_for(&mut world, seconds(10));
    assert!(written(&replies) * LARGE_BYTES > 2 * BUDGET_BYTES, "{} writes", written(&replies));
    for reply in &replies {
        if let Reply::Failed(failure) = reply {
            assert_eq!(failure.outcome, Outcome::NotApplied, "{failure:?}");
        }
    }
    assert_replicas_catch_up(&mut world);
}

#[test]
fn follower_with_a_stalled_store_is_left_behind_and_catches_up() {
    let mut world = cluster(1, 2_000);
    let follower = (leader(&world, GROUP).expect("a leader") + 1) % 3;
    world.hosts[follower].slow_store = (world.now + seconds(8), 1_000_000);
    let mut clients = writers(12, 2_000);
    clients.run_for(&mut world, seconds(2));
    let replies = clients.run_for(&mut world, seconds(5));
    assert!(written(&replies) * 2_000 > BUDGET_BYTES, "{} writes", written(&replies));
    assert_replicas_catch_up(&mut world);
}

#[test]
#[should_panic(expected = "bytes for")]
fn nodes_above_their_budget_are_found() {
    // The nodes have the default budget, and the checker expects the small one.
    let mut world = start(quiet(3, 1));
    world.scenario = cluster(1, 2_000).scenario.clone();
    world.scenario.workload.clients = 100;
    writers(12, 2_000).run_for(&mut world, seconds(10));
}
