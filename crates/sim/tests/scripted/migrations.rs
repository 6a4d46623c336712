//! Splits and merges without faults.

use super::seconds;
use flotilla_node::NodeConfig;
use flotilla_sim::clients::history::{Answer, Call, Moment};
use flotilla_sim::scenario::{Family, Latency, Scenario};
use flotilla_sim::trace::Lines;
use flotilla_sim::verdict::desired;
use flotilla_sim::world::{SimEvent, World};
use std::time::Duration;

#[test]
fn no_request_fails_or_waits_long_because_of_a_migration() {
    for seed in 0..3 {
        let mut scenario = Scenario::draw(seed, None, Some(Family::Split));
        scenario.hosts = 3 + seed as usize;
        scenario.grows = false;
        scenario.replicas = 3;
        scenario.faults = vec![flotilla_sim::coverage::Fault::Growth];
        [scenario.link, scenario.disk, scenario.store] = [Latency { min_us: 50, max_us: 1_000 }; 3];
        scenario.node = NodeConfig::default();
        scenario.workload.think_ms_max = 10;
        scenario.workload.timeout_ms = (2_000, 3_000);
        let (mut world, began) =
            (World::new(seed, scenario, Lines::Dropped), Moment(0) + seconds(8));
        world.queue.push(began, SimEvent::Reshard);
        world.run_until(began + seconds(10));
        assert_eq!(world.violation, None);
        assert!(
            desired(&world)
                .is_some_and(|(control, _)| control.layout.ended.iter().sum::<u64>() >= 5)
        );
        for operation in world
            .history
            .all()
            .iter()
            .filter(|operation| (began..began + seconds(9)).contains(&operation.invoked))
        {
            assert!(
                !matches!(operation.answer, Answer::NotApplied | Answer::Unknown),
                "seed {seed}: {operation}"
            );
            // Stale reads are recorded with an earlier start.
            assert!(
                operation.call == Call::Get
                    || operation
                        .returned
                        .is_some_and(|at| at.since(operation.invoked) < Duration::from_millis(150)),
                "seed {seed}: {operation}"
            );
        }
    }
}
