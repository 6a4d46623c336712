//! Slow snapshots while a cluster grows, a blocked disk, and a long pause.

use super::{GROUP, leader, request, seconds, three_voters};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::clients::history::{Answer, Moment};
use flotilla_sim::scenario::{Family, Latency, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_types::{Key, Mutation};
use std::time::Duration;

/// Enough for an election, but much less than a snapshot takes.
const WRITE_TIME_MAX: Duration = Duration::from_secs(3);
const BYTES_PER_SECOND: u64 = 100_000;

fn scenario(seed: u64) -> Scenario {
    let mut scenario = Scenario::draw(seed, None, Some(Family::LoneVoter));
    scenario.hosts = 3;
    scenario.shards = 2;
    scenario.replicas = 3;
    scenario.faults = Vec::new();
    scenario.drift_ppm_max = 0;
    scenario.node = flotilla_node::NodeConfig::default();
    scenario.link = Latency { min_us: 50, max_us: 1_000 };
    scenario.workload.timeout_ms = (10_000, 10_000);
    scenario
}

fn run_until_placed(world: &mut World) {
    world.healed = true;
    while !verdict::is_placed(world) {
        world.run_until(world.now + Duration::from_millis(200));
        assert!(world.now < Moment(0) + Duration::from_secs(300), "not all replicas exist yet");
    }
}

#[test]
fn leader_that_sleeps_for_a_minute_and_wakes_in_another_hour_loses_nothing() {
    for (seed, offset_ms) in [(1, 3_600_000), (2, -3_600_000)] {
        let mut scenario = Scenario::draw(seed, None, Some(Family::Reads));
        scenario.hosts = 3;
        scenario.grows = false;
        scenario.replicas = 3;
        scenario.fault_time = seconds(90);
        scenario.faults = Vec::new();
        scenario.workload.ttl_percent = 12;
        let mut world = World::new(seed, scenario, Lines::Dropped);
        world.healed = true;
        world.run_until(world.now + seconds(15));
        let sleeper = leader(&world, GROUP).expect("no fault so far");
        world.hosts[sleeper].paused_until = world.now + seconds(60);
        world.hosts[sleeper].clock.set_wall_offset(offset_ms);
        world.run_until(world.now + seconds(30));
        assert_ne!(leader(&world, GROUP), Some(sleeper), "seed {seed}");
        assert_eq!(world.run(), None, "seed {seed}");
    }
}

#[test]
fn leader_with_a_blocked_store_hands_over() {
    let mut world = three_voters(1, None);
    world.run_until(world.now + seconds(10));
    let blocked = leader(&world, GROUP).expect("no fault so far");
    world.hosts[blocked].slow_store = (world.now + seconds(20), 1_000_000);
    let mut put = || {
        request(
            &mut world,
            (blocked + 1) % 3,
            Request::Write(Mutation::put(Key::new("k").expect("short"), "v")),
            seconds(2),
        )
    };
    assert!((0..4).any(|_| matches!(put(), Some(Reply::Written(_)))));
}

#[test]
fn blocked_disk_does_not_fill_memory() {
    for seed in 0..4 {
        let mut scenario = scenario(seed);
        scenario.grows = false;
        scenario.node.memory.unsynced_bytes = 64 << 10;
        scenario.workload.value_bytes_max = 40_000;
        let mut world = World::new(seed, scenario, Lines::Dropped);
        run_until_placed(&mut world);
        let until = world.now + Duration::from_secs(60);
        world.hosts[2].slow_disk = (until, 1_000_000);
        world.run_until(until);
        world.run_until(until + Duration::from_secs(10));
        assert_eq!(world.violation, None, "seed {seed}");
    }
}

#[test]
fn snapshots_of_large_values_do_not_delay_writes() {
    for seed in 0..4 {
        let mut scenario = scenario(seed);
        // More shards than concurrent snapshots.
        scenario.grows = true;
        scenario.shards = 12;
        scenario.fault_time = Duration::from_secs(30);
        scenario.workload.value_bytes_max = 400_000;
        let mut world = World::new(seed, scenario, Lines::Dropped);
        world.run_until(Moment(0) + Duration::from_secs(1));
        world.request_as_operator(AdminAction::SetRebalancing {
            paused: None,
            bytes_per_second: Some(BYTES_PER_SECOND),
        });
        run_until_placed(&mut world);
        assert_eq!(world.violation, None, "seed {seed}");
        let operations =
            world.history.operations().iter().filter(|operation| operation.returned.is_some());
        let slow = operations.filter(|operation| {
            let took = operation.returned.expect("just filtered").since(operation.invoked);
            took > WRITE_TIME_MAX || matches!(operation.answer, Answer::Unknown)
        });
        let slow: Vec<String> = slow.map(ToString::to_string).collect();
        assert!(
            slow.is_empty(),
            "seed {seed}: {} requests took too long or failed: {}",
            slow.len(),
            slow[0]
        );
    }
}
