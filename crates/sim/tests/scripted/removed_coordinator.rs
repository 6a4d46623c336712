//! A coordinator continues after its removal, through a node that does not know of the removal.

use super::driver::{freeze_coordinator, quiet, run_for, start};
use super::{leader, request, seconds};
use flotilla_protocol::admin::{AdminAction, AdminRequest, RemovalMode};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::injection::Ending;
use flotilla_sim::verdict::{desired, views};
use flotilla_sim::world::World;
use flotilla_types::{GroupId, Outcome};
use std::assert_matches;

const COORDINATOR: usize = 3;

/// Returns the number of committed transactions that the replicas still store.
fn resume_after_removal(format_level: u32) -> usize {
    let mut scenario = quiet(4, 2);
    scenario.formats.max = format_level;
    let mut world = start(scenario);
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
    let stored = views(&world).iter().map(|(_, view)| view.committed).sum();

    world.network.mend(relay, COORDINATOR);
    run_for(&mut world, seconds(5));
    for key in keys {
        let read = request(&mut world, control_leader, Request::Get { key }, seconds(5));
        assert_matches!(&read, Some(Reply::Value { value, .. }) if value == "1");
    }
    match reply.take() {
        // The sessions still have the votes.
        Some(Reply::Transaction(result)) if format_level == 3 => assert!(result.succeeded),
        Some(Reply::Failed(failure)) if format_level < 3 => {
            assert_eq!(failure.outcome, Outcome::Unknown)
        }
        other => panic!("{other:?}"),
    }
    stored
}

#[test]
fn removed_coordinator_does_not_repeat_a_forgotten_transaction() {
    assert_eq!([2, 3].map(resume_after_removal), [0, 0]);
}

#[test]
fn level_1_keeps_the_transactions_of_a_removed_coordinator() {
    assert_eq!(resume_after_removal(1), 6);
}

/// The shard cannot be dropped at level 1, which the checker of convergence must allow.
#[test]
fn merged_shard_stays_for_the_transaction_of_a_removed_coordinator() {
    let mut scenario = quiet(4, 1);
    scenario.formats.max = 1;
    let mut world = start(scenario);
    let operate = |world: &mut World, action| {
        world.send_operator_request(0, AdminRequest { action, dry_run: false, token: None });
        run_for(world, seconds(15));
    };
    operate(&mut world, AdminAction::Split { shard: 0, slot: Some(8_192) });
    operate(&mut world, AdminAction::Drain { node: "n4".into() });
    freeze_coordinator(&mut world);
    run_for(&mut world, seconds(8));
    operate(&mut world, AdminAction::Remove { node: "n4".into(), mode: RemovalMode::Force });
    operate(&mut world, AdminAction::Merge { shards: [0, 1] });
    world.end_fault(Ending::Mend((0..COORDINATOR).map(|host| (host, COORDINATOR)).collect()));
    world.wait_until_converged();
    assert_eq!(world.violation, None);
    let (control, _) = desired(&world).expect("a leader");
    assert_eq!(control.layout.slots.shard_count(), 1, "{:?}", world.operator_reply);
    assert_eq!(views(&world).iter().filter(|(_, view)| view.committed == 1).count(), 6);
}
