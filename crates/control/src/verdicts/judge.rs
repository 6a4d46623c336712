//! Gives and lifts verdicts. All voters of the control group watch the nodes, so that a new leader
//! can decide at once.

use super::comparison::Medians;
use super::cpu_history::CpuHistory;
use super::failures::{Failures, MEMORY, SHORT_MEMORY};
use super::{Record, VerdictChange, Verdicts};
use flotilla_protocol::probes::{Micros, Probes};
use flotilla_protocol::verdict::{Finding, Symptom};
use flotilla_types::{IdMap, Instant, NodeId};
use std::cmp::Reverse;
use std::time::Duration;

/// If all nodes become slow together, their reports show that within this time.
const CONFIRM_TIME: Duration = Duration::from_secs(3);
/// A node must be well for this long to lead again. Each relapse doubles it, up to 16 minutes.
const RETURN_TIME: Duration = Duration::from_secs(30);
const DOUBLINGS_MAX: u8 = 5;
/// After this time just below the limit, that counts as the normal figure of the node.
const STABLE_TIME: Duration = Duration::from_secs(300);
/// A verdict changes its cause only to one that has lasted this long.
const NEW_CAUSE_TIME: Duration = Duration::from_secs(10);
const FORGET_TIME: Duration = Duration::from_secs(3_600);
/// A sick node takes the verdict of another one only if it is this many times slower.
const WORSE_FACTOR: u32 = 2;
/// Of two nodes, neither can be outvoted.
const NODES_MIN: usize = 3;

/// A member at this moment.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sighting {
    pub is_up: bool,
    /// It is down, and has no replica. No majority needs it.
    pub is_absent: bool,
    /// No node reaches it, and it has not announced a stop.
    pub has_outage: bool,
    pub has_stall: bool,
    /// It is the chosen node of a compact cluster.
    pub is_only_leader: bool,
    pub probes: Option<Probes>,
}

#[derive(Debug, Default)]
pub struct Judge {
    cases: IdMap<NodeId, Case>,
}

#[derive(Debug, Default)]
struct Case {
    is_up: bool,
    is_absent: bool,
    outages: Failures,
    stalls: Failures,
    /// The latest finding, and since when there has been one.
    suspected: Option<(Finding, Instant)>,
    /// Since when that finding has had the same symptom.
    symptom_since: Instant,
    /// Since when it is below all limits, and since when it counts as recovered.
    clear_since: Option<Instant>,
    well_since: Option<Instant>,
    /// The last moment at which it had no verdict.
    free_at: Instant,
    has_slow_processor: bool,
    cpu: CpuHistory,
}

impl Judge {
    /// Call this a few times per second, with all members.
    pub fn watch(&mut self, members: &IdMap<NodeId, Sighting>, verdicts: &Verdicts, now: Instant) {
        let known = |node| verdicts.of(node).or(self.finding(node, now));
        let probes = Vec::from_iter(
            members.iter().filter_map(|(node, seen)| Some((seen.probes?, known(*node)))),
        );
        let medians = Medians::of(&probes);
        self.note_failures(members, &medians, now);
        let are_failures_rare = self.are_failures_rare(MEMORY, now);
        let are_rare_lately = self.are_failures_rare(SHORT_MEMORY, now);
        self.forget_cpu_at_verdict(verdicts);
        let cpu_peak = self.cases.values().map(|case| case.cpu.peak(now)).max().unwrap_or_default();
        for (node, case) in &mut self.cases {
            let seen = members[node];
            let medians = if seen.is_only_leader {
                medians.with_busy_cpu_min(case.cpu.busy_min(cpu_peak))
            } else {
                medians
            };
            if let Some(own) = seen.probes {
                let is_busy = seen.is_only_leader && medians.is_busy(Symptom::SlowProcessor, &own);
                case.cpu.note(own.machine, is_busy, now);
            }
            if !verdicts.avoids(*node) {
                case.free_at = now;
            }
            let slowness = seen.probes.and_then(|own| medians.finding(&own));
            let repetition = case.repetition(now);
            let flaps_alone = are_rare_lately && case.outages.is_repeating(SHORT_MEMORY, now);
            case.suspect(
                match slowness {
                    Some(_) if probes.len() >= NODES_MIN => slowness,
                    _ if are_failures_rare || flaps_alone => repetition,
                    _ => None,
                },
                now,
            );

            let has_recovered = |own: Probes| {
                verdicts
                    .of(*node)
                    .is_none_or(|verdict| medians.has_recovered(verdict.symptom, &own))
            };
            let is_clear = slowness.or(repetition).is_none() && seen.probes.is_some();
            case.clear_since = is_clear.then(|| case.clear_since.unwrap_or(now));
            let is_stable = case.clear_since.is_some_and(|since| now >= since + STABLE_TIME);
            let is_well = is_stable || (is_clear && seen.probes.is_some_and(has_recovered));
            case.well_since = is_well.then(|| case.well_since.unwrap_or(now));
        }
    }

    /// All nodes may have got a lower quota. With their old figures, the leadership would keep
    /// moving.
    fn forget_cpu_at_verdict(&mut self, verdicts: &Verdicts) {
        let mut is_new = false;
        for (node, case) in &mut self.cases {
            let is_slow = verdicts.of(*node).is_some_and(|it| it.symptom == Symptom::SlowProcessor);
            is_new |= is_slow && !case.has_slow_processor;
            case.has_slow_processor = is_slow;
        }
        if is_new {
            for case in self.cases.values_mut() {
                case.cpu = CpuHistory::default();
            }
        }
    }

    fn present(&self) -> impl Iterator<Item = &Case> {
        self.cases.values().filter(|case| !case.is_absent)
    }

    fn are_failures_rare(&self, memory: Duration, now: Instant) -> bool {
        2 * self.present().filter(|case| case.has_failed(memory, now)).count()
            < self.present().count()
    }

    fn note_failures(
        &mut self,
        members: &IdMap<NodeId, Sighting>,
        medians: &Medians,
        now: Instant,
    ) {
        self.cases.retain(|node, _| members.contains_key(node));
        let present = members.values().filter(|seen| !seen.is_absent).count();
        // Otherwise the outage may be this node's own.
        let sees_majority = 2 * members.values().filter(|seen| seen.is_up).count() > present;
        for (node, seen) in members {
            let case = self.cases.entry(*node).or_default();
            if seen.has_outage && sees_majority {
                case.outages.note(now);
            } else if seen.is_up {
                case.outages.note_working(now);
            }
            if seen.has_stall
                && seen.probes.is_some_and(|own| !medians.is_busy(Symptom::Stalls, &own))
            {
                case.stalls.note(now);
            } else if seen.is_up && !seen.has_stall {
                case.stalls.note_working(now);
            }
            case.is_up = seen.is_up;
            case.is_absent = seen.is_absent;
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
        let is_present = |node: &NodeId| self.cases.get(node).is_none_or(|case| !case.is_absent);
        // Nodes were removed.
        if 2 * verdicts.avoided().filter(is_present).count() >= self.present().count() {
            return verdicts.avoided().find(is_present).map(VerdictChange::Forget);
        }
        let mut records = verdicts.records.iter();
        if let Some(lift) = records.find_map(|(node, one)| self.choose_lift(*node, one, now)) {
            return Some(lift);
        }
        let found = self.cases.keys().filter_map(|node| Some((*node, self.finding(*node, now)?)));
        let mut found = Vec::from_iter(found);
        found.sort_by_key(|(_, finding)| Reverse((finding.is_sick(), finding.own)));
        found
            .into_iter()
            .find_map(|(node, finding)| self.choose_verdict(node, finding, verdicts, now))
    }

    fn choose_lift(&self, node: NodeId, record: &Record, now: Instant) -> Option<VerdictChange> {
        let Some(case) = self.cases.get(&node) else { return Some(VerdictChange::Forget(node)) };
        let well_for = now.saturating_since(case.well_since?);
        if record.verdict.is_none() {
            return (well_for >= FORGET_TIME).then_some(VerdictChange::Forget(node));
        }
        (well_for >= return_time(record)).then_some(VerdictChange::Lift(node))
    }

    fn choose_verdict(
        &self,
        node: NodeId,
        finding: Finding,
        verdicts: &Verdicts,
        now: Instant,
    ) -> Option<VerdictChange> {
        if let Some(verdict) = verdicts.of(node) {
            let is_outdated = match (verdict.symptom, finding.symptom) {
                // A slow processor delays the echoes too, and its own probe shows it only at times.
                (Symptom::SlowProcessor, Symptom::UnsteadyLinks) => false,
                (Symptom::UnsteadyLinks, Symptom::SlowProcessor) => true,
                (old, new) => old != new && now >= self.cases[&node].symptom_since + NEW_CAUSE_TIME,
            };
            return is_outdated.then_some(VerdictChange::Give(node, finding));
        }
        let is_usable = |(other, case): &(&NodeId, &Case)| {
            **other != node && case.is_up && !verdicts.avoids(**other)
        };
        let usable = self.cases.iter().filter(is_usable).count();
        if 2 * usable > self.present().count() {
            return Some(VerdictChange::Give(node, finding));
        }
        if 2 * (usable + 1) <= self.present().count() {
            return None;
        }
        self.make_room(node, finding, verdicts, now)
    }

    /// A slow node displaces one that only waits for its relapses, and a sick one a distant one
    /// or a much quicker one.
    fn make_room(
        &self,
        node: NodeId,
        finding: Finding,
        verdicts: &Verdicts,
        now: Instant,
    ) -> Option<VerdictChange> {
        let others = || verdicts.avoided().filter(|other| self.cases[other].is_up);
        let recovered = others().filter_map(|other| Some((self.cases[&other].well_since?, other)));
        // A node that is always distant must not undo the waits of all others.
        if let Some((since, other)) = recovered.min()
            && now >= since + RETURN_TIME
            && (finding.is_sick() || self.cases[&node].symptom_since > since)
        {
            return Some(VerdictChange::Lift(other));
        }
        let is_distant = |other: &NodeId| verdicts.of(*other).is_some_and(|one| !one.is_sick());
        if !finding.is_sick() {
            return None;
        }
        // Outages and stalls have no figure, so they never give way.
        let is_quicker = |other: &NodeId| {
            !self.cases[other].has_failed(MEMORY, now)
                && self
                    .finding(*other, now)
                    .is_some_and(|one| one.own.duration() * WORSE_FACTOR <= finding.own.duration())
        };
        // Two nodes that take turns in being worse must not keep moving the leaders.
        let has_served = |other: &NodeId| {
            let record = &verdicts.records[other];
            record.relapses == 0 || now >= self.cases[other].free_at + return_time(record)
        };
        let distant = others().find(is_distant).map(VerdictChange::Forget);
        distant.or_else(|| others().filter(has_served).find(is_quicker).map(VerdictChange::Lift))
    }
}

fn return_time(record: &Record) -> Duration {
    RETURN_TIME * (1 << record.relapses.min(DOUBLINGS_MAX))
}

impl Case {
    fn has_failed(&self, memory: Duration, now: Instant) -> bool {
        self.outages.seen_within(memory, now) || self.stalls.seen_within(memory, now)
    }

    fn suspect(&mut self, finding: Option<Finding>, now: Instant) {
        if self.suspected.map(|(before, _)| before.symptom) != finding.map(|one| one.symptom) {
            self.symptom_since = now;
        }
        let since = self.suspected.map_or(now, |(_, since)| since);
        self.suspected = finding.map(|finding| (finding, since));
    }

    fn repetition(&self, now: Instant) -> Option<Finding> {
        let kinds = [(self.outages, Symptom::Outages), (self.stalls, Symptom::Stalls)];
        let (_, symptom) =
            kinds.into_iter().find(|(failures, _)| failures.is_repeating(MEMORY, now))?;
        Some(Finding { symptom, own: Micros(0), others: Micros(0) })
    }
}
