//! Checks [`decide`] and the rules around it in every reachable state of a model.
//!
//! The model allows more than the program does. Decisions may be lost, delayed and delivered again.
//! Any node may decide at any time, from any answers that the shards have ever given.

use super::decision::{Answer, decide};
use flotilla_protocol::transaction::Decision;
use flotilla_types::PlantedFault;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Shard {
    was_sent: bool,
    is_in_flight: bool,
    is_prepared: bool,
    is_committed: bool,
    has_floor: bool,
    is_fenced: bool,
    // The answers that it has given.
    holds: Option<bool>,
    has_refused: bool,
    has_reported_fence: bool,
    applied: Option<bool>,
    has_applied_twice: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct State {
    shards: Vec<Shard>,
    has_stopped: bool,
    answer: Option<Decision>,
    decisions: BTreeSet<Decision>,
    may_forget: bool,
    /// Whether a shard may still continue from an old replica.
    may_recover: bool,
    coordinator: Coordinator,
}

/// A removed coordinator keeps running, while other nodes have its transactions forgotten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Coordinator {
    #[default]
    Member,
    Removed,
    RemovedWithoutFence,
}

impl Shard {
    fn was_absent(&self) -> bool {
        self.has_refused || self.has_reported_fence
    }

    fn has_ended(&self) -> bool {
        self.applied.is_some() || self.was_absent()
    }
}

impl State {
    fn possible_decisions(&self, is_absent: fn(&Shard) -> bool) -> BTreeSet<Decision> {
        let mut combinations = vec![Vec::new()];
        for shard in &self.shards {
            let answers = [
                Some(Answer::Silent),
                shard.holds.map(|holds| Answer::Prepared { holds }),
                shard.applied.map(|succeeded| Answer::Committed { succeeded }),
                is_absent(shard).then_some(Answer::Absent),
            ];
            combinations = combinations
                .iter()
                .flat_map(|known| {
                    answers.iter().flatten().map(|answer| [&known[..], &[*answer]].concat())
                })
                .collect();
        }
        combinations.into_iter().filter_map(decide).collect()
    }

    fn is_waiting(&self) -> bool {
        !self.has_stopped && self.answer.is_none()
    }

    fn next_of_shard(&self, shard: Shard, bug: Option<PlantedFault>) -> Vec<Shard> {
        let (mut next, has_row) = (Vec::new(), shard.is_prepared || shard.is_committed);
        if self.is_waiting() && (!shard.was_sent || bug == Some(PlantedFault::ResendPrepare)) {
            next.push(Shard { was_sent: true, is_in_flight: true, ..shard });
        }
        let lost = Shard { is_in_flight: false, ..shard };
        next.push(lost);
        let fences = self.coordinator == Coordinator::Removed;
        if fences {
            // For another transaction of the same node.
            next.push(Shard { is_fenced: true, ..shard });
        }
        if self.coordinator != Coordinator::Member && self.shards.iter().all(Shard::has_ended) {
            next.push(Shard { is_committed: false, is_fenced: fences, ..shard });
        }
        if !has_row && shard.is_fenced {
            next.push(Shard { has_reported_fence: true, ..shard });
            return next;
        }
        if !has_row {
            next.push(Shard { has_floor: true, has_refused: true, ..shard });
        }
        if !has_row && shard.is_in_flight {
            next.push(Shard { has_refused: true, ..lost });
            if !shard.has_floor || bug == Some(PlantedFault::LatePrepare) {
                next.extend([true, false].map(|holds| Shard {
                    is_prepared: true,
                    holds: Some(holds),
                    ..lost
                }));
            }
        }
        let resolved = Shard { is_prepared: false, ..shard };
        next.extend(self.decisions.iter().filter(|_| shard.is_prepared).map(|decision| {
            match *decision {
                Decision::Commit { succeeded } => Shard {
                    is_committed: true,
                    applied: Some(succeeded),
                    has_applied_twice: shard.applied.is_some(),
                    ..resolved
                },
                Decision::Abort => resolved,
            }
        }));
        next.extend(self.may_forget.then_some(Shard { is_committed: false, ..shard }));
        next
    }

    fn next(&self, bug: Option<PlantedFault>) -> Vec<State> {
        let mut next = Vec::new();
        let mut step = |change: &dyn Fn(&mut State)| {
            let mut state = self.clone();
            change(&mut state);
            // The shards are interchangeable.
            state.shards.sort_unstable();
            next.push(state);
        };
        for (at, &shard) in self.shards.iter().enumerate() {
            self.next_of_shard(shard, bug)
                .into_iter()
                .for_each(|after| step(&|state| state.shards[at] = after));
            for is_prepared in
                [false, shard.holds.is_some()].into_iter().filter(|_| self.may_recover)
            {
                step(&|state| {
                    (state.may_recover, state.shards[at]) = (
                        false,
                        Shard { is_prepared, is_committed: false, has_floor: false, ..shard },
                    )
                });
            }
        }
        let decisions = self.possible_decisions(Shard::was_absent);
        decisions.iter().for_each(|decision| step(&|state| _ = state.decisions.insert(*decision)));
        if self.is_waiting() {
            // After a fence, the client gets `unknown`, as if the coordinator had stopped.
            let mut decisions = self.possible_decisions(|shard| shard.has_refused);
            if self.shards.iter().any(|shard| !shard.was_sent)
                || bug == Some(PlantedFault::AbortOnSilence)
            {
                decisions.insert(Decision::Abort);
            }
            decisions.iter().for_each(|decision| {
                step(&|state| {
                    (state.answer, _) = (Some(*decision), state.decisions.insert(*decision))
                })
            });
            step(&|state| state.has_stopped = true);
        }
        let ended = self.shards.iter().filter(|shard| shard.has_ended()).count();
        let required = if bug == Some(PlantedFault::DeleteEarly) { 1 } else { self.shards.len() };
        if ended >= required
            && (!self.is_waiting() || bug == Some(PlantedFault::DeleteBeforeAnswer))
        {
            step(&|state| state.may_forget = true);
        }
        next
    }

    /// There is one outcome, applied at most once. If it is visible anywhere, each shard shows it
    /// or makes readers wait.
    fn is_safe(&self) -> bool {
        let applied = self
            .shards
            .iter()
            .filter_map(|shard| shard.applied)
            .map(|succeeded| Decision::Commit { succeeded });
        let outcomes: BTreeSet<Decision> = applied.chain(self.answer).collect();
        let is_visible = outcomes.iter().any(|outcome| *outcome != Decision::Abort);
        outcomes.len() <= 1
            && self.shards.iter().all(|shard| {
                !shard.has_applied_twice
                    && (!is_visible || shard.applied.is_some() || shard.is_prepared)
            })
    }
}

/// Returns a state that is not safe, or from which some rows stay permanently. A recovery may lose
/// data, so only the latter counts then.
fn find_violation(shards: usize, rules: State, bug: Option<PlantedFault>) -> Option<State> {
    let may_recover = rules.may_recover;
    let mut states = vec![State { shards: vec![Shard::default(); shards], ..rules }];
    let mut predecessors = BTreeMap::from([(states[0].clone(), Vec::new())]);
    for at in 0.. {
        let Some(state) = states.get(at) else { break };
        if !may_recover && !state.is_safe() {
            return Some(state.clone());
        }
        for after in state.next(bug) {
            if !predecessors.contains_key(&after) {
                states.push(after.clone());
            }
            predecessors.entry(after).or_default().push(at);
        }
    }
    let mut can_end: Vec<&State> = states
        .iter()
        .filter(|state| state.shards.iter().all(|shard| !shard.is_prepared && !shard.is_committed))
        .collect();
    while let Some(state) = can_end.pop() {
        can_end.extend(predecessors.remove(state).into_iter().flatten().map(|at| &states[at]));
    }
    predecessors.into_keys().next()
}

#[test]
fn every_reachable_state_is_safe_and_can_end() {
    for (shards, may_recover) in [(2, false), (3, false), (4, false), (2, true), (3, true)] {
        assert_eq!(find_violation(shards, State { may_recover, ..State::default() }, None), None);
    }
}

#[test]
fn each_rule_is_needed() {
    use PlantedFault::*;
    for bug in [AbortOnSilence, LatePrepare, DeleteEarly, DeleteBeforeAnswer, ResendPrepare] {
        assert!(find_violation(2, State::default(), Some(bug)).is_some(), "{}", bug.name());
    }
}

#[test]
fn removed_coordinator_is_safe_only_with_a_fence() {
    let with = |coordinator| State { coordinator, ..State::default() };
    assert_eq!(find_violation(2, with(Coordinator::Removed), None), None);
    assert!(find_violation(2, with(Coordinator::RemovedWithoutFence), None).is_some());
}
