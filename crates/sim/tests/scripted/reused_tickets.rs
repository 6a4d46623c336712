//! A node restarts, and reuses the number of a ticket whose result its shard still has.

use super::driver::{key_in, quiet, run_for, send, start};
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::request::{Failure, Reply, Request};
use flotilla_types::{Change, Mutation, MutationResult, PlantedFault, Slots};
use std::assert_matches;

/// The result of the second of two increments, which its node must settle.
fn second_count(plant: Option<PlantedFault>) -> i64 {
    let mut scenario = quiet(3, 1);
    scenario.plant = plant;
    scenario.node.first_ticket = Some(1);
    let mut world = start(scenario);
    let leader = leader(&world, GROUP).expect("a leader");
    let client = (leader + 1) % 3;
    let increment = Request::Write(Mutation::new(key_in(Slots::ALL), Change::Increment { by: 1 }));
    request(&mut world, client, increment.clone(), seconds(1)).expect("a reply");
    world.kill(client, false);
    world.start(client);
    run_for(&mut world, seconds(3));
    world.hosts[leader].paused_until = world.now + seconds(15);
    match request(&mut world, client, increment, seconds(10)) {
        Some(Reply::Written(MutationResult::Incremented { value, .. })) => value,
        other => panic!("{other:?}"),
    }
}

#[test]
fn write_does_not_get_the_result_of_an_earlier_run() {
    assert_eq!(second_count(None), 2);
    assert_eq!(second_count(Some(PlantedFault::RunIgnored)), 1);
}

/// Its tickets are then below those of its last run. That is a documented limit, so the checker of
/// known outcomes must allow it, although the clock was right when the write arrived.
#[test]
fn result_is_forgotten_if_the_clock_of_a_restarted_node_goes_back_while_a_write_waits() {
    let mut world = start(quiet(3, 1));
    let first = leader(&world, GROUP).expect("a leader");
    let host = (first + 1) % 3;
    let put = || Request::Write(Mutation::put(key_in(Slots::ALL), "v"));
    assert_matches!(request(&mut world, host, put(), seconds(5)), Some(Reply::Written(_)));
    world.kill(host, false);
    world.start(host);
    run_for(&mut world, seconds(3));

    let reply = send(&mut world, host, put(), seconds(30));
    world.hosts[host].clock.set_wall_offset(-3_600_000);
    world.network.cut(first, host);
    run_for(&mut world, seconds(10));
    assert_eq!(reply.take(), Some(Reply::Failed(Failure::result_forgotten())));
}
