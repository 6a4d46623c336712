//! A model of a cluster with many nodes and shards, which would be too slow with whole nodes.
//!
//! It runs the real control state, the planner and the membership steps of the leaders
//! ([`next_step`]). The shards and the reports of the nodes are modelled in steps of half a second:
//! leaders die during changes, snapshots restart, and reports are late or lost.
//!
//! In [`incidents`], nodes join, leave and fail. After each incident, the fleet must converge with
//! few moves. After each change of a shard's members, a majority of the voters must be up and have
//! the data, unless failures prevent it, and the shard must tolerate as many failures as before. In
//! [`resharding`], the real [`Resharder`] also splits and merges shards. In [`scale`], a large
//! fleet doubles and loses a zone.

pub mod incidents;
mod migrations;
pub mod resharding;
pub mod scale;
mod shard;

use flotilla_control::{
    ControlAnswer, ControlCommand, ControlState, GroupRecord, NodeHealth, NodeState, Observed,
    PlanCache, PlanLimits, Resharder, ShardRules, Step, next_step,
};
use flotilla_protocol::report::GroupReport;
use flotilla_protocol::request::NodeProfile;
use flotilla_types::{
    ClusterId, GroupId, IdMap, IdSet, Instant, MemberStep, MembershipChange, NodeId, ReplicaId,
    Rng, Slots,
};
use migrations::Weights;
use shard::{FleetView, Shard};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The duration of a step. In each step, nodes report and the planner runs.
pub const STEP: Duration = Duration::from_millis(500);
/// A node without a report for this many steps counts as down.
const REPORT_STEPS_MAX: u64 = 6;
/// Leaderships that one node transfers per step.
const TRANSFERS_MAX: u32 = 8;
const REPORTS_LOST_PERCENT: u64 = 5;
/// A node's copy of the control state lags by at most this many steps.
const LAG_STEPS_MAX: u64 = 3;

/// Number of nodes, zones and shards.
#[derive(Clone, Copy, Debug)]
pub struct FleetSize {
    pub nodes: u64,
    pub zones: u64,
    pub shards: u32,
}

#[derive(Debug)]
struct ModelNode {
    up: bool,
    /// The step in which it started or stopped. A node that has just started still lags.
    since: u64,
    /// The lag of its copy of the control state, in steps.
    lag: u64,
    /// The epoch of that copy in its last report.
    epoch: u64,
    /// The last report, and the step in which it arrived.
    report: Option<(u64, IdMap<GroupId, GroupReport>)>,
}

#[derive(Debug)]
pub struct Fleet {
    rng: Rng,
    /// The current step.
    pub now: u64,
    pub state: ControlState,
    pub shards: IdMap<GroupId, Shard>,
    machines: IdMap<NodeId, ModelNode>,
    /// The last desired states of each group, and the step of each change.
    records: IdMap<GroupId, VecDeque<(u64, GroupRecord)>>,
    pub limits: PlanLimits,
    watching_since: u64,
    next_node: u64,
    zones: u64,
    /// Number of new replicas, without the control group.
    replicas_created: u64,
    /// Number of calls of the planner.
    plans: u64,
    /// It can run ahead of the steps, to skip idle time.
    clock: Instant,
    /// The step of the last command.
    pub changed_at: u64,
    /// Of the control state in the last steps, the latest first.
    epochs: [u64; LAG_STEPS_MAX as usize + 1],
    pub rules: Option<ShardRules>,
    plan_cache: PlanCache,
    resharder: Resharder,
    bytes: Weights,
    load: Weights,
    /// To all replicas, by moves and migrations.
    copied_bytes: u64,
}

impl Fleet {
    /// A fleet of one node with all replicas.
    pub fn new(seed: u64, shards: u32, zones: u64) -> Fleet {
        let state = ControlState::genesis(ClusterId(1), NodeId(1), profile(1, zones), shards, 3);
        let slots = |group: &GroupId| {
            group.shard().and_then(|shard| state.layout.slots.slots_of(shard)).unwrap_or_default()
        };
        let single =
            |(group, record): (&GroupId, &GroupRecord)| (*group, Shard::new(record, slots(group)));
        let mut fleet = Fleet {
            rng: Rng::new(seed),
            now: 0,
            shards: state.groups.iter().map(single).collect(),
            records: state
                .groups
                .iter()
                .map(|(group, record)| (*group, VecDeque::from([(0, record.clone())])))
                .collect(),
            state,
            machines: IdMap::new(),
            limits: PlanLimits {
                replace_after: Some(Duration::from_secs(60)),
                ..PlanLimits::default()
            },
            watching_since: 0,
            next_node: 2,
            zones,
            replicas_created: 0,
            plans: 0,
            clock: Instant::default(),
            changed_at: 0,
            epochs: Default::default(),
            rules: None,
            plan_cache: PlanCache::default(),
            resharder: Resharder::default(),
            bytes: Weights::even(u64::from(shards) * (64 << 20)),
            load: Weights::even(0),
            copied_bytes: 0,
        };
        fleet
            .machines
            .insert(NodeId(1), ModelNode { up: true, since: 0, lag: 0, epoch: 0, report: None });
        fleet
    }

    /// One step: nodes report, the planner runs, and the leaders change their groups.
    pub fn step(&mut self) {
        self.now += 1;
        self.pass(STEP);
        self.elect();
        self.report();
        self.plan();
        self.change_groups();
        self.migrate();
    }

    fn pass(&mut self, time: Duration) {
        self.clock = self.clock + time;
        for shard in self.shards.values_mut() {
            shard.led_for += time;
        }
    }

    fn elect(&mut self) {
        let machines = FleetView { machines: &self.machines, now: self.now };
        for shard in self.shards.values_mut() {
            shard.elect(&machines, &mut self.rng);
        }
    }

    fn report(&mut self) {
        self.epochs.rotate_right(1);
        self.epochs[0] = self.state.epoch;
        let mut reports: IdMap<NodeId, IdMap<GroupId, GroupReport>> = IdMap::new();
        for (group, shard) in &self.shards {
            let Some(leader) = shard.leader_node() else { continue };
            let record_epoch = self.known_record(*group, leader).epoch;
            reports
                .entry(leader)
                .or_default()
                .insert(*group, self.measure(shard, shard.report(leader, record_epoch)));
        }
        for (node, machine) in self.machines.iter_mut().filter(|(_, machine)| machine.up) {
            if !self.rng.chance(REPORTS_LOST_PERCENT, 100) {
                machine.epoch = machine.epoch.max(self.epochs[machine.lag as usize]);
                machine.report = Some((self.now, reports.remove(node).unwrap_or_default()));
            }
            if self.rng.chance(1, 10) {
                machine.lag = self.rng.below(LAG_STEPS_MAX + 1);
            }
        }
    }

    /// The desired state of a group in a node's copy of the control state.
    fn known_record(&self, group: GroupId, node: NodeId) -> &GroupRecord {
        let lag = self.machines.get(&node).map_or(0, |machine| machine.lag);
        let records = &self.records[&group];
        let known =
            records.iter().rev().find(|(since, _)| since + lag <= self.now).or(records.front());
        &known.expect("each group has a record").1
    }

    fn health(&self, node: NodeId) -> NodeHealth {
        let report = self.machines.get(&node).and_then(|machine| machine.report.as_ref());
        let last = report.map_or(0, |(at, _)| *at);
        if last > 0 && self.now - last < REPORT_STEPS_MAX {
            return NodeHealth::Up;
        }
        NodeHealth::Down { for_time: STEP * (self.now - last.max(self.watching_since)) as u32 }
    }

    fn observed(&self) -> Observed {
        let mut observed = Observed { epoch_min: self.state.epoch, ..Observed::default() };
        for node in self.state.nodes.keys() {
            let health = self.health(*node);
            if health == NodeHealth::Up {
                observed.epoch_min = observed.epoch_min.min(self.machines[node].epoch);
            }
            observed.nodes.insert(*node, health);
        }
        for (_, groups) in self.machines.values().filter_map(|machine| machine.report.as_ref()) {
            for (group, report) in
                groups.iter().filter(|(group, _)| !self.state.is_dropped(**group))
            {
                if observed.groups.get(group).is_none_or(|known| known.term < report.term) {
                    observed.groups.insert(*group, report.clone());
                }
            }
        }
        observed
    }

    fn plan(&mut self) {
        let observed = self.observed();
        let members = self.state.members().count();
        let up = self
            .state
            .members()
            .filter(|(node, _)| observed.nodes.get(node) == Some(&NodeHealth::Up))
            .count();
        // Without a leader or a majority, the control group declares no node dead.
        if self.shards[&GroupId::CONTROL].leader_node().is_none() {
            self.watching_since = self.now;
            self.plan_cache = PlanCache::default();
            self.resharder = Resharder::default();
            return;
        }
        if up * 2 <= members {
            self.watching_since = self.now;
        }
        self.plans += 1;
        let limits = self.limits.for_nodes(members);
        let mut commands = self.plan_cache.plan(&self.state, &observed, &limits);
        commands.extend(self.resharder.plan(&self.state, &observed, self.rules, self.clock));
        for command in commands {
            self.apply(&command);
        }
    }

    /// The control group commits a command.
    pub fn apply(&mut self, command: &ControlCommand) -> ControlAnswer {
        if let ControlCommand::ConfirmLeft { group, replicas, .. } = command {
            let membership = &self.shards[group].membership;
            assert!(
                !replicas.iter().any(|replica| membership.contains(*replica)),
                "{group}: {replicas:?} are still in {membership:?}"
            );
        }
        let applied = self.state.apply(command);
        if let ControlCommand::SetGroup { group, .. } | ControlCommand::ConfirmLeft { group, .. } =
            command
        {
            let records = self.records.get_mut(group).expect("the group exists");
            records.push_back((self.now, self.state.groups[group].clone()));
            while records.len() > LAG_STEPS_MAX as usize + 2 {
                records.pop_front();
            }
        }
        match (command, self.state.groups.iter().next_back()) {
            (ControlCommand::StartMigration(_), Some((group, record)))
                if !self.shards.contains_key(group) =>
            {
                self.shards.insert(*group, Shard::new(record, Slots::NONE));
                self.records.insert(*group, VecDeque::from([(self.now, record.clone())]));
            }
            (ControlCommand::DropShard { shard }, _) => {
                let dropped = self.shards.remove(&shard.group()).expect("the group exists");
                assert!(
                    dropped.slots.is_empty() && dropped.foreign_bytes == 0,
                    "{shard} still has rows"
                );
            }
            _ => {}
        }
        self.changed_at = self.now;
        applied.answer
    }

    fn change_groups(&mut self) {
        let mut transfers: IdMap<NodeId, u32> = IdMap::new();
        let groups: Vec<GroupId> = self.shards.keys().copied().collect();
        for group in groups {
            let Some(leader) = self.shards[&group].leader_node() else { continue };
            let record = self.known_record(group, leader).clone();
            let machines = FleetView { machines: &self.machines, now: self.now };
            let shard = self.shards.get_mut(&group).expect("the group exists");
            shard.advance(&record, &machines, &mut self.rng);
            let Some(leading) = shard.leader else { continue };
            let caught_up = |replica: ReplicaId| shard.is_in_sync(replica, &machines);
            match next_step(
                &record,
                &shard.membership,
                leading,
                caught_up,
                |_| true,
                shard.pending.is_some(),
            ) {
                Some(Step::Propose(change)) => {
                    let is_new = change.steps.iter().any(|step| match step {
                        MemberStep::AddLearner(new) => !shard.membership.contains(new.replica),
                        _ => false,
                    });
                    self.replicas_created += u64::from(is_new && group != GroupId::CONTROL);
                    self.copied_bytes +=
                        u64::from(is_new) * (self.bytes.of(shard.slots) + shard.foreign_bytes);
                    shard.propose(change, &record, &machines, &mut self.rng);
                }
                Some(Step::LeaveJoint) => shard.propose(
                    MembershipChange::leave_joint(),
                    &record,
                    &machines,
                    &mut self.rng,
                ),
                Some(Step::TransferLeadership(to)) => {
                    let count = transfers.entry(leader).or_default();
                    if *count < TRANSFERS_MAX {
                        *count += 1;
                        shard.lead(to);
                    }
                }
                None => {}
            }
        }
    }

    pub fn join(&mut self) -> NodeId {
        let node = NodeId(self.next_node);
        self.next_node += 1;
        let answer = self.apply(&ControlCommand::AddNode {
            node,
            profile: profile(node.0, self.zones),
            replaces: None,
        });
        assert_eq!(answer, ControlAnswer::Accepted);
        self.machines
            .insert(node, ModelNode { up: true, since: self.now, lag: 0, epoch: 0, report: None });
        node
    }

    pub fn set_up(&mut self, node: NodeId, up: bool) {
        if let Some(machine) = self.machines.get_mut(&node) {
            machine.up = up;
            machine.since = self.now;
        }
        if !up {
            let machines = &self.machines;
            for shard in self.shards.values_mut() {
                shard.node_down(node, &mut self.rng, |voter| {
                    machines.get(&voter).is_some_and(|machine| machine.up)
                });
            }
        }
    }

    fn members_in(&self, state: NodeState) -> Vec<NodeId> {
        self.state
            .members()
            .filter(|(_, record)| record.state == state)
            .map(|(node, _)| node)
            .collect()
    }

    /// The desired number of replicas and leaders per node.
    fn loads(&self) -> IdMap<NodeId, (usize, usize)> {
        let mut loads: IdMap<NodeId, (usize, usize)> =
            self.holders().into_iter().map(|node| (node, (0, 0))).collect();
        for record in
            self.state.layout.slots.iter().map(|(shard, _)| &self.state.groups[&shard.group()])
        {
            for member in record.desired() {
                loads.entry(member.node).or_default().0 += 1;
            }
            if let Some(leader) = record.preferred_leader {
                loads.entry(leader).or_default().1 += 1;
            }
        }
        loads
    }

    /// The nodes that should have replicas.
    fn holders(&self) -> Vec<NodeId> {
        let limit = self.limits.replace_after.unwrap_or(Duration::MAX);
        let is_replaced = |node: &NodeId| match self.health(*node) {
            NodeHealth::Down { for_time } => for_time >= limit,
            NodeHealth::Up => false,
        };
        self.members_in(NodeState::Active).into_iter().filter(|node| !is_replaced(node)).collect()
    }

    /// The first differences from a complete and balanced fleet.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        let leaving = self.members_in(NodeState::Leaving);
        if !leaving.is_empty() {
            problems.push(format!("{leaving:?} are not removed yet"));
        }
        let holders = BTreeSet::from_iter(self.holders());
        let zone = |node: NodeId| self.state.nodes[&node].profile.zone.as_str();
        let zones: BTreeSet<&str> = holders.iter().map(|node| zone(*node)).collect();
        for (group, record) in &self.state.groups {
            let replicas = if *group == GroupId::CONTROL {
                control_replicas(holders.len())
            } else {
                holders.len().min(3)
            };
            let nodes: IdSet<NodeId> = record.desired().map(|member| member.node).collect();
            let spread: BTreeSet<&str> = nodes.iter().map(|node| zone(*node)).collect();
            let shard = &self.shards[group];
            if nodes.len() != replicas || spread.len() < replicas.min(zones.len()) {
                problems.push(format!("{group} should be on {nodes:?} in zones {spread:?}"));
            } else if record.going().next().is_some()
                || !flotilla_control::reconcile::is_settled(record, &shard.membership)
            {
                problems
                    .push(format!("{group} should be {record:?} and is {:?}", shard.membership));
            } else if nodes.iter().any(|node| !holders.contains(node)) {
                problems.push(format!(
                    "{group} is on {nodes:?}, but some of them should have no replicas"
                ));
            } else if shard.leader_node().is_none()
                || record.preferred_leader != shard.leader_node()
            {
                problems.push(format!(
                    "the leader of {group} is {:?}, preferred is {:?}",
                    shard.leader_node(),
                    record.preferred_leader
                ));
            }
            if problems.len() > 4 {
                return problems;
            }
        }
        let spread = self.replicas_spread();
        if spread > 1 {
            problems.push(format!("the number of replicas per node differs by {spread}"));
        }
        problems
    }

    /// The difference between the most and the fewest replicas per node. A zone has at most one
    /// replica of each shard. So nodes in zones that reach this limit are compared separately.
    fn replicas_spread(&self) -> usize {
        let mut zones: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        for (node, (replicas, _)) in self.loads() {
            zones.entry(&self.state.nodes[&node].profile.zone).or_default().push(replicas);
        }
        let shards = self.state.layout.slots.shard_count() as usize;
        let mut replicas = shards * zones.len().min(3);
        let mut spread = 0;
        loop {
            let nodes: usize = zones.values().map(Vec::len).sum();
            let Some(full) = zones
                .iter()
                .find(|(_, loads)| loads.len() * replicas > shards * nodes)
                .map(|(zone, _)| *zone)
            else {
                break;
            };
            let loads = zones.remove(full).expect("just found");
            spread = spread.max(spread_of(loads.into_iter()));
            replicas -= shards;
        }
        spread.max(spread_of(zones.into_values().flatten()))
    }
}

fn spread_of(counts: impl Iterator<Item = usize>) -> usize {
    let counts: BTreeSet<usize> = counts.collect();
    counts.last().unwrap_or(&0) - counts.first().unwrap_or(&0)
}

fn control_replicas(nodes: usize) -> usize {
    match nodes {
        0..=2 => nodes,
        3..=4 => 3,
        _ => 5,
    }
}

fn profile(number: u64, zones: u64) -> NodeProfile {
    NodeProfile {
        zone: format!("z{}", number % zones),
        weight: 1,
        ..NodeProfile::new(&format!("n{number}"), "", &format!("n{number}:7071"))
    }
}
