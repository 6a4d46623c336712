//! Other nodes finish the transaction of a frozen coordinator, which then asks for its outcome.

use super::driver::{freeze_coordinator, quiet, run_for, start};
use super::{request, seconds};
use bytes::Bytes;
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::PlantedFault;
use std::time::Duration;

const COORDINATOR: usize = 3;

/// The value of a key after one increment.
fn count_after_freeze(plant: Option<PlantedFault>) -> Bytes {
    let mut scenario = quiet(4, 2);
    // Otherwise the sessions would keep the votes too.
    scenario.node.session_sweep_interval = Duration::from_millis(100);
    scenario.node.first_ticket = Some(1);
    scenario.node.fault = plant;
    let mut world = start(scenario);
    world.request_as_operator(AdminAction::Drain { node: "n4".into() });
    run_for(&mut world, seconds(20));

    let (keys, reply) = freeze_coordinator(&mut world);
    run_for(&mut world, seconds(24));
    for other in 0..COORDINATOR {
        world.network.mend(other, COORDINATOR);
    }
    run_for(&mut world, seconds(15));
    assert!(reply.take().is_some());
    match request(&mut world, 0, Request::Get { key: keys[0].clone() }, seconds(5)) {
        Some(Reply::Value { value, .. }) => value,
        other => panic!("{other:?}"),
    }
}

#[test]
fn coordinator_does_not_repeat_a_transaction_that_others_have_finished() {
    assert_eq!(count_after_freeze(None), "1");
    assert_eq!(count_after_freeze(Some(PlantedFault::DeleteBeforeAnswer)), "2");
}
