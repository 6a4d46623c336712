//! Moves of a replica in which nodes die: the source, the target, the control group's leader and
//! the group's leader, in each phase and in every combination.
//!
//! Each case has five machines and two shards under load. Logs are so short that a new replica
//! needs a snapshot of several chunks. An operator drains a node with a replica of the first shard,
//! and [`crate::families::move_kill`] kills the victims. After they have returned, the drained node
//! must be empty, and no replica or abandoned snapshot may remain. The checks of any other run
//! apply too. A case in which no node died fails.

use crate::campaign::{guarded, in_parallel};
use crate::checkers::Violation;
use crate::clients::history::Moment;
use crate::families::move_kill::{KillState, MoveKill, Participant, Phase};
use crate::scenario::{Family, Scenario};
use crate::trace::Lines;
use crate::verdict;
use crate::world::{Load, World};
use flotilla_protocol::admin::AdminAction;
use flotilla_types::{GroupId, NodeId, PlantedFault};
use std::fmt::Write;
use std::time::Duration;

/// One run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Case {
    pub phase: Phase,
    pub victims: Vec<Participant>,
    /// Decides latencies, load, roles, power losses and restart times.
    pub seed: u64,
}

/// The result of a case.
#[derive(Clone, Debug)]
pub struct CaseOutcome {
    pub case: Case,
    pub violation: Option<Violation>,
    /// Number of machines that were killed. One machine can be two of the victims.
    pub died: usize,
    /// Time from the deaths until the move was finished and all nodes were back.
    pub recovered: Duration,
}

/// Time limit for everything before the deaths.
const PREPARATION_MAX: Duration = Duration::from_secs(60);
/// Number of acknowledged operations before the move starts, so that there is data to move.
const OPERATIONS_BEFORE: u64 = 150;
/// Clients continue for this time after the deaths.
const LOAD_AFTER: Duration = Duration::from_secs(10);
/// Number of attempts for a case in which a victim does not exist when it should die.
const ATTEMPTS_MAX: u64 = 5;
/// The property of the violation if no node was killed.
const NO_VICTIM: &str = "victims";
/// The group whose replica moves.
const GROUP: GroupId = GroupId(1);

/// All sets of victims, the small ones first.
pub fn victim_sets() -> Vec<Vec<Participant>> {
    let chosen = |bits: u32| {
        Participant::ALL
            .into_iter()
            .enumerate()
            .filter(|(place, _)| bits & 1 << place != 0)
            .map(|(_, p)| p)
            .collect()
    };
    let mut sets: Vec<Vec<Participant>> = (1..1 << Participant::ALL.len()).map(chosen).collect();
    sets.sort_by_key(Vec::len);
    sets
}

/// Every phase with each of these sets of victims and each seed.
pub fn cases(sets: &[Vec<Participant>], seeds: std::ops::Range<u64>) -> Vec<Case> {
    let mut cases = Vec::new();
    for seed in seeds {
        for phase in Phase::ALL {
            cases.extend(sets.iter().map(|victims| Case { phase, victims: victims.clone(), seed }));
        }
    }
    cases
}

fn scenario(case: &Case, plant: Option<PlantedFault>) -> Scenario {
    let mut scenario = Scenario::draw(case.seed, plant, Some(Family::Snapshots));
    scenario.hosts = 5;
    scenario.grows = false;
    scenario.shards = 2;
    scenario.replicas = 3;
    scenario.faults = Vec::new();
    scenario.node.snapshot_chunk_bytes = 400;
    scenario.node.transfers_max = 4;
    // Enough data for several chunks.
    scenario.workload.cold_keys = scenario.workload.cold_keys.max(40);
    scenario.workload.value_bytes_max = 1 << 10;
    scenario.workload.think_ms_max = 60;
    scenario
}

/// Runs one case. If a victim did not exist, because a group had no leader at that time, it tries
/// again with another seed.
pub fn run_case(case: &Case, plant: Option<PlantedFault>, lines: Lines) -> CaseOutcome {
    let is_missed = |outcome: &CaseOutcome| {
        outcome.violation.as_ref().is_some_and(|violation| violation.property == NO_VICTIM)
    };
    let first = try_case(case, 0, plant, lines);
    if !is_missed(&first) {
        return first;
    }
    (1..ATTEMPTS_MAX)
        .map(|attempt| try_case(case, attempt, plant, lines))
        .find(|outcome| !is_missed(outcome))
        .unwrap_or(first)
}

fn try_case(case: &Case, attempt: u64, plant: Option<PlantedFault>, lines: Lines) -> CaseOutcome {
    // Each phase and set of victims gets its own random numbers.
    let place =
        Phase::ALL.iter().position(|phase| *phase == case.phase).expect("one of them") as u64;
    let salt = case
        .victims
        .iter()
        .fold(place + (attempt << 8), |sum, participant| sum * 31 + 1 + *participant as u64);
    let mut world = World::new(case.seed ^ (salt << 32), scenario(case, plant), lines);
    let violation = guarded(|| world.run_move(case));
    let (died, killed) = match world.move_kill.as_ref().map(|kill| &kill.state) {
        Some(KillState::Done(hosts, at)) => (hosts.len(), *at),
        _ => (0, world.now),
    };
    let recovered = world.recovered_at.map_or(Duration::ZERO, |at| at.since(killed));
    CaseOutcome { case: case.clone(), violation, died, recovered }
}

/// Runs cases on several threads. The outcomes have the order of the cases.
pub fn run_cases(
    cases: &[Case],
    plant: Option<PlantedFault>,
    jobs: usize,
    done: impl Fn(&CaseOutcome) + Sync,
) -> Vec<CaseOutcome> {
    in_parallel(
        0..cases.len() as u64,
        jobs,
        |at| run_case(&cases[at as usize], plant, Lines::Dropped),
        |outcome| {
            done(outcome);
            true
        },
    )
}

impl World {
    fn run_move(&mut self, case: &Case) -> Option<Violation> {
        // No other faults.
        self.healed = true;
        self.grow_until_loaded();
        if self.violation.is_some() {
            return self.violation.clone();
        }
        let Some((name, source)) = self.choose_source(case.seed) else {
            self.fail("moves", "the group has no replica to move");
            return self.violation.clone();
        };
        let mut kill = MoveKill::new(case.phase, &case.victims, GROUP, source);
        kill.power_lost = self.rng.faults.chance(1, 2);
        // Half of the victims die immediately, the others while the phase is in progress.
        kill.delay = Duration::from_micros(if self.rng.faults.chance(1, 2) {
            0
        } else {
            self.rng.faults.between(100, 8_000)
        });
        self.move_kill = Some(kill);
        let began = self.now;
        let mut asked: Option<Moment> = None;
        while self.violation.is_none()
            && !matches!(
                self.move_kill.as_ref().map(|a| &a.state),
                Some(KillState::Done(..) | KillState::NoVictim(_))
            )
        {
            // The node with the request may have died.
            if asked.is_none_or(|at| self.now.since(at) > Duration::from_secs(4)) {
                asked = Some(self.now);
                self.request_as_operator(AdminAction::Drain { node: name.clone() });
            }
            self.run_until(self.now + Duration::from_millis(200));
            if self.now.since(began) > PREPARATION_MAX {
                let state = self.move_kill.as_ref().map(|kill| kill.state.clone());
                self.fail(
                    NO_VICTIM,
                    format!("no node was killed: {:?} never started, {state:?}", case.phase),
                );
            }
        }
        if let Some(KillState::NoVictim(participant)) =
            self.move_kill.as_ref().map(|kill| &kill.state)
        {
            let detail =
                format!("no node was killed: there was no {participant:?} at {:?}", case.phase);
            self.fail(NO_VICTIM, detail);
        }
        self.run_until(self.now + LOAD_AFTER);
        self.load = Load::List(Default::default());
        self.wait_until_converged();
        self.recovered_at = Some(self.now);
        self.final_load();
        self.wait_until_converged();
        if self.violation.is_none() {
            self.violation = self.check().err();
        }
        self.violation.clone()
    }

    /// Runs until all replicas are in place and clients have written enough data for a snapshot.
    fn grow_until_loaded(&mut self) {
        let began = self.now;
        loop {
            self.run_until(self.now + Duration::from_millis(200));
            if self.violation.is_some()
                || (self.history.acknowledged() >= OPERATIONS_BEFORE && verdict::is_placed(self))
            {
                return;
            }
            if self.now.since(began) > PREPARATION_MAX {
                return self.fail("moves", "the cluster was not ready in time");
            }
        }
    }

    /// Chooses a node with a replica of the group: the leader with some seeds, a follower with
    /// others.
    fn choose_source(&self, seed: u64) -> Option<(String, NodeId)> {
        let mut views: Vec<_> =
            verdict::views(self).into_iter().filter(|(_, view)| view.group == GROUP).collect();
        views.sort_by_key(|(_, view)| view.leader == Some(view.replica));
        let (number, _) = if seed.is_multiple_of(3) { views.last()? } else { views.first()? };
        Some((self.hosts[*number].name.clone(), self.hosts[*number].node_id()?))
    }
}

/// Counts the cases in which nodes were killed, by phase and victims. Failed cases are in brackets.
pub fn table(outcomes: &[CaseOutcome]) -> String {
    let mut sets: Vec<Vec<Participant>> = Vec::new();
    for outcome in outcomes {
        if !sets.contains(&outcome.case.victims) {
            sets.push(outcome.case.victims.clone());
        }
    }
    let mut text = format!("{:<15}", "");
    for set in &sets {
        let _ = write!(
            text,
            "{:>7}",
            set.iter().map(|participant| participant.letter()).collect::<String>()
        );
    }
    for phase in Phase::ALL {
        let _ = write!(text, "\n{:<15}", phase.name());
        for set in &sets {
            let these =
                || outcomes.iter().filter(|o| o.case.phase == phase && o.case.victims == *set);
            let (killed, failed) = (
                these().filter(|o| o.died > 0).count(),
                these().filter(|o| o.violation.is_some()).count(),
            );
            let _ = write!(
                text,
                "{:>7}",
                if failed > 0 { format!("{killed}({failed})") } else { killed.to_string() }
            );
        }
    }
    text
}
