//! Reads and writes the rows of one key while entries are applied.
//!
//! An earlier mutation of the same job may have changed the key. Such changes are in the overlay,
//! all others in the store.

use super::entry_applier::EntryApplier;
use super::evaluate::{Effect, Stored, evaluate};
use super::{EntryError, LoadedReplica, StopReason};
use crate::protocol::migration::Size;
use crate::protocol::watch::{KeyChange, Position};
use crate::state_machine::format::rows::KeyHead;
use crate::state_machine::read::key::read_chunks;
use crate::state_machine::transaction::draft::rewritten_bytes;
use flotilla_storage::store::layout::{self, Filing, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{Change, Key, Mutation, MutationResult, PlantedFault, Timestamp, Version};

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
fn size_of(key: &Key, head: Option<KeyHead>) -> (u64, u64) {
    head.map_or((0, 0), |head| (1, key.as_bytes().len() as u64 + u64::from(head.value_bytes)))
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
        live: &mut LoadedReplica,
        mutation: Mutation,
    ) -> Result<MutationResult, EntryError> {
        let mut before = self.find(live, &mutation.key)?;
        self.effort.add(&mutation.key, rewritten_bytes(&mutation, before.as_ref()));
        if let Some(stored) = before.as_mut().filter(|_| mutation.rewrites_value()) {
            self.load(live, &mutation.key, stored)?;
        }
        let (clock, version) = (live.state.clock, Version(live.state.version.0 + 1));
        let (result, mut effect) = evaluate(&mutation, before.as_ref(), clock, version);
        let before = before.map(|stored| stored.head);
        match &mut effect {
            Effect::Keep
                if self.faults.has(PlantedFault::RefusedDeleteDeletes)
                    && mutation.change == Change::Delete =>
            {
                effect = Effect::Set(None)
            }
            Effect::Set(Some(Stored { head, .. }))
                if self.faults.has(PlantedFault::PutKeepsDeadline) =>
            {
                head.deadline = before
                    .and_then(|head| head.deadline)
                    .filter(|kept| *kept > clock)
                    .or(head.deadline);
            }
            _ => {}
        }
        if let Effect::Set(after) = effect {
            self.write(
                live,
                Write {
                    keeps_value: mutation.keeps_value(),
                    key: mutation.key,
                    before,
                    after,
                    version,
                    clock,
                },
            )?;
        }
        Ok(result)
    }

    pub(crate) fn write(
        &mut self,
        live: &mut LoadedReplica,
        write: Write,
    ) -> Result<(), EntryError> {
        // Each change has its own position, even if a transaction has reserved its version earlier.
        live.reserve_versions(1);
        self.writer.changes.note_write(&write, Position::of(live.state.version));
        self.write_rows(live, write.key, write.before, write.after)
    }

    /// Writes a key with its own version. Watches do not see it.
    pub(crate) fn write_copy(
        &mut self,
        live: &mut LoadedReplica,
        change: KeyChange,
    ) -> Result<(), EntryError> {
        let KeyChange { kind, key, version, deadline, value } = change;
        let before = self.find(live, &key)?.map(|stored| stored.head);
        let after = (!kind.removes())
            .then(|| Stored { head: KeyHead::of_value(version, &value, deadline), value });
        self.write_rows(live, key, before, after)
    }

    pub(crate) fn write_rows(
        &mut self,
        live: &mut LoadedReplica,
        key: Key,
        before: Option<KeyHead>,
        after: Option<Stored>,
    ) -> Result<(), EntryError> {
        live.state.hash = match (&after, before) {
            (Some(Stored { head, value }), _) => {
                self.writer.put_key(&live.prefix, &key, *head, value, before, live.state.hash)
            }
            (None, Some(head)) => self.writer.delete_key(&live.prefix, &key, head, live.state.hash),
            (None, None) => return Ok(()),
        };
        if after.is_some()
            && before.is_none_or(|head| head.is_expired(live.state.clock))
            && live.state.ownership.owns(&key)
        {
            live.creations.note(&key, live.state.applied.0.next());
        }
        let head = after.as_ref().map(|stored| stored.head);
        self.index_deadline(live, &key, before, head);
        let ((old_keys, old_bytes), (keys, bytes)) = (size_of(&key, before), size_of(&key, head));
        live.state.keys = count_down(live.state.keys, old_keys)? + keys;
        live.state.bytes = count_down(live.state.bytes, old_bytes)? + bytes;
        live.state.ownership.count(
            &key,
            Size { keys: keys as i64 - old_keys as i64, bytes: bytes as i64 - old_bytes as i64 },
            Position::of(live.state.version),
        );
        *self.written_bytes += bytes;
        self.effort.add(&key, bytes);
        self.seen_twice |= self.overlay.insert(key, after).is_some();
        Ok(())
    }

    /// The current state of the key, even if it has expired.
    pub(crate) fn find(
        &mut self,
        live: &LoadedReplica,
        key: &Key,
    ) -> Result<Option<Stored>, StoreError> {
        if let Some(overlaid) = self.overlay.get(key) {
            return Ok(overlaid.clone());
        }
        self.row_key.clear();
        self.row_key.extend_from_slice(&live.prefix);
        self.row_key.push(RowKind::Key as u8);
        self.row_key.extend_from_slice(key.as_bytes());
        let Some(row) = self.store.get(self.row_key)? else { return Ok(None) };
        let (head, value) = KeyHead::decode(&self.row_key[GENERATION_PREFIX_BYTES..], row)?;
        Ok(Some(Stored { head, value }))
    }

    /// Reads the chunks of a value, unless it is complete.
    pub(crate) fn load(
        &self,
        live: &LoadedReplica,
        key: &Key,
        stored: &mut Stored,
    ) -> Result<(), StoreError> {
        if stored.value.len() != stored.head.value_bytes as usize {
            let (under, generation) =
                layout::parse_generation(&live.prefix).expect("the prefix of a generation");
            stored.value =
                read_chunks(&self.store.view()?, Filing { under, generation }, key, stored.head)?;
        }
        Ok(())
    }
}
