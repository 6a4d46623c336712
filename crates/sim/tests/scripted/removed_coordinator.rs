//! A coordinator continues after its removal, through a node that does not know of the removal.

use super::driver::{freeze_coordinator, quiet, run_for, start};
use super::{leader, request, seconds};
use flotilla_protocol::admin::{AdminAction, AdminRequest, RemovalMode};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::verdict::{desired, views};
use flotilla_types::GroupId;
use std::assert_matches;

const COORDINATOR: usize = 3;

#[test]
fn removed_coordinator_does_not_repeat_a_forgotten_transaction() {
    let mut world = start(quiet(4, 2));
    world.request_as_operator(AdminAction::Drain { node: "n4".into() });
    run_for(&mut world, seconds(20));
    assert!(views(&world).iter().all(|(host, _)| *host != COORDINATOR));

    let (keys, reply) = freeze_coordinator(&mut world);
    run_for(&mut world, seconds(8));

    let control_leader = leader(&world, GroupId::CONTROL).expect("a leader");
    let relay = (control_leader + 1) % COORDINATOR;
    world.isolated = Some((GroupId::CONTROL, relay));
    let action = AdminAction::Remove { node: "n4".into(), mode: RemovalMode::Force };
    let removal = AdminRequest { action, dry_run: false, token: None };
    world.send_operator_request(control_leader, removal);
    run_for(&mut world, seconds(16));
    assert_eq!(desired(&world).expect("a leader").0.members().count(), 3);
    assert!(views(&world).iter().all(|(_, view)| view.committed == 0));

    world.network.mend(relay, COORDINATOR);
    run_for(&mut world, seconds(5));
    for key in keys {
        let read = request(&mut world, control_leader, Request::Get { key }, seconds(5));
        assert_matches!(&read, Some(Reply::Value { value, .. }) if value == "1");
    }
    // The sessions still have the votes.
    assert_matches!(reply.take(), Some(Reply::Transaction(result)) if result.succeeded);
}
