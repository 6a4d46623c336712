//! A node with a wrong clock transfers its leaderships, and leads again after the clock is
//! corrected. It has no effect on expiry and idempotency keys.

use super::driver::{key_in, quiet, run_for, start};
use super::{request, seconds};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::coverage::Fault;
use flotilla_sim::machine::network::HostNumber;
use flotilla_sim::scenario::{Family, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict;
use flotilla_sim::world::World;
use flotilla_types::{Mutation, Slots, Ttl};
use std::assert_matches;
use std::time::Duration;

const SHARDS: u32 = 6;
const HOUR_MS: i64 = 3_600_000;

/// The number of groups that each node leads.
fn led(world: &World) -> [usize; 3] {
    let mut led = [0; 3];
    verdict::views(world)
        .iter()
        .filter(|(_, view)| view.leader == Some(view.replica))
        .for_each(|(number, _)| led[*number] += 1);
    led
}

fn run_until(world: &mut World, seconds: u64, is_done: impl Fn([usize; 3]) -> bool) -> [usize; 3] {
    let until = world.now + Duration::from_secs(seconds);
    while world.now < until && !(verdict::is_placed(world) && is_done(led(world))) {
        world.run_until(world.now + Duration::from_millis(200));
        assert!(world.violation.is_none(), "{:?}", world.violation);
    }
    led(world)
}

#[test]
fn node_with_wrong_clock_does_not_lead() {
    let groups = SHARDS as usize + 1;
    for (seed, offset_ms) in [(1, 7_200_000), (2, -2_000), (3, 1_500)] {
        let mut scenario = Scenario::draw(seed, None, Some(Family::Mixed));
        scenario.hosts = 3;
        scenario.grows = false;
        scenario.shards = SHARDS;
        scenario.replicas = 3;
        scenario.faults = Vec::new();
        let mut world = World::new(seed, scenario, Lines::Dropped);
        world.healed = true;
        let balanced = |led: [usize; 3]| {
            led.iter().all(|count| *count > 0) && led.iter().sum::<usize>() == groups
        };
        let before = run_until(&mut world, 60, balanced);
        assert!(balanced(before), "seed {seed}: {before:?}");

        let wrong: HostNumber = seed as usize % 3;
        world.hosts[wrong].clock.set_wall_offset(offset_ms);
        let without = |led: [usize; 3]| led[wrong] == 0 && led.iter().sum::<usize>() == groups;
        let during = run_until(&mut world, 15, without);
        assert!(without(during), "seed {seed}, {offset_ms} ms: n{} leads: {during:?}", wrong + 1);
        for _ in 0..20 {
            world.run_until(world.now + Duration::from_secs(1));
            assert_eq!(
                led(&world)[wrong],
                0,
                "seed {seed}, {offset_ms} ms: n{} leads again",
                wrong + 1
            );
        }

        world.hosts[wrong].clock.set_wall_offset(0);
        let after = run_until(&mut world, 60, balanced);
        assert!(balanced(after), "seed {seed}: {after:?}");
    }
}

/// Seeds with clock faults repeat no requests, because most of their clocks may be wrong.
#[test]
#[ignore = "long"]
fn one_wrong_clock_ends_no_key_and_no_idempotency_key_early() {
    for (seed, offset_ms) in [(1, HOUR_MS), (2, -HOUR_MS)] {
        let scenario = Scenario {
            hosts: 3,
            replicas: 3,
            grows: false,
            tellers: 1,
            faults: vec![Fault::Growth],
            fault_time: seconds(20),
            ..Scenario::draw(seed, None, Some(Family::Retries))
        };
        let mut world = World::new(seed, scenario, Lines::Dropped);
        run_for(&mut world, seconds(5));
        world.hosts[0].clock.set_wall_offset(offset_ms);
        world.scenario.faults = vec![Fault::Isolation, Fault::Pause, Fault::Reconnect];
        assert_eq!(world.run(), None, "{offset_ms} ms");
        assert_eq!(world.time_lost, None, "all checks were active");
    }
}

/// The clocks of a bare majority do not show which one is wrong.
#[test]
fn nodes_that_start_with_a_wrong_clock_refuse_ttls_until_they_know_the_time() {
    for (hosts, offset_ms) in [(3, -HOUR_MS), (3, HOUR_MS), (5, -HOUR_MS), (5, HOUR_MS)] {
        let mut world = start(Scenario { replicas: hosts as u32, ..quiet(hosts, 1) });
        for host in 0..hosts {
            world.kill(host, false);
        }
        run_for(&mut world, seconds(600));
        world.hosts[1].clock.set_wall_offset(offset_ms);
        let majority = hosts / 2 + 1;
        for host in 0..majority {
            world.start(host);
        }
        run_for(&mut world, seconds(5));
        let key = key_in(Slots::ALL);
        let write = |world: &mut World, put| request(world, 0, Request::Write(put), seconds(5));
        let expiring = Mutation::put_with_ttl(key.clone(), "v", Ttl::For(seconds(300)));
        let reply = write(&mut world, expiring.clone());
        assert_matches!(reply, Some(Reply::Failed(_)), "{hosts}, {offset_ms}: {reply:?}");
        let reply = write(&mut world, Mutation::put(key.clone(), "v"));
        assert_matches!(reply, Some(Reply::Written(_)));

        world.start(majority);
        run_for(&mut world, seconds(5));
        let reply = write(&mut world, expiring);
        assert_matches!(reply, Some(Reply::Written(_)));
        run_for(&mut world, seconds(5));
        let reply = request(&mut world, 0, Request::Get { key }, seconds(5));
        assert_matches!(reply, Some(Reply::Value { .. }));
        assert_eq!(world.time_lost, None);
    }
}
