//! A node loses its data and returns with `--replace`. Once it is ready, another node may stop.

use super::driver::{quiet, start};
use super::{request, seconds};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::world::{SimEvent, World};
use flotilla_types::{Key, Mutation};
use std::assert_matches;
use std::time::Duration;

#[track_caller]
fn wait_until(world: &mut World, holds: impl Fn(&mut World) -> bool) {
    let deadline = world.now + seconds(120);
    while !holds(world) {
        world.run_until(world.now + Duration::from_millis(20));
        assert!(world.now < deadline && world.violation.is_none(), "{:?}", world.violation);
    }
}

#[test]
fn all_shards_survive_another_loss_once_the_replacement_is_ready() {
    for is_slow in [false, true] {
        // More shards than are repaired at a time.
        let mut world = start(quiet(3, 9));
        world.kill(2, true);
        world.empty_data_dir(2);
        world.schedule(seconds(1), SimEvent::Start(2, world.hosts[2].incarnation));
        if is_slow {
            // The copy outlasts the time for which a node waits for groups without a leader.
            world.hosts[2].slow_store = (world.now + seconds(30), 1_000_000);
        }
        wait_until(&mut world, |world| {
            world.hosts[2].running().is_some_and(|running| running.node.view().is_ready())
        });
        world.kill(1, false);
        world.run_until(world.now + seconds(5));
        for number in 0..40 {
            let put = Mutation::put(Key::new(format!("key {number}")).expect("short"), "v");
            let reply = request(&mut world, 2, Request::Write(put), seconds(10));
            assert_matches!(reply, Some(Reply::Written(_)), "slow: {is_slow}: {reply:?}");
        }
    }
}
