//! Many clients repeat a transaction on one hot key and a key of their own.

use super::driver::{Repeaters, increment_all, key_in, keys_in, quiet, send, start};
use super::{leader, seconds};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::request::{FailureReason, Reply, Request};
use flotilla_sim::scenario::Latency;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, Outcome};
use std::collections::BTreeSet;
use std::time::Duration;

fn cluster(link_ms: u64) -> World {
    let mut world = start(quiet(3, 3));
    world.scenario.link = Latency { min_us: 1_000 * link_ms, max_us: 1_100 * link_ms };
    world
}

/// The own keys are in shard 1.
fn requests(count: u32, hot_shard: u32) -> impl Iterator<Item = Request> {
    let hot = key_in(even_range(hot_shard, 3));
    let own_keys = keys_in(even_range(1, 3)).take(count as usize);
    own_keys.map(move |key| increment_all([hot.clone(), key]))
}

/// The commits in 8 s, once the queues are full.
fn commits(count: u32, hot_shard: u32, link_ms: u64) -> usize {
    let mut world = cluster(link_ms);
    let mut clients = Repeaters::new(std::iter::empty());
    // Clients that start together would also time out together, and empty the queue.
    for request in requests(count, hot_shard) {
        clients.add(request);
        clients.run_for(&mut world, seconds(8) / count);
    }
    let mut commits = 0;
    for reply in clients.run_for(&mut world, seconds(8)) {
        match reply {
            Reply::Failed(failure) => assert_eq!(
                (failure.reason, failure.outcome),
                (FailureReason::Locked, Outcome::NotApplied),
                "{}",
                failure.detail
            ),
            _ => commits += 1,
        }
    }
    commits
}

#[test]
fn hot_key_keeps_its_commit_rate_under_many_clients() {
    for (hot_shard, link_ms) in [(2, 10), (0, 10), (2, 120)] {
        let [few, many] = [4, 400].map(|count| commits(count, hot_shard, link_ms));
        assert!(few > 0 && 4 * many >= 3 * few, "s{hot_shard}, {link_ms} ms: {few}, then {many}");
    }
}

#[test]
fn pause_of_a_backup_ends_all_locks_despite_a_long_queue() {
    let mut world = cluster(10);
    let mut clients = Repeaters::new(requests(200, 2));
    clients.run_for(&mut world, seconds(1));
    send(&mut world, 0, Request::Pause(2_000), seconds(1));
    clients.run_for(&mut world, Duration::from_millis(1_900));
    assert!(!world.has_locks());
}

#[test]
fn split_and_merge_end_while_transactions_wait_with_locks_in_their_slots() {
    let mut world = cluster(20);
    let split = AdminAction::Split { shard: 1, slot: Some(9_000) };
    let merge = AdminAction::Merge { shards: [1, 3] };
    let mut clients = Repeaters::new(requests(40, 2));
    let mut reasons = BTreeSet::new();
    for (action, shards) in [(split, 4), (merge, 3)] {
        world.request_as_operator(action);
        let has_ended = (0..40).any(|_| {
            clients.run_for(&mut world, Duration::from_millis(500));
            let host = leader(&world, GroupId::CONTROL).expect("a leader");
            let status = world.hosts[host].running().expect("it runs").node.view().cluster_status();
            reasons.extend(status.migrations.iter().filter_map(|one| one.waits_for.clone()));
            status.migrations.is_empty() && status.shards_total == shards
        });
        assert!(has_ended, "no {shards} shards after 20 s");
    }
    assert!(reasons.contains("transactions in shard 1"), "{reasons:?}");
}
