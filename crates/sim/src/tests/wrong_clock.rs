//! A node with a wrong clock transfers its leaderships, and leads again after the clock is
//! corrected.

use crate::machine::network::HostNumber;
use crate::scenario::{Family, Scenario};
use crate::trace::Lines;
use crate::verdict;
use crate::world::World;
use std::time::Duration;

const SHARDS: u32 = 6;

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
