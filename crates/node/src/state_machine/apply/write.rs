//! Reads and writes the rows of one key while entries are applied.
//!
//! An earlier mutation of the same job may have changed the key. Such changes are in the overlay,
//! all others in the store.

use super::entry_applier::EntryApplier;
use super::{EntryError, LoadedReplica, StopReason};
use crate::protocol::migration::Size;
use crate::protocol::watch::{KeyChange, Position};
use crate::state_machine::read::key::read_chunks;
use crate::state_machine::transaction::draft::rewritten_bytes;
use flotilla_storage::store::layout::{self, Filing};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{
    Change, Key, KeyHead, KeyUpdate, Mutation, MutationResult, Stored, Timestamp, Version,
    evaluate, planted_bug,
};

/// The effect of a mutation. Version and clock are those of its evaluation: a transaction writes
/// later.
pub(crate) struct Write {
    pub(crate) key: Key,
    pub(crate) before: Option<KeyHead>,
    pub(crate) after: Option<Stored>,
    pub(crate) version: Version,
    pub(crate) clock: Timestamp,
    pub(crate) keeps_value: bool,
}

/// The number of keys and bytes that the key adds to the counters.
fn size_of(key: &Key, head: Option<KeyHead>) -> Size {
    match head {
        Some(head) => {
            Size { keys: 1, bytes: key.as_bytes().len() as i64 + i64::from(head.value_bytes) }
        }
        None => Size::default(),
    }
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
        let mut before = self.find(&mutation.key)?;
        self.effort.add(&mutation.key, rewritten_bytes(&mutation, before.as_ref()));
        if mutation.rewrites_value()
            && let Some(stored) = &mut before
        {
            self.load(&mutation.key, stored)?;
        }
        let clock = self.loaded.state.clock;
        let version = Version(self.loaded.state.version.0 + 1);
        let (result, mut update) = evaluate(&mutation, before.as_ref(), clock, version);
        let before = before.map(|stored| stored.head);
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
        if let KeyUpdate::Set(after) = update {
            let keeps_value = mutation.keeps_value();
            self.write(Write { key: mutation.key, before, after, version, clock, keeps_value })?;
        }
        Ok(result)
    }

    pub(crate) fn write(&mut self, write: Write) -> Result<(), EntryError> {
        // Each change has its own position, even if a transaction has reserved its version earlier.
        self.loaded.reserve_versions(1);
        self.writer.changes.note_write(&write, Position::of(self.loaded.state.version));
        self.write_rows(write.key, write.before, write.after)
    }

    /// Writes a key with its own version. Watches do not see it.
    pub(crate) fn write_copy(&mut self, change: KeyChange) -> Result<(), EntryError> {
        let KeyChange { kind, key, version, tag, deadline, value } = change;
        let before = self.find(&key)?.map(|stored| stored.head);
        let head = KeyHead::of_value(version, tag, &value, deadline);
        let after = if kind.removes() { None } else { Some(Stored { head, value }) };
        self.write_rows(key, before, after)
    }

    pub(crate) fn write_rows(
        &mut self,
        key: Key,
        before: Option<KeyHead>,
        after: Option<Stored>,
    ) -> Result<(), EntryError> {
        let LoadedReplica { state, prefix, creations, .. } = self.loaded;
        state.hash = match (&after, before) {
            (Some(Stored { head, value }), _) => {
                self.writer.put_key(prefix, &key, *head, value, before, state.hash)
            }
            (None, Some(head)) => self.writer.delete_key(prefix, &key, head, state.hash),
            (None, None) => return Ok(()),
        };
        let was_absent = before.is_none_or(|head| head.is_expired(state.clock));
        if was_absent && after.is_some() && state.ownership.owns(&key) {
            creations.note(&key, state.applied.0.next());
        }
        let head = after.as_ref().map(|stored| stored.head);
        self.index_deadline(&key, before, head);
        self.count_write(&key, size_of(&key, before), size_of(&key, head))?;
        self.overlay.set(key, after);
        Ok(())
    }

    fn count_write(&mut self, key: &Key, old: Size, new: Size) -> Result<(), EntryError> {
        let state = &mut self.loaded.state;
        state.keys = count_down(state.keys, old.keys as u64)? + new.keys as u64;
        state.bytes = count_down(state.bytes, old.bytes as u64)? + new.bytes as u64;
        let growth = Size { keys: new.keys - old.keys, bytes: new.bytes - old.bytes };
        state.ownership.count(key, growth, Position::of(state.version));
        *self.written_bytes += new.bytes as u64;
        self.effort.add(key, new.bytes as u64);
        Ok(())
    }

    /// The current state of the key, even if it has expired.
    pub(crate) fn find(&mut self, key: &Key) -> Result<Option<Stored>, StoreError> {
        if let Some(overlaid) = self.overlay.get(key) {
            return Ok(overlaid.clone());
        }
        self.reader.read_key(self.store, &self.loaded.prefix, key)
    }

    /// Reads the chunks of a value, unless it is complete.
    pub(crate) fn load(&self, key: &Key, stored: &mut Stored) -> Result<(), StoreError> {
        if stored.value.len() != stored.head.value_bytes as usize {
            let (under, generation) =
                layout::parse_generation(&self.loaded.prefix).expect("the prefix of a generation");
            stored.value =
                read_chunks(&self.store.view()?, Filing { under, generation }, key, stored.head)?;
        }
        Ok(())
    }
}
