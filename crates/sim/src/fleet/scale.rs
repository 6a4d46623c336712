//! Incidents in a fleet that begins balanced. A large fleet would take too long to grow from one
//! node.

use super::incidents::{Incident, IncidentResult};
use super::shard::Shard;
use super::{Fleet, FleetSize, control_replicas};
use flotilla_control::placement::assign;
use flotilla_control::{ControlAnswer, ControlCommand};
use flotilla_types::GroupId;
use std::collections::VecDeque;
use std::time::Duration;

/// The fleet loses a node, doubles, and loses a zone. It needs at least four zones.
///
/// # Errors
/// If the fleet does not converge, or moves too many replicas.
pub fn run(
    seed: u64,
    size: FleetSize,
    done: &mut dyn FnMut(&IncidentResult),
) -> Result<(), String> {
    let incidents = [Incident::NodeLost, Incident::Join(size.nodes), Incident::ZoneLost];
    Fleet::balanced(seed, size)?.run_incidents(&incidents, size, done)
}

impl Fleet {
    pub fn balanced(seed: u64, size: FleetSize) -> Result<Fleet, String> {
        let mut fleet = Fleet::new(seed, size.shards, size.zones);
        for _ in 1..size.nodes {
            fleet.join();
        }
        let nodes = fleet.state.members().map(|(node, record)| (node, record.weight())).collect();
        let shards = (1..=size.shards).map(|group| (GroupId(group), Vec::new()));
        let mut placement = assign(&nodes, shards, 3);
        let control_voters = control_replicas(size.nodes as usize);
        placement.extend(assign(&nodes, [(GroupId::CONTROL, Vec::new())], control_voters));
        for (group, voters) in placement {
            let expected_epoch = fleet.state.groups[&group].epoch;
            let answer = fleet.apply(&ControlCommand::SetGroup {
                group,
                expected_epoch,
                voters,
                learners: Vec::new(),
                preferred_leader: None,
            });
            assert_eq!(answer, ControlAnswer::Accepted);
            let record = fleet.state.groups.get_mut(&group).expect("the group exists");
            record.leaving.clear();
            fleet.shards.insert(group, Shard::new(record, fleet.shards[&group].slots));
            fleet.records.insert(group, VecDeque::from([(0, record.clone())]));
        }
        fleet.converge()?;
        // Steps in which a large fleet only waits are expensive.
        fleet.limits.replace_after = Some(Duration::from_secs(5));
        Ok(fleet)
    }
}
