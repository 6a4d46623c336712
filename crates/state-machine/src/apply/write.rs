//! Reads and writes the rows of one key while entries are applied.
//!
//! An earlier mutation of the same job may have changed the key. Such changes are in the overlay,
//! all others in the store.

use super::changes::Link;
use super::entry_applier::EntryApplier;
use super::row_reader::RowFate;
use super::{EntryError, LoadedReplica, StopReason};
use crate::transaction::draft::rewritten_bytes;
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{
    Change, Key, KeyHead, KeyUpdate, Mutation, MutationResult, Pages, Purpose, Stored, Timestamp,
    Version, evaluate, planted_bug,
};
use std::ops::Range;

/// The effect of a mutation, as of its evaluation: a transaction writes later.
pub(crate) struct Write {
    pub(crate) key: Key,
    pub(crate) before: Option<KeyHead>,
    pub(crate) after: Option<Stored>,
    pub(crate) version: Version,
    /// Whether watches see the end of `before` first.
    pub(crate) has_expired: bool,
    /// What watches see, unless the key is new or has expired.
    pub(crate) kind: ChangeKind,
    /// The pages that lose their head.
    pub(crate) garbage: Option<Pages>,
}

pub(crate) fn kind_of(mutation: &Mutation, after: Option<&Stored>) -> ChangeKind {
    match after {
        None => ChangeKind::Delete,
        Some(_) if mutation.keeps_value() => ChangeKind::Deadline,
        Some(_) => ChangeKind::Update,
    }
}

/// `own` has the versions of the earlier writes of a transaction. A call has replaced such a row in
/// time, even if its commit comes after the deadline.
pub(crate) fn has_expired(old: Option<&Stored>, own: Range<Version>, clock: Timestamp) -> bool {
    old.is_some_and(|old| old.head.is_expired(clock) && !own.contains(&old.head.version))
}

/// The bytes that the key adds to the counters.
pub(super) fn bytes_of(key: &Key, head: Option<KeyHead>) -> u64 {
    head.map_or(0, |head| key.as_bytes().len() as u64 + u64::from(head.value_bytes))
}

fn count_down(count: u64, by: u64) -> Result<u64, EntryError> {
    let damaged = || {
        EntryError::Stop(StopReason::Damaged(format!(
            "the state counts {count}, but its rows have at least {by}"
        )))
    };
    count.checked_sub(by).ok_or_else(damaged)
}

impl<S: StateStore> EntryApplier<'_, S> {
    pub(crate) fn apply_change(
        &mut self,
        mutation: Mutation,
    ) -> Result<MutationResult, EntryError> {
        let version = Version(self.loaded.state.version.0 + 1);
        self.apply_as(mutation, version, version)
    }

    /// `version` is the one that the key gets, and `first` that of its transaction's first write.
    pub(crate) fn apply_as(
        &mut self,
        mutation: Mutation,
        first: Version,
        version: Version,
    ) -> Result<MutationResult, EntryError> {
        let fate = RowFate::of(&mutation, self.loaded.state.clock);
        let mut old = self.find_for(&mutation.key, fate)?;
        self.effort.add(&mutation.key, rewritten_bytes(&mutation, old.as_ref()));
        let clock = self.loaded.state.clock;
        self.load_for(&mutation, old.as_mut(), clock)?;
        let (result, mut update) = evaluate(&mutation, old.as_ref(), clock, version);
        let before = old.as_ref().map(|stored| stored.head);
        planted_bug!(self.faults, RefusedDeleteDeletes, {
            if mutation.change == Change::Delete {
                update = KeyUpdate::Set(None);
            }
        });
        planted_bug!(self.faults, PutKeepsDeadline, {
            if let KeyUpdate::Set(Some(Stored { head, .. })) = &mut update {
                let kept = before.and_then(|head| head.deadline).filter(|kept| *kept > clock);
                head.deadline = kept.or(head.deadline);
            }
        });
        if mutation.is_touch() {
            self.touch(&mutation.key);
        }
        if let KeyUpdate::Set(after) = update {
            let garbage = self.garbage_of(&mutation, old.as_ref(), after.as_ref());
            let kind = kind_of(&mutation, after.as_ref());
            let has_expired = has_expired(old.as_ref(), first..version, clock);
            let key = mutation.key;
            self.write(Write { key, before, after, version, has_expired, kind, garbage })?;
        }
        Ok(result)
    }

    pub(crate) fn write(&mut self, write: Write) -> Result<(), EntryError> {
        if let Some(pages) = write.garbage {
            self.write_marker(pages, write.key.slot())?;
        }
        if write.key.internal_name(Purpose::Detached).is_some() && write.after.is_some() {
            self.has_new_marker = true;
        }
        // Each change has its own position, even if a transaction has reserved its version earlier.
        self.loaded.reserve_versions(1);
        self.writer.changes.note_write(&write, Position::of(self.loaded.state.version));
        if write.after.is_none()
            && let Some(KeyHead { mut version, .. }) = write.before
        {
            planted_bug!(self.faults, VersionOfRemovalNoted, version = write.version);
            self.loaded.removals.note(&write.key, version);
        }
        self.write_rows(write.key, write.before, write.after)
    }

    /// Like [`EntryApplier::write`]. Only the last state of a chain gets rows.
    pub(crate) fn write_in_chain(&mut self, write: Write, link: Link) -> Result<(), EntryError> {
        if let Some(pages) = write.garbage {
            self.write_marker(pages, write.key.slot())?;
        }
        self.loaded.reserve_versions(1);
        self.writer.changes.note_link(&write, &link, Position::of(self.loaded.state.version));
        if link.is_amended {
            return Ok(());
        }
        let before_chain = self.find(&write.key)?.map(|stored| stored.head);
        self.write_rows(write.key, before_chain, write.after)
    }

    /// Notes a key that one commit has created and removed.
    pub(crate) fn touch(&mut self, key: &Key) {
        self.loaded.reserve_versions(1);
        let LoadedReplica { state, removals, creations, .. } = self.loaded;
        removals.note(key, state.version);
        creations.note(key, state.applied.0.next());
    }

    /// Writes a key with its own version. Watches do not see it.
    pub(crate) fn write_copy(&mut self, change: KeyChange) -> Result<(), EntryError> {
        let KeyChange { kind, key, version, tag, deadline, value } = change;
        let before = self.find(&key)?.map(|stored| stored.head);
        let head = KeyHead::of_value(version, tag, &value, deadline);
        let after = if kind.removes() { None } else { Some(Stored::new(head, value)) };
        self.write_rows(key, before, after)
    }

    pub(crate) fn write_rows(
        &mut self,
        key: Key,
        before: Option<KeyHead>,
        after: Option<Stored>,
    ) -> Result<(), EntryError> {
        let LoadedReplica { state, prefix, creations, new_rows, known_chunks, .. } = self.loaded;
        state.hash = match (&after, before) {
            (Some(stored), _) => self.writer.put_key(prefix, &key, stored, before, state.hash),
            (None, Some(head)) => self.writer.delete_key(prefix, &key, head, state.hash),
            (None, None) => return Ok(()),
        };
        if before.is_some_and(|head| head.chunks > 0) {
            known_chunks.note_write(&key, after.as_ref());
        }
        let was_absent = before.is_none_or(|head| head.is_expired(state.clock));
        if was_absent && after.is_some() && state.ownership.owns(&key) {
            creations.note(&key, state.applied.0.next());
        }
        if before.is_none()
            && let Some(created) = &after
        {
            new_rows.note(&key, created.head.value_bytes as usize);
        }
        if !state.indexes.is_empty() {
            self.note_indexed_write(&key, before, after.as_ref());
        }
        let head = after.as_ref().map(|stored| stored.head);
        self.index_deadline(&key, before, head);
        self.count_write(&key, before, head)?;
        if let Some(Stored { head, chunks: Some(chunks), .. }) = &after {
            let kept = chunks.0.iter().filter(|chunk| chunk.version != head.version);
            *self.written_bytes -= kept.map(|chunk| chunk.bytes.len() as u64).sum::<u64>();
        }
        self.tally_write(&key, before, after.as_ref())?;
        self.overlay.set(key, after);
        Ok(())
    }

    fn count_write(
        &mut self,
        key: &Key,
        old: Option<KeyHead>,
        new: Option<KeyHead>,
    ) -> Result<(), EntryError> {
        let state = &mut self.loaded.state;
        let old_bytes = bytes_of(key, old);
        let new_bytes = bytes_of(key, new);
        state.keys = count_down(state.keys, old.is_some().into())? + u64::from(new.is_some());
        state.bytes = count_down(state.bytes, old_bytes)? + new_bytes;
        let added_keys = i64::from(new.is_some()) - i64::from(old.is_some());
        let added_bytes = new_bytes as i64 - old_bytes as i64;
        state.spaces.add(key.space(), added_keys);
        state.ownership.count(key, added_keys, added_bytes, Position::of(state.version));
        *self.written_bytes += new_bytes;
        self.effort.add(key, new_bytes);
        Ok(())
    }

    /// The current state of the key, even if it has expired.
    pub(crate) fn find(&mut self, key: &Key) -> Result<Option<Stored>, StoreError> {
        self.find_for(key, RowFate::MayStay)
    }

    fn find_for(&mut self, key: &Key, fate: RowFate) -> Result<Option<Stored>, StoreError> {
        if let Some(overlaid) = self.overlay.get(key) {
            return Ok(overlaid.clone());
        }
        self.reader.read_key(self.store, &self.loaded.prefix, key, fate)
    }
}
