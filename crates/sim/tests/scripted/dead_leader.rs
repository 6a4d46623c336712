//! The process of a leader ends under load. The others learn it from their connections, and do not
//! wait for the election timeout.

use super::driver::{key_in, quiet, run_for, send, start};
use super::{GROUP, leader, seconds};
use flotilla_node::Event;
use flotilla_protocol::request::Request;
use flotilla_sim::clients::history::Moment;
use flotilla_sim::scenario::{Family, Latency, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, Slots};
use std::time::Duration;

/// The election timeout is at least 600 ms.
const ELECTION_TIME_MAX: Duration = Duration::from_millis(400);

#[test]
fn busy_shards_have_new_leaders_before_the_election_timeout() {
    for seed in 0..5 {
        let mut scenario = Scenario::draw(seed, None, Some(Family::LoneVoter));
        scenario.hosts = 3;
        scenario.grows = false;
        scenario.shards = 8;
        scenario.replicas = 3;
        scenario.faults = Vec::new();
        scenario.drift_ppm_max = 0;
        scenario.node = flotilla_node::NodeConfig::default();
        scenario.link = Latency { min_us: 50, max_us: 1_000 };
        let mut world = World::new(seed, scenario, Lines::Dropped);
        world.healed = true;
        while !verdict::is_placed(&world) {
            world.run_until(world.now + Duration::from_millis(200));
            assert!(world.now < Moment(0) + seconds(100), "three nodes become three voters");
        }
        let peer = world.hosts[0].node_id().expect("it runs");
        world.kill(0, false);
        for survivor in [1, 2] {
            world.deliver(survivor, Event::LinkDown { peer, refused: true });
        }
        world.run_until(world.now + ELECTION_TIME_MAX);
        for group in (0..=8).map(GroupId) {
            assert!(leader(&world, group).is_some_and(|host| host != 0), "seed {seed}: {group}");
        }
    }
}

/// A follower grants no vote until its election timeout, and slow turns drop most of its ticks.
#[test]
fn slow_turns_of_a_voter_do_not_stretch_an_election() {
    let mut world = start(quiet(3, 1));
    let frozen = leader(&world, GROUP).expect("a leader");
    let slow = (frozen + 1) % 3;
    // An idle node would plan to sleep through its ticks, and count them.
    send(&mut world, slow, Request::Get { key: key_in(Slots::ALL) }, seconds(60));
    world.hosts[slow].sickness.turns = Duration::from_millis(300);
    run_for(&mut world, seconds(2));
    assert_eq!(leader(&world, GROUP), Some(frozen));
    world.hosts[frozen].paused_until = world.now + seconds(60);
    assert!(world.run_until_true(seconds(5), |world| leader(world, GROUP) != Some(frozen)));
}
