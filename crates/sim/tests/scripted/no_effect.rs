//! A write without an effect sees all writes that its leader has accepted before it (decision 134).

use super::driver::{key_in, quiet, run_for, send, start};
use super::{GROUP, leader, request, seconds};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::scenario::Scenario;
use flotilla_types::{Change, Mutation, MutationResult, PlantedFault, Slots};
use std::assert_matches;

/// A delete follows a put of its key without waiting for the reply, as in a pipeline. Returns
/// whether the key has survived.
fn key_survives_pipelined_delete(plant: Option<PlantedFault>) -> bool {
    let mut scenario = Scenario { plant, ..quiet(3, 1) };
    scenario.node.fault = plant;
    let mut world = start(scenario);
    let host = leader(&world, GROUP).expect("a leader");
    let key = key_in(Slots::ALL);
    let writes = [Mutation::put(key.clone(), "v"), Mutation::new(key.clone(), Change::Delete)];
    let [put, deleted] =
        writes.map(|write| send(&mut world, host, Request::Write(write), seconds(5)));
    run_for(&mut world, seconds(1));
    assert_matches!(put.take(), Some(Reply::Written(MutationResult::Put { .. })));
    assert_matches!(deleted.take(), Some(Reply::Written(MutationResult::Deleted { .. })));
    request(&mut world, host, Request::Get { key }, seconds(5)) != Some(Reply::Absent)
}

#[test]
fn a_delete_sees_a_put_that_its_leader_has_not_applied() {
    assert!(!key_survives_pipelined_delete(None));
    assert!(key_survives_pipelined_delete(Some(PlantedFault::NoEffectIgnoresUnapplied)));
}
