//! A replica moves while clients write more than the Raft log keeps during one snapshot.

use super::driver::{Repeaters, keys_in, quiet, start};
use super::{GROUP, leader, request, seconds};
use crate::scenario::Latency;
use crate::verdict::views;
use crate::world::World;
use flotilla_node::protocol::admin::AdminAction;
use flotilla_node::{Reply, Request};
use flotilla_types::{Mutation, Slots};

fn hosts_of_shard(world: &World) -> Vec<usize> {
    let replicas = views(world).into_iter().filter(|(_, view)| view.group == GROUP);
    replicas.map(|(host, _)| host).collect()
}

#[test]
fn move_ends_although_writes_outrun_its_snapshot() {
    let mut scenario = quiet(4, 1);
    scenario.node.log_keep_bytes = 256 << 10;
    scenario.node.persist_bytes = 256 << 10;
    scenario.node.snapshot_chunk_bytes = 16 << 10;
    scenario.link = Latency { min_us: 10_000, max_us: 11_000 };
    let mut world = start(scenario);
    let put = |key| Request::Write(Mutation::put(key, vec![7; 8 << 10]));
    for key in keys_in(Slots::ALL).take(128) {
        request(&mut world, 0, put(key), seconds(1));
    }
    let bytes_per_second = Some(256 << 10);
    world.request_as_operator(AdminAction::SetRebalancing { paused: None, bytes_per_second });
    let mut clients = Repeaters::new(keys_in(Slots::ALL).take(3).map(put));
    let before = clients.run_for(&mut world, seconds(1)).len();

    let is_follower = |host: &usize| Some(*host) != leader(&world, GROUP);
    let source = hosts_of_shard(&world).into_iter().find(is_follower).expect("a follower");
    world.request_as_operator(AdminAction::Drain { node: world.hosts[source].name.clone() });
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
