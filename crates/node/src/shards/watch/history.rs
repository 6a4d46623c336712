//! The recent changes of one replica, in memory.

use flotilla_protocol::migration::Departure;
use flotilla_protocol::watch::{Filter, Mark, Position, Watched};
use flotilla_state_machine::apply::changes::{ChangeRun, RecordedChange};
use flotilla_types::{Slot, Slots, Timestamp};
use std::collections::VecDeque;

const MARKS_MAX: usize = 32;

/// Invariant: `runs` has all changes after `start`, up to `end`. The simulation checks that as
/// `watch`.
#[derive(Debug, Default)]
pub(crate) struct History {
    start: Position,
    end: Position,
    /// The shard's clock at the end.
    clock: Timestamp,
    marks: Vec<Mark>,
    runs: VecDeque<ChangeRun>,
    /// For each run, the bytes that all histories of the node had got before its job.
    offsets: VecDeque<u64>,
    departures: VecDeque<Departure>,
}

/// What a request may still use.
pub(crate) struct Budget {
    pub(crate) bytes: usize,
    /// Changes to look at, matching or not.
    pub(crate) changes: usize,
}

impl History {
    pub(crate) fn starting_at(start: Position, clock: Timestamp) -> History {
        // Earlier marks are gone, so no earlier time can be trusted.
        History {
            start,
            end: start,
            clock,
            marks: vec![Mark { since: Timestamp(0), clock, position: start }],
            ..History::default()
        }
    }

    pub(crate) fn start(&self) -> Position {
        self.start
    }

    pub(crate) fn end(&self) -> Position {
        self.end
    }

    pub(crate) fn clock(&self) -> Timestamp {
        self.clock
    }

    pub(crate) fn marks(&self) -> &[Mark] {
        &self.marks
    }

    pub(crate) fn advance_clock(&mut self, clock: Timestamp, marks: &[Mark]) {
        self.clock = clock;
        self.marks.extend(marks);
        if self.marks.len() > MARKS_MAX {
            self.marks.drain(..self.marks.len() - MARKS_MAX);
            // Earlier positions can no longer be checked for a rollback.
            self.start = self.start.max(self.marks[0].position);
        }
    }

    pub(crate) fn extend(
        &mut self,
        runs: Vec<ChangeRun>,
        departures: Vec<Departure>,
        end: Position,
        offset: u64,
    ) {
        self.offsets.extend(runs.iter().map(|_| offset));
        self.departures.extend(departures);
        self.runs.extend(runs);
        self.end = end;
    }

    /// The offset of the first change after this position, if there is one and none is missing.
    pub(super) fn offset_after(&self, position: Position) -> Option<u64> {
        self.offsets
            .get(self.runs.partition_point(|run| run.last <= position))
            .copied()
            .filter(|_| position >= self.start)
    }

    pub(crate) fn drop_through(&mut self, position: Position) {
        while let Some(run) = self.runs.pop_front_if(|run| run.last <= position) {
            self.start = self.start.max(run.last);
            self.offsets.pop_front();
        }
        self.departures.retain(|departure| departure.position > self.start);
        if self.runs.capacity() > 4 * self.runs.len() + 64 {
            self.runs.shrink_to_fit();
            self.offsets.shrink_to_fit();
        }
    }

    pub(crate) fn read(
        &self,
        slots: Slots,
        after: Position,
        filter: &Filter,
        leads: bool,
        budget: &mut Budget,
    ) -> Watched {
        self.read_where(slots, after, leads, budget, |recorded| {
            let is_omitted = recorded.is_interim() && filter.is_of_copy();
            (!is_omitted && filter.matches(recorded.space, recorded.key))
                .then(|| filter.has_value(recorded.space, recorded.key))
        })
    }

    /// `select` returns `None` to skip a change, or else whether its value is needed.
    pub(crate) fn read_where(
        &self,
        slots: Slots,
        after: Position,
        leads: bool,
        budget: &mut Budget,
        select: impl Fn(&RecordedChange) -> Option<bool>,
    ) -> Watched {
        if !(self.start..=self.end).contains(&after) {
            return if leads && after < self.start { Watched::Expired } else { Watched::Behind };
        }
        let mut changes = Vec::new();
        let mut end = after;
        let clock = self.clock;
        let departure = self.departures.iter().copied().find(|departure| {
            departure.position > after && departure.slots.intersection(slots).is_some()
        });
        'runs: for run in self.runs.range(self.runs.partition_point(|run| run.last <= after)..) {
            for recorded in run.changes().filter(|recorded| recorded.position > after) {
                if departure.is_some_and(|departure| departure.position < recorded.position) {
                    break 'runs;
                }
                if budget.bytes == 0 || budget.changes == 0 {
                    return Watched::Changes {
                        changes,
                        end,
                        clock,
                        has_more: true,
                        leads,
                        departure: None,
                    };
                }
                end = recorded.position;
                budget.changes -= 1;
                if let Some(has_value) = select(&recorded)
                    && slots.contains(Slot::in_space(recorded.space, recorded.key))
                {
                    let change = run.expand(&recorded, !has_value);
                    budget.bytes = budget.bytes.saturating_sub(change.bytes());
                    changes.push((end, change));
                }
            }
        }
        Watched::Changes {
            changes,
            end: departure.map_or(self.end, |departure| departure.position),
            clock,
            has_more: false,
            leads,
            departure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shards::search::views::changes_after;
    use flotilla_protocol::search::Scope;
    use flotilla_protocol::transaction::{Part, ShardWrite};
    use flotilla_protocol::watch::Spaces;
    use flotilla_state_machine::{Applier, GroupApply, MutationBatch, ReplicaState};
    use flotilla_storage::store::SimulatedStore;
    use flotilla_types::{
        Edit, Entry, EntryKind, GroupId, Key, LogIndex, Membership, Mutation, Operation, Patch,
        ReplicaId, ReplicaKey, Space, Term, Transaction,
    };

    /// The history of one transaction that writes the first value, and amends it to the others.
    fn history_of(values: &[&'static str]) -> History {
        let key = Key::new("k").expect("short");
        let mut writes = vec![Mutation::put(key.clone(), values[0])];
        for pair in values.windows(2) {
            let patch = Patch::between(pair[0].as_bytes(), &pair[1].into(), 16).expect("short");
            writes.push(Mutation::edit(key.clone(), Edit::Amend(patch)));
        }
        let transaction = Transaction::of(writes.into_iter().map(Operation::Write).collect());
        let mut batch = MutationBatch::default();
        batch.push_step(&ShardWrite::Run(Part { transaction, ..Part::default() }));
        let data = batch.finish(Timestamp(1));
        let entries =
            vec![Entry { index: LogIndex(1), term: Term(1), kind: EntryKind::Normal, data }];

        let replica = ReplicaKey { group: GroupId(1), replica: ReplicaId(1) };
        let (mut applier, _) =
            Applier::open(SimulatedStore::new(), Default::default()).expect("new");
        applier.create(replica, ReplicaState::new(Membership::default())).expect("new");
        let job = GroupApply { replica, entries, memberships: Vec::new(), needs_answers: false };
        let applied = applier.apply(vec![job]).expect("the store works").remove(0);
        let mut history = History::default();
        history.extend(applied.changes.expect("no gap"), Vec::new(), applied.position, 0);
        history
    }

    #[test]
    fn watch_gets_each_amendment_and_a_copy_only_the_last() {
        let history = history_of(&["a", "ab", "abc", "abcd"]);
        let read_one_by_one = |filter: Filter| {
            let mut values = Vec::new();
            let mut after = Position(0);
            while after < history.end() {
                let budget = &mut Budget { bytes: 1, changes: 10 };
                let watched = history.read(Slots::ALL, after, &filter, true, budget);
                let Watched::Changes { changes, end, .. } = watched else { panic!("{watched:?}") };
                values.extend(changes.into_iter().map(|(_, change)| change.value));
                after = end;
            }
            values
        };
        assert_eq!(read_one_by_one(Filter::default()), ["a", "ab", "abc", "abcd"]);
        assert_eq!(read_one_by_one(Filter::all(Spaces::All)), ["a", "abcd"]);
        // Keyspace events.
        assert_eq!(
            read_one_by_one(Filter { keys_only: true, ..Filter::all(Spaces::All) }).len(),
            4
        );
    }

    #[test]
    fn history_begins_at_its_oldest_mark() {
        let mut history = History::default();
        for number in 0..=MARKS_MAX as u64 {
            let clock = Timestamp(number);
            history
                .advance_clock(clock, &[Mark { since: clock, clock, position: Position(number) }]);
        }
        assert_eq!(history.start, Position(1));
    }

    #[test]
    fn search_looks_at_each_change_once_however_many_prefixes_it_has() {
        let history = history_of(&["a", "b"].repeat(200));
        let writes_under = |last: &'static str| {
            let others = (0..63).map(|number| format!("{number:02}").into());
            let prefixes = others.chain([last.into()]).collect();
            let scope = Scope { slots: Slots::ALL, database: Space::DEFAULT, prefixes };
            changes_after(history.start(), &scope, &history).map(|changes| changes.writes.len())
        };
        assert_eq!([writes_under("j"), writes_under("k")], [Some(0), Some(400)]);
    }
}
