//! Power cuts while several syncs of the log are in flight (decision 133).

use super::driver::{keys_in, quiet, run_for, send, start};
use super::{request, seconds};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::scenario::{Latency, Scenario};
use flotilla_types::{Key, Mutation, PlantedFault, Slots};
use std::time::Duration;

const CUTS: usize = 20;

/// A lone node takes a put each millisecond, and loses power while it does. Returns the first loss.
fn loss_in_power_cuts(plant: Option<PlantedFault>) -> Option<String> {
    // With such different times, many syncs end before an earlier one.
    let disk = Latency { min_us: 1_000, max_us: 30_000 };
    let mut scenario = Scenario { overlaps_syncs: true, disk, ..quiet(1, 1) };
    scenario.log.planted_fault = plant;
    let mut world = start(scenario);
    let mut keys = keys_in(Slots::ALL);
    for cut in 0..CUTS {
        let mut puts = Vec::new();
        for key in keys.by_ref().take(100 + cut) {
            let put = Request::Write(Mutation::put(key.clone(), "v"));
            puts.push((key, send(&mut world, 0, put, seconds(5))));
            run_for(&mut world, Duration::from_millis(1));
        }
        puts.retain(|(_, reply)| matches!(reply.take(), Some(Reply::Written(_))));
        let acknowledged: Vec<Key> = puts.into_iter().map(|(key, _)| key).collect();
        assert!(acknowledged.len() >= 10, "cut {cut}: {}", acknowledged.len());

        world.kill(0, true);
        world.start(0);
        world.run_until(world.now + seconds(5));
        if let Some(violation) = &world.violation {
            return Some(violation.to_string());
        }
        for key in acknowledged {
            let reply = request(&mut world, 0, Request::Get { key: key.clone() }, seconds(5));
            if !matches!(reply, Some(Reply::Value { .. })) {
                return Some(format!("{key:?}: {reply:?}"));
            }
        }
    }
    None
}

#[test]
fn power_cuts_lose_no_acknowledged_write() {
    assert_eq!(loss_in_power_cuts(None), None);
}

#[test]
fn a_sync_that_is_reported_out_of_order_is_found() {
    assert_ne!(loss_in_power_cuts(Some(PlantedFault::SyncReportedOutOfOrder)), None);
}
