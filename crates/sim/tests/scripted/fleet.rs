//! How repairs and placement depend on the size of a fleet.

use flotilla_control::{ControlCommand, ShardRules};
use flotilla_sim::fleet::incidents::Incident;
use flotilla_sim::fleet::{Fleet, FleetSize, scale};
use flotilla_types::{GroupId, NodeId};
use std::assert_matches;
use std::time::Duration;

#[test]
#[ignore = "long"]
fn proof_of_a_thousand_nodes_that_double_and_lose_a_zone() {
    let size = FleetSize { nodes: 1_000, zones: 10, shards: 16_384 };
    let mut nodes = Vec::new();
    let result = scale::run(0, size, &mut |result| {
        assert!(result.took < Duration::from_mins(10), "{result:?}");
        nodes.push(result.nodes);
    });
    assert_eq!(result, Ok(()));
    assert_matches!(nodes[..], [999, 1_999, 1_799 | 1_800]);
}

fn repair_time(incident: Incident, nodes: u64, shards: u32) -> Duration {
    let size = FleetSize { nodes, zones: 4, shards };
    let mut fleet = Fleet::balanced(0, size).expect("it converges");
    fleet.run_incident(incident, size).expect("it converges").took
}

/// Both fleets have the same data.
#[test]
fn more_nodes_repair_a_lost_zone_faster() {
    let [few, many] = [32, 128].map(|nodes| repair_time(Incident::ZoneLost, nodes, 256));
    assert!(2 * many < few, "{few:?}, {many:?}");
}

/// In both fleets, the lost node had 36 replicas.
#[test]
fn more_nodes_repair_a_lost_node_faster() {
    let few = repair_time(Incident::NodeLost, 8, 96);
    let many = repair_time(Incident::NodeLost, 80, 960);
    assert!(3 * many < 2 * few, "{few:?}, {many:?}");
}

/// Checks the actual voters of each group after each step, also in joint configurations.
fn settle_with_voters_apart(fleet: &mut Fleet, machines: usize) {
    fleet.changed_at = fleet.now;
    let end = fleet.now + 5_000;
    while !fleet.is_idle() {
        assert!(fleet.now < end, "{:?}", fleet.problems());
        fleet.step();
        for (group, shard) in &fleet.shards {
            for voters in [&shard.membership.voters, &shard.membership.outgoing] {
                let machine_of = |node: &NodeId| &fleet.state.nodes[node].profile.zone;
                // Five control voters on three or four machines still survive the loss of one.
                let allowed = voters.len().div_ceil(machines);
                for machine in voters.values().map(machine_of) {
                    let there = voters.values().filter(|node| machine_of(node) == machine);
                    assert!(there.count() <= allowed, "{group} on {machine}: {voters:?}");
                }
            }
        }
    }
}

#[test]
fn voters_share_no_machine_if_each_machine_is_a_zone() {
    for machines in 3..=6 {
        let size = FleetSize { nodes: 2 * machines, zones: machines, shards: 6 };
        let mut fleet = Fleet::balanced(machines, size).expect("it converges");
        fleet.rules = Some(ShardRules::default());
        fleet.limits.splits_first = true;
        fleet.limits.replace_after = Some(Duration::from_secs(3));
        for _ in 0..2 * machines {
            fleet.join();
        }
        let machines = machines as usize;
        settle_with_voters_apart(&mut fleet, machines);
        assert!(fleet.state.layout.slots.shard_count() > 6, "shards have split");
        let control_voter = |fleet: &Fleet| fleet.state.groups[&GroupId::CONTROL].voters[0].node;
        fleet.apply(&ControlCommand::LeaveNode { node: control_voter(&fleet) });
        settle_with_voters_apart(&mut fleet, machines);
        fleet.set_up(control_voter(&fleet), false);
        settle_with_voters_apart(&mut fleet, machines);
        if machines > 3 {
            for node in fleet.zone_of(control_voter(&fleet)) {
                fleet.set_up(node, false);
            }
            settle_with_voters_apart(&mut fleet, machines - 1);
        }
    }
}
