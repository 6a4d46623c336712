//! Turns the rows of a group into a transaction.
//!
//! None of its operations can fail if its checks hold: the state machine would still apply the
//! others.

use super::overlay::{Base, Entry, EntryId};
use crate::{Event, EventRecord, LocalStore, Row};
use bytes::Bytes;
use flotilla_types::{
    Change, Check, Edit, Expected, Key, Lifetime, Mutation, MutationResult, Operation,
    OperationResult, Pages, Transaction, Version, planted_bug,
};
use std::collections::BTreeMap;

/// Strings up to this size are written whole.
const WHOLE_BYTES_MAX: usize = 128;

/// The effect of calls that share rows.
#[derive(Debug, Default)]
pub struct Commit {
    /// Has a check for each key that they have read.
    pub transaction: Transaction,
    /// All their keys, without pages.
    pub keys: Vec<Key>,
    /// The keys that they have taken for absent without knowing it.
    pub guessed: Vec<Key>,
    pub written: Vec<Written>,
    /// The memory of the changed rows and the replies.
    pub bytes: usize,
    /// Whether they do more than delete keys, and remove or move items.
    pub adds_data: bool,
    /// Whether the first write of one of their commands does that.
    pub(super) adds_first: bool,
    /// An upper bound on the bytes that they add.
    pub(super) growth: isize,
    /// Whether their replies may have the only copy of data that they remove or replace.
    pub takes_data: bool,
    /// The keys that they may have created and removed again. The transaction does not show that.
    pub transient: Vec<Key>,
}

/// A row after a commit.
#[derive(Debug)]
pub struct Written {
    pub key: Key,
    pub row: Option<Row>,
    /// The position of its last operation, whose result has the new version.
    pub operation: usize,
    /// The last call that wrote it, by its position among the completed calls of the pass.
    pub writer: usize,
    /// The version that the calls have read.
    pub old_version: Option<Version>,
}

impl Written {
    /// Its version by the results of the transaction. `None` if it is absent.
    pub fn version(&self, results: &[OperationResult]) -> Option<Version> {
        match results.get(self.operation)? {
            OperationResult::Written(MutationResult::Put { version, .. }) => Some(*version),
            _ => None,
        }
    }
}

/// The key of each collection with pages after the pass, by group and id. Two groups can have the
/// same id if one has read a stale head.
pub(super) struct Heads(BTreeMap<(usize, u128), Key>);

impl Heads {
    pub(super) fn new<'a>(entries: impl Iterator<Item = (usize, &'a Entry)>) -> Heads {
        let heads = entries.filter_map(|(group, entry)| {
            Some(((group, entry.row.as_ref()?.pages()?.id), entry.key.clone()))
        });
        Heads(heads.collect())
    }

    /// Whether the key loses a head whose pages are still needed.
    pub(super) fn has_moved(&self, group: usize, entry: &Entry) -> bool {
        let Some(pages) = entry.base.row().and_then(Row::pages) else { return false };
        let Some(key) = self.0.get(&(group, pages.id)) else { return false };
        entry.writer.is_some() && (*key != entry.key || !entry.earlier.is_empty())
    }

    /// Whether it is a page without a head. The sweeper deletes those that are stored.
    pub(super) fn is_garbage(&self, group: usize, entry: &Entry) -> bool {
        Pages::of_key(&entry.key).is_some_and(|(pages, _)| !self.0.contains_key(&(group, pages.id)))
    }
}

impl Commit {
    /// Whether a database at its quota admits it. A worker takes a job before it writes its lock.
    pub fn drains(&self) -> bool {
        let mut databases =
            self.written.iter().map(|row| row.key.space()).filter(|space| !space.is_internal());
        let first = databases.next();
        let is_new_data = self.adds_first && self.growth > 0;
        !is_new_data && databases.all(|space| Some(space) == first)
    }

    pub(super) fn add_check(&mut self, entry: &Entry, local_store: &dyn LocalStore) {
        self.keys.push(entry.key.clone());
        let expected = match entry.base {
            Base::Unread => return,
            Base::Present(version, _) => Expected::Version(version),
            Base::Absent => {
                planted_bug!(local_store, AbsentKeyNotChecked, return);
                Expected::Exists(false)
            }
            Base::Guessed => {
                self.guessed.push(entry.key.clone());
                Expected::Exists(false)
            }
        };
        self.transaction.checks.push(Check { key: entry.key.clone(), expected });
    }

    /// Removes a head without a garbage marker. These operations come first.
    pub(super) fn detach(&mut self, entry: &mut Entry, local_store: &dyn LocalStore) {
        self.growth -= bytes_of(entry.base.row());
        let old_version = std::mem::replace(&mut entry.base, Base::Absent).version();
        self.written.push(Written {
            key: entry.key.clone(),
            row: None,
            operation: self.transaction.then.len(),
            writer: entry.writer.unwrap_or_default(),
            old_version,
        });
        planted_bug!(local_store, MarkerAfterRename, return self.push(&entry.key, Change::Delete));
        self.push(&entry.key, edit(Edit::Detach));
    }

    pub(super) fn add_writes(&mut self, entry: Entry) {
        let Some(writer) = entry.writer else { return };
        let start = self.transaction.then.len();
        let mut old = entry.base.row();
        self.growth += bytes_of(entry.row.as_ref()) - bytes_of(old);
        let mut may_exist = old.is_some() || matches!(entry.base, Base::Unread);
        if old.is_none() && entry.row.is_none() && !entry.key.space().is_internal() {
            self.transient.push(entry.key.clone());
        }
        for new in entry.earlier.iter().chain([&entry.row]) {
            match new {
                Some(new) if entry.earlier.is_empty() => {
                    self.push(&entry.key, only_change(old, new))
                }
                Some(new) => self.push(&entry.key, change(old, new)),
                None if may_exist => self.push(&entry.key, Change::Delete),
                None => {}
            }
            old = new.as_ref();
            may_exist = new.is_some();
        }
        if self.transaction.then.len() > start {
            self.written.push(Written {
                key: entry.key,
                row: entry.row,
                operation: self.transaction.then.len() - 1,
                writer,
                old_version: entry.base.version(),
            });
        }
    }

    pub(super) fn add_message(&mut self, key: &Key, value: Bytes) {
        self.push(key, Change::Put { value, ttl: None });
        self.push(key, Change::Delete);
    }

    pub(super) fn push(&mut self, key: &Key, change: Change) {
        self.transaction.then.push(Operation::Write(Mutation::new(key.clone(), change)));
    }
}

/// One record for each written key that has events, in the order of their first events.
pub(super) fn records_of(
    events: Vec<(EntryId, Event)>,
    entries: &[Entry],
) -> Vec<(&Entry, EventRecord)> {
    let mut records = Vec::new();
    let mut positions = BTreeMap::new();
    for (id, event) in events.into_iter().filter(|(id, _)| entries[*id].writer.is_some()) {
        let position = *positions.entry(id).or_insert_with(|| {
            let entry = &entries[id];
            let key = entry.key.clone();
            records.push((entry, EventRecord { key, events: Vec::new(), signer: entry.signer }));
            records.len() - 1
        });
        if event != Event::SIGNED {
            records[position].1.events.push(event);
        }
    }
    records
}

/// Like [`change`], but watches can tell if only the deadline is new. Such an edit deletes the key
/// if that deadline has passed, so no other operation may build on it.
fn only_change(old: Option<&Row>, new: &Row) -> Change {
    let keeps_value = |old: &Row| old.tag == new.tag && std::ptr::eq(&*old.value, &*new.value);
    if old.is_some_and(|old| keeps_value(old) && old.ttl != new.ttl) {
        return edit(Edit::SetDeadline { ttl: new.ttl, rules: Vec::new() });
    }
    change(old, new)
}

fn change(old: Option<&Row>, new: &Row) -> Change {
    let is_whole = new.is_string() && (old.is_none() || new.value.len() <= WHOLE_BYTES_MAX);
    let lifetime = match new.ttl {
        None if is_whole => return Change::Put { value: new.value.clone(), ttl: None },
        Some(_) if old.is_some_and(|old| old.ttl == new.ttl) => Lifetime::Keep,
        _ => new.lifetime(),
    };
    edit(Edit::store(new.tag, old.map_or(&[], |old| &old.value), &new.value, lifetime))
}

fn edit(edit: Edit) -> Change {
    Change::Edit(Box::new(edit))
}

/// Without the key, so that a rename adds nothing. Even an empty value counts.
fn bytes_of(row: Option<&Row>) -> isize {
    row.map_or(0, |row| 1 + row.value.len() as isize)
}
