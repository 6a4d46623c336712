//! All changes that any replica has applied. Watches and backups are compared with them, and in the
//! end the rows.

use crate::clients::history::Moment;
use crate::coverage::Capability;
use crate::machine::threads::read_state;
use crate::verdict::views;
use crate::world::World;
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_state_machine::GroupApplied;
use flotilla_state_machine::read::key;
use flotilla_state_machine::read_indexes;
use flotilla_storage::store::StateStore;
use flotilla_types::{Key, Pages, ReplicaKey, Slot, Slots, Timestamp};
use std::collections::BTreeMap;

/// Each as a list would have it.
pub(super) type Keys = BTreeMap<Key, KeyChange>;

#[derive(Default)]
pub(crate) struct Truth {
    /// Each with the time when it was first applied.
    changes: BTreeMap<(Position, u16), (KeyChange, Moment)>,
    /// By slot. The positions of a slot rise, whichever shard has it.
    positions: BTreeMap<u16, BTreeMap<Key, Vec<Position>>>,
}

/// # Errors
/// If the change does not fit the earlier ones.
pub(super) fn apply(keys: &mut Keys, change: &KeyChange) -> Result<(), String> {
    let before = match change.kind.removes() {
        true => keys.remove(&change.key),
        false => keys
            .insert(change.key.clone(), KeyChange { kind: ChangeKind::Create, ..change.clone() }),
    };
    let fits = before.is_none() == (change.kind == ChangeKind::Create)
        && before.as_ref().is_none_or(|old| {
            old.version <= change.version
                && (change.kind != ChangeKind::Deadline || old.value == change.value)
        });
    if fits { Ok(()) } else { Err(format!("{change:?} follows {before:?}")) }
}

pub(super) fn compare(found: &Keys, expected: &Keys) -> Result<(), String> {
    match found.keys().chain(expected.keys()).find(|key| found.get(key) != expected.get(key)) {
        Some(key) => Err(format!("found {:?} instead of {:?}", found.get(key), expected.get(key))),
        None => Ok(()),
    }
}

impl Truth {
    /// The rows after all changes so far.
    pub(crate) fn keys(&self) -> Keys {
        self.keys_at(Slots::ALL, Position(u64::MAX)).collect()
    }

    /// The changes after a position.
    pub(crate) fn after(
        &self,
        slots: Slots,
        position: Position,
    ) -> impl DoubleEndedIterator<Item = (Position, &KeyChange, Moment)> {
        self.between(slots, position, Position(u64::MAX - 1))
    }

    pub(super) fn between(
        &self,
        slots: Slots,
        after: Position,
        last: Position,
    ) -> impl DoubleEndedIterator<Item = (Position, &KeyChange, Moment)> {
        let all =
            self.changes.range((Position(after.0 + 1), 0)..(Position(last.max(after).0 + 1), 0));
        all.filter(move |((_, slot), _)| slots.contains(Slot(*slot)))
            .map(|((at, _), (change, time))| (*at, change, *time))
    }

    pub(super) fn keys_at(
        &self,
        slots: Slots,
        position: Position,
    ) -> impl Iterator<Item = (Key, KeyChange)> {
        self.positions.range(slots.start..slots.end).flat_map(|(_, keys)| keys).filter_map(
            move |(key, positions)| {
                let (last, _) =
                    &self.changes[&(*positions.iter().rfind(|at| **at <= position)?, key.slot().0)];
                (!last.kind.removes())
                    .then(|| (key.clone(), KeyChange { kind: ChangeKind::Create, ..last.clone() }))
            },
        )
    }

    fn add(&mut self, position: Position, change: &KeyChange, now: Moment) -> bool {
        let (first, _) = self.changes.entry((position, change.key.slot().0)).or_insert_with(|| {
            let positions = self
                .positions
                .entry(change.key.slot().0)
                .or_default()
                .entry(change.key.clone())
                .or_default();
            positions.insert(positions.partition_point(|at| *at < position), position);
            (change.clone(), now)
        });
        // A lease is written once. If it returns, its expiry was false.
        first == change
            && (change.kind != ChangeKind::Create
                || change.deadline.is_some()
                || !change.key.as_bytes().starts_with(b"bank/lease"))
    }
}

impl World {
    pub(crate) fn observe_changes(&mut self, applied: &GroupApplied) {
        if self.feeds.tasks.is_empty() && !self.scenario.family.has_calls() {
            return;
        }
        self.observe_slots(applied);
        for run in applied.changes.iter().flatten() {
            for change in run.changes().filter(|change| change.position <= applied.position) {
                let expanded = run.expand(&change, false);
                if expanded.kind == ChangeKind::Evict {
                    self.coverage.capability(Capability::Eviction, self.now);
                }
                if change.is_interim() {
                    self.coverage.capability(Capability::Amendment, self.now);
                }
                if !self.feeds.truth.borrow_mut().add(change.position, &expanded, self.now) {
                    self.fail(
                        super::WATCH,
                        format!(
                            "{} has an unexpected change at {:?}",
                            applied.replica, change.position
                        ),
                    );
                }
            }
        }
    }

    pub(super) fn check_truth(&self) -> Result<(), String> {
        let map = self.slot_map();
        for (host, view) in views(self) {
            let (Some(slots), store) =
                (view.group.shard().and_then(|shard| map.slots_of(shard)), &self.hosts[host].store)
            else {
                continue;
            };
            let state = read_state(store, ReplicaKey { group: view.group, replica: view.replica })?
                .ok_or("a replica has no state")?;
            let expected: Keys =
                self.feeds.truth.borrow().keys_at(slots, Position::of(state.version)).collect();
            let row = |key: &Key| {
                let (head, value) =
                    key::get_at(store, view.row_prefix, key, Timestamp(0)).ok()??;
                Some((
                    key.clone(),
                    KeyChange {
                        kind: ChangeKind::Create,
                        key: key.clone(),
                        version: head.version,
                        tag: head.tag,
                        deadline: head.deadline,
                        value,
                    },
                ))
            };
            compare(&expected.keys().filter_map(row).collect(), &expected)?;
            let mut bytes = bytes_of(&expected);
            let indexes = store.view().and_then(|rows| read_indexes(&rows, view.row_prefix));
            for (_, index) in indexes.map_err(|error| error.to_string())?.iter() {
                bytes[index.scope.database.index()] += index.state.progress.counts.bytes;
            }
            if let Some(tally) = state.tally.filter(|tally| tally.is_counted)
                && tally.bytes != bytes
            {
                let group = view.group;
                return Err(format!("{group} has {tally:?}, but its changes lead to {bytes:?}"));
            }
            if state.keys != expected.len() as u64 {
                return Err(format!(
                    "{} has {} keys, but its changes lead to {}",
                    view.group,
                    state.keys,
                    expected.len()
                ));
            }
        }
        Ok(())
    }
}

fn bytes_of(keys: &Keys) -> DatabaseCounts {
    let mut sums = DatabaseCounts::default();
    for KeyChange { key, tag, value, .. } in
        keys.values().filter(|row| !row.key.space().is_internal())
    {
        sums[key.space().index()] +=
            (key.as_bytes().len() + value.len()) as u64 + Pages::bytes_below(*tag, value);
    }
    sums
}
