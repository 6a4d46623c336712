//! Runs one stage of a pipeline. Its rows can come in any order, and through other gatherers.

use super::expression::RowMeter;
use super::pipeline::{Change, End, Stage};
use super::reducer::{Reducer, State};
use super::value::{Place, Rank, Row, Value};
use crate::Error;
use crate::meter::Meter;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The memory of a group besides its values and its states.
const GROUP_BYTES: usize = 128;

/// What a step has found, or the sum of several.
#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Gathered {
    /// The rows that have passed the filters.
    count: u64,
    rows: Vec<Row>,
    groups: BTreeMap<Vec<Value>, Vec<State>>,
    /// Only for [`crate::Output::Tags`]: how many matches have each.
    pub tags: BTreeMap<Bytes, u64>,
}

/// The rows that the client's node still needs from a step.
#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Wanted {
    pub(super) window: Option<Window>,
    /// It has enough rows up to this place.
    pub(super) last: Option<Place>,
}

/// For a cursor: only so many rows after this place are needed, and no count.
#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) struct Window {
    pub(super) after: Option<Place>,
    pub(super) rows: u64,
}

pub(crate) struct Gatherer<'a> {
    stage: &'a Stage,
    window: Option<Window>,
    gathered: Gathered,
    /// No row after this one is needed.
    last: Option<Place>,
    bytes: usize,
}

impl<'a> Gatherer<'a> {
    pub(super) fn new(stage: &'a Stage, Wanted { window, last }: Wanted) -> Gatherer<'a> {
        Gatherer { stage, window, gathered: Gathered::default(), last, bytes: 0 }
    }

    pub(super) fn wanted(&mut self) -> Wanted {
        if self.last.is_none() {
            self.drop_surplus();
        }
        Wanted { window: self.window.clone(), last: self.last.clone() }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn needs_places(&self) -> bool {
        match &self.stage.end {
            End::Arrange(..) => true,
            End::Group(_, reducers) => reducers.iter().any(Reducer::needs_places),
        }
    }

    /// Whether it needs only the rows with the first keys, and none of the others for its count.
    pub(crate) fn takes_first_keys(&self) -> bool {
        let has_filter = self.stage.changes.iter().any(|one| matches!(one, Change::Filter(_)));
        matches!(&self.stage.end, End::Arrange(keys, _) if keys.is_empty())
            && (self.window.is_some() || !has_filter)
    }

    /// If it [takes the first keys](Gatherer::takes_first_keys): the last one that it has had.
    pub(crate) fn passed_key(&self) -> Option<&Bytes> {
        match &self.window.as_ref()?.after.as_ref()?.0[..] {
            [Rank { value: Value::String(key), .. }] => Some(key),
            _ => None,
        }
    }

    /// Whether it has enough rows before this place.
    pub(crate) fn has_enough_before(&mut self, place: &Place) -> bool {
        if self.last.is_none() {
            self.drop_surplus();
        }
        self.capacity() == 0 || self.last.as_ref().is_some_and(|last| last < place)
    }

    /// Whether it would drop the row, whatever the values in these slots are.
    pub(crate) fn drops(&self, row: &Row, unknown: &[usize]) -> bool {
        let End::Arrange(keys, _) = &self.stage.end else { return false };
        self.stage.changes.is_empty()
            && !keys.iter().any(|key| unknown.contains(&key.slot))
            && self.is_outside(&row.place.behind(keys.iter().map(|key| key.rank_of(row))))
    }

    /// Counts rows that it does not need.
    pub(crate) fn skip(&mut self, rows: usize) {
        self.gathered.count += rows as u64;
    }

    /// Whether it needs only the numbers of equal rows.
    pub(crate) fn only_counts(&self) -> bool {
        matches!(&self.stage.end, End::Group(_, reducers) if reducers.iter().all(Reducer::is_count))
    }

    pub(crate) fn add(&mut self, row: Row, meter: &Meter) -> Result<(), Error> {
        self.add_copies(row, 1, meter)
    }

    pub(crate) fn add_copies(&mut self, row: Row, copies: u64, meter: &Meter) -> Result<(), Error> {
        assert!(copies == 1 || self.only_counts());
        let meter = RowMeter::new(meter);
        let Some(mut row) = apply(&self.stage.changes, row, &meter)? else { return Ok(()) };
        self.gathered.count += copies;
        match &self.stage.end {
            End::Arrange(keys, _) => {
                if !keys.is_empty() {
                    row.place = row.place.behind(keys.iter().map(|key| key.rank_of(&row)));
                }
                meter.pay(row.bytes())?;
                self.keep(row);
                Ok(())
            }
            End::Group(slots, reducers) => {
                self.add_to_groups(&row, copies, slots, reducers, &meter)
            }
        }
    }

    pub(super) fn merge(&mut self, other: Gathered) -> Result<(), Error> {
        self.gathered.count += other.count;
        other.rows.into_iter().for_each(|row| self.keep(row));
        let End::Group(_, reducers) = &self.stage.end else { return Ok(()) };
        let mut groups = other.groups.into_iter();
        groups.try_for_each(|(values, states)| self.merge_group(values, states, reducers))
    }

    pub(crate) fn into_gathered(mut self) -> Gathered {
        self.drop_surplus();
        self.gathered
    }

    /// The number of its rows, and the first ones in order, also those before the offset.
    pub(super) fn into_rows(self) -> (u64, Vec<Row>) {
        let end = &self.stage.end;
        let Gathered { count, mut rows, groups, .. } = self.into_gathered();
        let End::Group(_, reducers) = end else {
            rows.sort_unstable_by(|a, b| a.place.cmp(&b.place));
            return (count, rows);
        };
        let row_of = |(values, states): (Vec<Value>, Vec<State>)| {
            let place = Place(values.iter().cloned().map(Rank::ascending).collect());
            let results = reducers.iter().zip(states).map(|(one, state)| one.finish(state));
            Row::new(values.into_iter().chain(results).map(Some).collect(), place)
        };
        let mut rows = Vec::from_iter(groups.into_iter().map(row_of));
        rows.sort_by(|a, b| a.place.cmp(&b.place));
        (rows.len() as u64, rows)
    }

    /// As in Redis, a row with lists belongs to a group for each combination of their items.
    fn add_to_groups(
        &mut self,
        row: &Row,
        copies: u64,
        slots: &[usize],
        reducers: &[Reducer],
        meter: &RowMeter,
    ) -> Result<(), Error> {
        let items_of = |slot: &usize| match row.get(*slot).map(Value::items) {
            None | Some([]) => &[Value::Null][..],
            Some(items) => items,
        };
        let combinations = slots.iter().map(items_of).fold(1, |n, all| all.len().saturating_mul(n));
        let mut states = Vec::with_capacity(reducers.len());
        for reducer in reducers {
            let state = reducer.state_of(row, copies);
            meter.pay(reducer.input_bytes(row).max(state.bytes()))?;
            states.push(state);
        }
        let state_bytes = states.iter().map(State::bytes).sum();
        for (mut rest, states) in std::iter::repeat_n(states, combinations).enumerate() {
            let choose = |items: &[Value]| {
                let item = items[rest % items.len()].clone();
                rest /= items.len();
                item
            };
            let values = Vec::from_iter(slots.iter().map(items_of).map(choose));
            meter.pay(values.iter().map(Value::bytes).sum())?;
            meter.pay(state_bytes)?;
            self.merge_group(values, states, reducers)?;
        }
        Ok(())
    }

    fn merge_group(
        &mut self,
        values: Vec<Value>,
        states: Vec<State>,
        reducers: &[Reducer],
    ) -> Result<(), Error> {
        match self.gathered.groups.entry(values) {
            Entry::Vacant(group) => {
                // The row of a group has its values twice.
                let value_bytes: usize = group.key().iter().map(Value::bytes).sum();
                let state_bytes: usize = states.iter().map(State::bytes).sum();
                self.bytes += GROUP_BYTES + 2 * value_bytes + state_bytes;
                group.insert(states);
            }
            Entry::Occupied(group) => {
                for ((reducer, own), other) in reducers.iter().zip(group.into_mut()).zip(states) {
                    let growth = reducer.merge(own, other);
                    let growth = growth.ok_or_else(|| Error::new("a shard sent other groups"))?;
                    self.bytes = self.bytes.saturating_add_signed(growth);
                }
            }
        }
        Ok(())
    }

    fn is_outside(&self, place: &Place) -> bool {
        let after = self.window.as_ref().and_then(|window| window.after.as_ref());
        after.is_some_and(|after| place <= after)
            || self.last.as_ref().is_some_and(|last| last < place)
    }

    fn keep(&mut self, row: Row) {
        if self.is_outside(&row.place) {
            return;
        }
        self.bytes += row.bytes();
        self.gathered.rows.push(row);
        if self.gathered.rows.len() / 2 >= self.capacity() {
            self.drop_surplus();
        }
    }

    fn capacity(&self) -> usize {
        match (&self.window, &self.stage.end) {
            (Some(window), _) => window.rows as usize,
            (None, End::Arrange(_, range)) => range.end,
            (None, End::Group(..)) => usize::MAX,
        }
    }

    fn drop_surplus(&mut self) {
        let (capacity, rows) = (self.capacity(), &mut self.gathered.rows);
        if rows.len() < capacity {
            return;
        }
        if let Some(last) = capacity.checked_sub(1) {
            let (_, last, _) = rows.select_nth_unstable_by(last, |a, b| a.place.cmp(&b.place));
            self.last = Some(last.place.clone());
        }
        self.bytes -= rows.drain(capacity..).map(|row| row.bytes()).sum::<usize>();
    }
}

/// `None` if a filter drops the row.
pub(super) fn apply(
    changes: &[Change],
    mut row: Row,
    meter: &RowMeter,
) -> Result<Option<Row>, Error> {
    for change in changes {
        match change {
            Change::Apply(expression, slot) => {
                let value = expression.evaluate(&row, meter)?;
                row.set(*slot, Some(value));
            }
            Change::Filter(expression) if expression.evaluate(&row, meter)?.is_true() => {}
            Change::Filter(_) => return Ok(None),
        }
    }
    Ok(Some(row))
}
