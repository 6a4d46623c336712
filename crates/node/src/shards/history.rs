//! The recent changes of one replica, in memory.

use crate::protocol::migration::Departure;
use crate::protocol::watch::{Filter, Position, Watched};
use crate::state_machine::changes::ChangeRun;
use flotilla_types::{Slot, Slots, Term};
use std::collections::VecDeque;

const TERMS_MAX: usize = 16;

/// Invariant: `runs` has all changes after `start`, up to `end`.
#[derive(Debug, Default)]
pub(super) struct History {
    pub(super) start: Position,
    pub(super) end: Position,
    /// The last terms, and a position at or after the start of each.
    pub(super) terms: Vec<(Term, Position)>,
    runs: VecDeque<ChangeRun>,
    departures: VecDeque<Departure>,
}

/// What a request may still use.
pub(super) struct Budget {
    pub(super) bytes: usize,
    /// Changes to look at, matching or not.
    pub(super) changes: usize,
}

impl History {
    pub(super) fn starting_at(start: Position, term: Term) -> History {
        History { start, end: start, terms: vec![(term, start)], ..History::default() }
    }

    pub(super) fn add_terms(&mut self, terms: &[(Term, Position)]) {
        self.terms.extend(terms);
        self.terms.drain(..self.terms.len().saturating_sub(TERMS_MAX));
    }

    pub(super) fn extend(&mut self, runs: Vec<ChangeRun>, departures: Vec<Departure>, end: Position) {
        self.departures.extend(departures);
        self.runs.extend(runs);
        self.end = end;
    }

    pub(super) fn drop_through(&mut self, position: Position) {
        while let Some(run) = self.runs.pop_front_if(|run| run.last <= position) {
            self.start = run.last;
        }
        self.departures.retain(|departure| departure.position > self.start);
        if self.runs.capacity() > 4 * self.runs.len() + 64 {
            self.runs.shrink_to_fit();
        }
    }

    pub(super) fn read(&self, slots: Slots, after: Position, filter: &Filter, leads: bool, budget: &mut Budget) -> Watched {
        if !(self.start..=self.end).contains(&after) {
            return if leads && after < self.start { Watched::Expired } else { Watched::Behind };
        }
        let (mut changes, mut end, term) = (Vec::new(), after, self.terms.last().map_or(Term(0), |(term, _)| *term));
        let departure =
            self.departures.iter().copied().find(|departure| departure.position > after && departure.slots.intersection(slots).is_some());
        'runs: for run in self.runs.range(self.runs.partition_point(|run| run.last <= after)..) {
            for recorded in run.changes().filter(|recorded| recorded.position > after) {
                if departure.is_some_and(|departure| departure.position < recorded.position) {
                    break 'runs;
                }
                if budget.bytes == 0 || budget.changes == 0 {
                    return Watched::Changes { changes, end, term, has_more: true, leads, departure: None };
                }
                (end, budget.changes) = (recorded.position, budget.changes - 1);
                if filter.matches(recorded.key) && slots.contains(Slot::of(recorded.key)) {
                    let change = run.expand(&recorded, filter.keys_only);
                    budget.bytes = budget.bytes.saturating_sub(change.bytes());
                    changes.push((end, change));
                }
            }
        }
        Watched::Changes {
            changes,
            end: departure.map_or(self.end, |departure| departure.position),
            term,
            has_more: false,
            leads,
            departure,
        }
    }
}
