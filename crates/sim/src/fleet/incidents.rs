//! Incidents in a fleet: nodes join, leave and fail. After each incident, the fleet must converge.

use super::{Fleet, FleetSize, STEP, spread_of};
use flotilla_control::{ControlCommand, NodeState, PlanLimits};
use flotilla_types::{GroupId, NodeId};
use std::time::Duration;

/// Time limit for convergence after an incident.
const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(3 * 3600);
/// The fleet has converged if there is no problem for this many steps.
const STABLE_STEPS: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// All nodes except the first join within a short time, before there is data.
    Growth,
    /// This number of nodes joins at the same time.
    Join(u64),
    /// This number of nodes is drained and removed at the same time.
    Leave(u64),
    /// This number of nodes is down for some seconds, some of them at the same time.
    Crashes(u64),
    /// This number of nodes is down until their replicas are replaced, and then returns.
    Replaced(u64),
    /// All nodes of a zone are down, but not long enough to be replaced.
    ZoneDown,
    /// A node never returns. The time of the incident begins when its replicas are replaced.
    NodeLost,
    /// The same for all nodes of a zone.
    ZoneLost,
    /// More than half of the nodes are down for a long time.
    MajorityDown,
    /// Nodes join, leave and fail for some minutes, without time to converge in between.
    Mixed,
}

impl Incident {
    /// The incidents of [`run`], in order.
    pub const ALL: [Incident; 11] = [
        Incident::Growth,
        Incident::Join(1),
        Incident::Leave(1),
        Incident::Replaced(1),
        Incident::Crashes(10),
        Incident::Join(10),
        Incident::Leave(10),
        Incident::ZoneDown,
        Incident::MajorityDown,
        Incident::Mixed,
        Incident::Replaced(3),
    ];

    pub fn describe(self) -> String {
        match self {
            Incident::Growth => "all join".to_owned(),
            Incident::Join(count) => format!("{count} join"),
            Incident::Leave(count) => format!("{count} leave"),
            Incident::Crashes(count) => format!("{count} crash"),
            Incident::Replaced(count) => format!("{count} replaced"),
            Incident::ZoneDown => "zone down".to_owned(),
            Incident::NodeLost => "node lost".to_owned(),
            Incident::ZoneLost => "zone lost".to_owned(),
            Incident::MajorityDown => "majority down".to_owned(),
            Incident::Mixed => "mixed".to_owned(),
        }
    }

    /// Whether the minimum number of moves is known.
    fn has_minimum(self) -> bool {
        !matches!(self, Incident::Mixed)
    }
}

/// The result of an incident.
#[derive(Clone, Debug)]
pub struct IncidentResult {
    pub incident: Incident,
    /// Number of nodes with replicas afterwards.
    pub nodes: usize,
    /// Number of new replicas.
    pub moved: u64,
    /// The minimum number of new replicas, if it is known.
    pub moved_min: Option<u64>,
    /// Time until the fleet had converged.
    pub took: Duration,
    /// Difference between the most and the fewest replicas per node.
    pub replicas_spread: usize,
    /// Difference between the most and the fewest leaders per node.
    pub leaders_spread: usize,
    /// Number of calls of the planner.
    pub plans: u64,
}

/// Runs incidents with a seed, and passes on each result.
pub type Script = fn(u64, FleetSize, &mut dyn FnMut(&IncidentResult)) -> Result<(), String>;

/// Runs all incidents in a fleet of this size.
///
/// # Errors
/// If the fleet does not converge, or moves too many replicas.
///
/// # Panics
/// If a change of a shard's members breaks a rule (see [`super`]).
pub fn run(
    seed: u64,
    size: FleetSize,
    done: &mut dyn FnMut(&IncidentResult),
) -> Result<(), String> {
    Fleet::new(seed, size.shards, size.zones).run_incidents(&Incident::ALL, size, done)
}

impl Fleet {
    pub(super) fn run_incidents(
        &mut self,
        incidents: &[Incident],
        size: FleetSize,
        done: &mut dyn FnMut(&IncidentResult),
    ) -> Result<(), String> {
        let mut moved = 0;
        let mut moved_min = 0;
        for incident in incidents {
            let result = self.run_incident(*incident, size)?;
            done(&result);
            if let Some(least) = result.moved_min {
                moved += result.moved;
                moved_min += least;
            }
        }
        // The minimum ignores zones. A small fleet with uneven zones can need more moves.
        if moved > moved_min + moved_min / 10 {
            return Err(format!("{moved} replicas were moved, {moved_min} were necessary"));
        }
        Ok(())
    }

    pub fn run_incident(
        &mut self,
        incident: Incident,
        size: FleetSize,
    ) -> Result<IncidentResult, String> {
        let replace_after = self.limits.replace_after;
        // Nodes use these limits while groups are small (see `cluster`).
        self.limits = match incident {
            Incident::Growth => PlanLimits {
                splits_first: false,
                motions_max: 128,
                motions_per_node_max: 128,
                commands_max: 256,
                replace_after,
            },
            _ => PlanLimits { replace_after, ..PlanLimits::default() },
        };
        let mut began = self.now;
        let moved = self.replicas_created;
        let plans = self.plans;
        let mut moved_min = 0;
        match incident {
            Incident::Growth => {
                for _ in 1..size.nodes {
                    self.join();
                    let pause = self.rng.below(4);
                    self.steps(pause);
                }
                // The minimum is unknown: replicas move several times while nodes join.
                moved_min = u64::MAX;
            }
            Incident::Join(count) => {
                moved_min = self.share(self.holders().len() as u64 + count) * count;
                for _ in 0..count {
                    self.join();
                }
            }
            Incident::Leave(count) => {
                for node in self.pick_nodes(count) {
                    moved_min += self.loads()[&node].0 as u64;
                    self.apply(&ControlCommand::LeaveNode { node });
                }
            }
            Incident::Crashes(count) => {
                for node in self.pick_nodes(count) {
                    self.set_up(node, false);
                    // All return before they are replaced.
                    let pause = self.rng.below(10);
                    self.steps(pause);
                    if self.rng.chance(1, 2) {
                        self.set_up(node, true);
                    }
                }
                self.start_all();
            }
            Incident::Replaced(count) => {
                // No group may lose its majority.
                let nodes = self.pick_nodes_apart(count);
                moved_min = self.stop_until_replaced(&nodes);
                self.steps(10);
                self.converge()?;
                self.start_all();
                // Their replicas are on other nodes now. So they get new ones, as new nodes do.
                moved_min += self.share(self.holders().len() as u64 + count) * count;
            }
            Incident::NodeLost | Incident::ZoneLost => {
                let mut lost = self.pick_nodes(1);
                if incident == Incident::ZoneLost {
                    lost = self.zone_of(lost[0]);
                }
                moved_min = self.stop_until_replaced(&lost);
                began = self.now;
            }
            Incident::ZoneDown => {
                for node in self.zone_of(self.holders()[0]) {
                    self.set_up(node, false);
                }
                self.steps(60);
                self.start_all();
            }
            Incident::MajorityDown => {
                let count = self.holders().len() as u64 * 3 / 5;
                for node in self.pick_nodes(count) {
                    self.set_up(node, false);
                }
                self.steps(400);
                self.start_all();
            }
            Incident::Mixed => self.run_mixed(),
        }
        self.converge()?;
        let loads = self.loads();
        Ok(IncidentResult {
            incident,
            nodes: loads.len(),
            moved: self.replicas_created - moved,
            moved_min: (incident.has_minimum() && moved_min != u64::MAX).then_some(moved_min),
            took: STEP * (self.now - began - STABLE_STEPS) as u32,
            replicas_spread: self.replicas_spread(),
            leaders_spread: spread_of(loads.values().map(|(_, leaders)| *leaders)),
            plans: self.plans - plans,
        })
    }

    fn run_mixed(&mut self) {
        for _ in 0..60 {
            let holders = self.holders();
            match self.rng.below(10) {
                0..3 => _ = self.join(),
                3..5 if holders.len() > 8 => {
                    let node = self.pick_nodes(1)[0];
                    self.apply(&ControlCommand::LeaveNode { node });
                }
                5 if self.members_in(NodeState::Leaving).len() > 1 => {
                    let node = self.members_in(NodeState::Leaving)[0];
                    self.apply(&ControlCommand::ActivateNode { node });
                }
                6 => self.start_all(),
                _ => {
                    let node = self.pick_nodes(1)[0];
                    self.set_up(node, false);
                }
            }
            let pause = self.rng.below(16);
            self.steps(pause);
        }
        self.start_all();
    }

    /// Stops nodes, and waits until their repair begins. Returns the number of their replicas.
    fn stop_until_replaced(&mut self, nodes: &[NodeId]) -> u64 {
        let loads = self.loads();
        for node in nodes {
            self.set_up(*node, false);
        }
        let wait = self.limits.replace_after.unwrap_or_default();
        self.steps((wait.as_millis() / STEP.as_millis()) as u64);
        nodes.iter().map(|node| loads[node].0 as u64).sum()
    }

    /// The nodes with replicas in the zone of this node.
    pub fn zone_of(&self, node: NodeId) -> Vec<NodeId> {
        let zone = |node: &NodeId| &self.state.nodes[node].profile.zone;
        self.holders().into_iter().filter(|other| zone(other) == zone(&node)).collect()
    }

    fn steps(&mut self, count: u64) {
        for _ in 0..count {
            self.step();
        }
    }

    /// The number of replicas per node, rounded down.
    fn share(&self, nodes: u64) -> u64 {
        u64::from(self.state.layout.slots.shard_count()) * nodes.min(3) / nodes
    }

    fn pick_nodes(&mut self, count: u64) -> Vec<NodeId> {
        let mut nodes = self.holders();
        for place in (1..nodes.len()).rev() {
            nodes.swap(place, self.rng.below(place as u64 + 1) as usize);
        }
        nodes.truncate((count as usize).min(nodes.len().saturating_sub(1)));
        nodes
    }

    /// Random nodes. No shard has replicas on two of them, and the control group on at most two.
    fn pick_nodes_apart(&mut self, count: u64) -> Vec<NodeId> {
        let mut apart: Vec<NodeId> = Vec::new();
        for node in self.pick_nodes(u64::MAX) {
            let meets = |(group, record): (&GroupId, &flotilla_control::GroupRecord)| {
                let others = record.desired().filter(|member| apart.contains(&member.node)).count();
                let limit = if *group == GroupId::CONTROL { 2 } else { 1 };
                others >= limit && record.desired_on(node).is_some()
            };
            if (apart.len() as u64) < count && !self.state.groups.iter().any(meets) {
                apart.push(node);
            }
        }
        apart
    }

    fn start_all(&mut self) {
        let down: Vec<NodeId> = self
            .machines
            .iter()
            .filter(|(_, machine)| !machine.up)
            .map(|(node, _)| *node)
            .collect();
        for node in down {
            self.set_up(node, true);
        }
    }

    pub(super) fn converge(&mut self) -> Result<(), String> {
        let began = self.now;
        let mut stable = 0;
        while stable < STABLE_STEPS {
            self.step();
            let problems = self.problems();
            stable = if problems.is_empty() { stable + 1 } else { 0 };
            if STEP * (self.now - began) as u32 > CONVERGENCE_TIME_MAX {
                return Err(format!(
                    "not converged after {} s:\n    {}",
                    CONVERGENCE_TIME_MAX.as_secs(),
                    problems.join("\n    ")
                ));
            }
        }
        Ok(())
    }
}
