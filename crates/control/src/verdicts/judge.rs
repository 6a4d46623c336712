//! Gives and lifts verdicts. All voters of the control group watch the nodes, so that a new leader
//! can decide at once.

use super::comparison::Medians;
use super::failures::Failures;
use super::{Record, VerdictChange, Verdicts};
use flotilla_protocol::probes::{Micros, Probes};
use flotilla_protocol::verdict::{Finding, Symptom};
use flotilla_types::{IdMap, Instant, NodeId};
use std::time::Duration;

/// If all nodes become slow together, their reports show that within this time.
const CONFIRM_TIME: Duration = Duration::from_secs(3);
/// A node must be well for this long to lead again. Each relapse doubles it, up to 16 minutes.
const RETURN_TIME: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u8 = 5;
const FORGET_TIME: Duration = Duration::from_secs(3_600);
/// Of two nodes, neither can be outvoted.
const NODES_MIN: usize = 3;

/// A member at this moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sighting {
    pub is_up: bool,
    /// No node reaches it, and it has not announced a stop.
    pub has_outage: bool,
    pub has_stall: bool,
    pub probes: Option<Probes>,
}

#[derive(Debug, Default)]
pub struct Judge {
    cases: IdMap<NodeId, Case>,
}

#[derive(Debug, Default)]
struct Case {
    is_up: bool,
    outages: Failures,
    stalls: Failures,
    /// The latest finding, and since when there has been one.
    suspected: Option<(Finding, Instant)>,
    well_since: Option<Instant>,
}

impl Judge {
    /// Call this a few times per second, with all members.
    pub fn watch(&mut self, members: &IdMap<NodeId, Sighting>, verdicts: &Verdicts, now: Instant) {
        let probes: Vec<Probes> = members.values().filter_map(|seen| seen.probes).collect();
        let medians = Medians::of(&probes);
        self.note_failures(members, &medians, now);
        let has_failed = |case: &&Case| case.outages.is_recent(now) || case.stalls.is_recent(now);
        let are_failures_rare = 2 * self.cases.values().filter(has_failed).count() < members.len();
        for (node, case) in &mut self.cases {
            let seen = members[node];
            let slowness = seen.probes.and_then(|own| medians.finding(&own));
            let repetition = case.repetition(now);
            let finding = slowness
                .filter(|_| probes.len() >= NODES_MIN)
                .or(repetition.filter(|_| are_failures_rare));
            let since = case.suspected.map_or(now, |(_, since)| since);
            case.suspected = finding.map(|finding| (finding, since));

            let has_recovered = |own: Probes| {
                verdicts
                    .of(*node)
                    .is_none_or(|verdict| medians.has_recovered(verdict.symptom, &own))
            };
            let is_well =
                slowness.or(repetition).is_none() && seen.probes.is_some_and(has_recovered);
            case.well_since = is_well.then(|| case.well_since.unwrap_or(now));
        }
    }

    fn note_failures(
        &mut self,
        members: &IdMap<NodeId, Sighting>,
        medians: &Medians,
        now: Instant,
    ) {
        self.cases.retain(|node, _| members.contains_key(node));
        // Otherwise the outage may be this node's own.
        let sees_majority = 2 * members.values().filter(|seen| seen.is_up).count() > members.len();
        for (node, seen) in members {
            let case = self.cases.entry(*node).or_default();
            if seen.has_outage && sees_majority {
                case.outages.note(now);
            }
            if seen.has_stall
                && seen.probes.is_some_and(|own| !medians.is_busy(Symptom::Stalls, &own))
            {
                case.stalls.note(now);
            }
            case.is_up = seen.is_up;
        }
    }

    /// What is wrong with a node now, whether it has a verdict or not.
    pub fn finding(&self, node: NodeId, now: Instant) -> Option<Finding> {
        let (finding, since) = self.cases.get(&node)?.suspected?;
        (now >= since + CONFIRM_TIME).then_some(finding)
    }

    pub fn is_well(&self, node: NodeId) -> bool {
        self.cases.get(&node).is_some_and(|case| case.well_since.is_some())
    }

    /// The next change, for the control leader.
    pub fn decide(&self, verdicts: &Verdicts, now: Instant) -> Option<VerdictChange> {
        if verdicts.is_off {
            return None;
        }
        // Nodes were removed.
        if 2 * verdicts.avoided().count() >= self.cases.len() {
            return verdicts.avoided().next().map(VerdictChange::Forget);
        }
        let mut records = verdicts.records.iter();
        let ended = records.find_map(|(node, record)| self.end(*node, record, now));
        let found = self.cases.keys().filter_map(|node| Some((*node, self.finding(*node, now)?)));
        let (sick, distant): (Vec<_>, Vec<_>) = found.partition(|(_, finding)| finding.is_sick());
        let mut found = sick.into_iter().chain(distant);
        ended.or_else(|| found.find_map(|(node, finding)| self.give(node, finding, verdicts)))
    }

    fn end(&self, node: NodeId, record: &Record, now: Instant) -> Option<VerdictChange> {
        let Some(case) = self.cases.get(&node) else { return Some(VerdictChange::Forget(node)) };
        let well_for = now.saturating_since(case.well_since?);
        if record.verdict.is_none() {
            return (well_for >= FORGET_TIME).then_some(VerdictChange::Forget(node));
        }
        let wait = RETURN_TIME * (1 << record.relapses.min(DOUBLINGS_MAX));
        (well_for >= wait).then_some(VerdictChange::Lift(node))
    }

    fn give(&self, node: NodeId, finding: Finding, verdicts: &Verdicts) -> Option<VerdictChange> {
        if let Some(verdict) = verdicts.of(node) {
            let is_outdated = verdict.symptom != finding.symptom;
            return is_outdated.then_some(VerdictChange::Give(node, finding));
        }
        let is_usable = |(other, case): &(&NodeId, &Case)| {
            **other != node && case.is_up && !verdicts.avoids(**other)
        };
        let usable = self.cases.iter().filter(is_usable).count();
        if 2 * usable > self.cases.len() {
            return Some(VerdictChange::Give(node, finding));
        }
        // A sick node displaces a distant one.
        let is_distant = |other: &NodeId| {
            self.cases[other].is_up && verdicts.of(*other).is_some_and(|one| !one.is_sick())
        };
        let makes_room = finding.is_sick() && 2 * (usable + 1) > self.cases.len();
        verdicts.avoided().find(is_distant).filter(|_| makes_room).map(VerdictChange::Forget)
    }
}

impl Case {
    fn repetition(&self, now: Instant) -> Option<Finding> {
        let kinds = [(self.outages, Symptom::Outages), (self.stalls, Symptom::Stalls)];
        let (_, symptom) = kinds.into_iter().find(|(failures, _)| failures.is_repeating(now))?;
        Some(Finding { symptom, own: Micros(0), others: Micros(0) })
    }
}
