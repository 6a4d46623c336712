//! The rows that the calls of a pass have read and written.
//!
//! The writes of the current command can be undone, and those of the current call. Each needs only
//! one earlier state of a row, so a long script does not pile up copies.
//!
//! The commit writes the state of a row after each unit. If a unit changes little of a large
//! string, its state is an *amendment* of the previous one. A state between two amendments drops
//! its value, so a long pipeline does not pile up copies either.

use crate::limits::{KEY_BYTES, MESSAGE_BYTES_MAX, check_bytes};
use crate::{Event, Row, Stop};
use bytes::Bytes;
use flotilla_types::{Edit, EventClasses, Key, Lifetime, Patch, Stored, Version};
use std::collections::{BTreeMap, btree_map};
use std::ops::Bound;

pub(crate) type EntryId = usize;
/// The position of a call among those of its pass that have completed.
pub(crate) type CallNumber = usize;
/// Rises with each [unit](crate::CallRequest::units) of a pass.
pub(super) type UnitNumber = u32;

/// The memory of a row besides its key and value.
const ROW_BYTES: usize = 64;
/// Like [`KEY_BYTES`], for a written page or a message. They need no check.
const INTERNAL_ROW_BYTES: usize = 320;
/// The most that the check and the operation of a row add to a message, besides its data.
const ENCODED_ROW_BYTES: usize = 64;

/// A message, or a record of events, is put and deleted again.
const TRANSIENT_OPERATIONS: usize = 2;
/// An encoded keyspace event, besides its name.
const ENCODED_EVENT_BYTES: usize = 6;

/// A row before the pass.
#[derive(Debug)]
pub(crate) enum Base {
    /// No call depends on it.
    Unread,
    /// It counts as absent until it is fetched.
    Guessed,
    Absent,
    Present(Version, Row),
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) key: Key,
    pub(crate) row: Option<Row>,
    pub(super) base: Base,
    pub(super) is_page: bool,
    /// Valid if it has a writer.
    pub(super) stamp: Stamp,
    /// The last call that wrote it.
    pub(super) writer: Option<CallNumber>,
    /// See [`crate::EventRecord::signer`].
    pub(super) signer: Option<u64>,
    /// The last completed call that used it.
    pub(super) user: Option<CallNumber>,
    is_touched: bool,
    /// Whether a command of the current call may have returned its value.
    is_returned: bool,
    /// The last unit that has counted the record of its events.
    recorder: Option<UnitNumber>,
}

/// Describes the last unit that has written a row.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Stamp {
    pub(super) unit: UnitNumber,
    /// Whether it has set only the deadline.
    pub(super) keeps_value: bool,
    /// Whether its call has further units.
    is_joined: bool,
    /// Its position in [`Overlay::amendments`]. It is set when the unit ends.
    pub(super) amendment: Option<u32>,
}

/// Turns the previous state of a string into the next one.
pub(super) struct Amendment {
    pub(super) patch: Patch,
    /// The memory of all patches since the last whole state.
    chain_bytes: usize,
}

/// A row as a unit has left it. The commit writes each one, so that watches get it.
pub(super) struct State {
    pub(super) id: EntryId,
    /// Its value is empty if this state and the next one are amendments.
    pub(super) row: Option<Row>,
    pub(super) stamp: Stamp,
}

/// The resources of the current call.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Usage {
    keys: usize,
    pub(crate) key_bytes: usize,
    events: usize,
    /// The pages and messages that it writes.
    internal_rows: usize,
    pub(crate) read_bytes: usize,
    /// See [`super::Commit::adds_data`].
    pub(crate) adds_data: bool,
    pub(crate) adds_first: bool,
    /// Whether its reply may have data that it has removed.
    pub(crate) takes_data: bool,
    removes_data: bool,
    /// Whether it has changed a value that it may have returned.
    pub(super) replaces_data: bool,
    /// Of its commit.
    pub(crate) operations: usize,
    has_expired_fields: bool,
    rewritten_bytes: usize,
    reply_bytes: usize,
}

/// An entry before a write.
struct Undo {
    id: EntryId,
    row: Option<Row>,
    writer: Option<CallNumber>,
    stamp: Stamp,
}

/// The sizes of the overlay before a call or a command.
#[derive(Clone, Copy, Default)]
struct Mark {
    entries: usize,
    messages: usize,
    events: usize,
    first_writes: usize,
    states: usize,
    amendments: usize,
    internal_rows: usize,
    operations: usize,
    rewritten_bytes: usize,
}

#[derive(Default)]
pub(crate) struct Overlay {
    pub(super) entries: Vec<Entry>,
    pub(super) messages: Vec<(EntryId, Bytes)>,
    pub(super) events: Vec<(EntryId, UnitNumber, Event)>,
    /// Those that later units have replaced.
    pub(super) states: Vec<State>,
    /// Those after this many were replaced by the current unit.
    earlier_states: usize,
    pub(super) amendments: Vec<Amendment>,
    /// Only longer strings are amended.
    pub(super) amended_bytes_min: usize,
    /// The classes of the events that calls add.
    pub(crate) recorded: EventClasses,
    /// The rows that the current call has read with [`crate::Context::premise`].
    pub(crate) premises: BTreeMap<Key, Option<Stored>>,
    index: BTreeMap<Key, EntryId>,
    /// The other fields describe this call.
    call: CallNumber,
    unit: UnitNumber,
    pub(super) is_joined: bool,
    usage: Usage,
    touched: Vec<EntryId>,
    /// The entries of earlier calls whose bases it has read.
    loaded: Vec<EntryId>,
    call_start: Mark,
    command_start: Mark,
    /// Its first write of each entry.
    first_writes: Vec<Undo>,
    /// The other writes of its current command.
    later_writes: Vec<Undo>,
}

impl Base {
    pub(super) fn row(&self) -> Option<&Row> {
        if let Base::Present(_, row) = self { Some(row) } else { None }
    }

    pub(super) fn version(&self) -> Option<Version> {
        if let Base::Present(version, _) = self { Some(*version) } else { None }
    }
}

impl Entry {
    /// Whether `row` is valid.
    pub(crate) fn is_known(&self) -> bool {
        self.writer.is_some() || !matches!(self.base, Base::Unread)
    }

    pub(crate) fn has_version(&self, version: Option<Version>) -> bool {
        self.writer.is_none() && self.base.version() == version
    }

    /// Whether the node's replica shows that the row has not changed since it was read.
    pub(crate) fn is_current_in(&self, store: &dyn crate::LocalStore) -> bool {
        match self.base {
            _ if self.is_page => true,
            Base::Unread => true,
            Base::Guessed => false,
            Base::Absent | Base::Present(..) => store.row(&self.key).is_some_and(|local| {
                local.stored.map(|stored| stored.head.version) == self.base.version()
            }),
        }
    }

    /// Whether the commit still writes the state of an earlier call that `undo` has replaced.
    /// Single calls on a collection share one write, so a hot queue shares its commits cheaply.
    fn keeps(&self, undo: &Undo) -> bool {
        let may_share = |row: &Option<Row>, stamp: Stamp| {
            row.as_ref().is_some_and(|row| !row.is_string())
                && !stamp.keeps_value
                && !stamp.is_joined
        };
        undo.writer.is_some()
            && !self.is_page
            && !(may_share(&undo.row, undo.stamp) && may_share(&self.row, self.stamp))
    }
}

impl Usage {
    /// The memory of its rows.
    pub(crate) fn bytes(&self) -> usize {
        let overhead = self.keys * KEY_BYTES + self.internal_rows * INTERNAL_ROW_BYTES;
        let event_bytes = self.events * size_of::<(EntryId, UnitNumber, Event)>();
        overhead + self.key_bytes + event_bytes + self.read_bytes + self.rewritten_bytes
    }
}

impl Overlay {
    pub(crate) fn entry(&self, id: EntryId) -> &Entry {
        &self.entries[id]
    }

    pub(crate) fn usage(&self) -> &Usage {
        &self.usage
    }

    pub(crate) fn find_known(&self, key: &Key) -> Option<EntryId> {
        self.index.get(key).copied().filter(|id| self.entries[*id].is_known())
    }

    /// Also returns whether the key is new to the call.
    pub(crate) fn touch_key(&mut self, key: &Key) -> (EntryId, bool) {
        let id = self.find_or_add(key);
        let is_new = self.touch(id);
        if is_new {
            self.usage.keys += 1;
            self.usage.key_bytes += key.as_bytes().len();
        }
        (id, is_new)
    }

    pub(crate) fn touch_page(&mut self, key: &Key) -> EntryId {
        let id = self.find_or_add(key);
        self.entries[id].is_page = true;
        self.touch(id);
        id
    }

    /// Returns whether the entry is new to the call.
    pub(crate) fn touch(&mut self, id: EntryId) -> bool {
        let was_touched = std::mem::replace(&mut self.entries[id].is_touched, true);
        if !was_touched {
            self.touched.push(id);
            self.entries[id].is_returned = false;
        }
        !was_touched
    }

    fn find_or_add(&mut self, key: &Key) -> EntryId {
        let vacancy = match self.index.entry(key.clone()) {
            btree_map::Entry::Occupied(found) => return *found.get(),
            btree_map::Entry::Vacant(vacancy) => vacancy,
        };
        self.entries.push(Entry {
            key: key.clone(),
            row: None,
            base: Base::Unread,
            is_page: false,
            stamp: Stamp::default(),
            writer: None,
            signer: None,
            user: None,
            is_touched: false,
            is_returned: false,
            recorder: None,
        });
        *vacancy.insert(self.entries.len() - 1)
    }

    pub(crate) fn load(&mut self, id: EntryId, base: Base) {
        let entry = &mut self.entries[id];
        entry.row = base.row().cloned();
        entry.base = base;
        self.usage.read_bytes += value_of(&entry.row).len();
        if id < self.call_start.entries {
            self.loaded.push(id);
        }
    }

    pub(crate) fn write(&mut self, id: EntryId, row: Option<Row>, keeps_value: bool) {
        self.usage.rewritten_bytes += value_of(&row).len();
        let entry = &mut self.entries[id];
        let row = std::mem::replace(&mut entry.row, row);
        // A new deadline leaves the value as it is.
        self.usage.replaces_data |= entry.is_returned
            && row.is_some()
            && !std::ptr::eq(value_of(&row), value_of(&entry.row));
        let undo = Undo { id, row, writer: entry.writer.replace(self.call), stamp: entry.stamp };
        let is_new_unit = undo.writer.is_none() || undo.stamp.unit != self.unit;
        let keeps_value = keeps_value && (is_new_unit || undo.stamp.keeps_value);
        entry.stamp =
            Stamp { unit: self.unit, keeps_value, is_joined: self.is_joined, amendment: None };
        if undo.writer != entry.writer {
            self.usage.internal_rows += usize::from(entry.is_page);
            self.usage.operations += 1;
            return self.first_writes.push(undo);
        }
        if is_new_unit && !entry.is_page {
            self.usage.operations += 1;
            self.usage.rewritten_bytes += ENCODED_ROW_BYTES + entry.key.as_bytes().len();
            self.states.push(State { id, row: undo.row.clone(), stamp: undo.stamp });
        } else {
            self.usage.rewritten_bytes -= value_of(&undo.row).len();
        }
        self.later_writes.push(undo);
    }

    /// Each state that is not an amendment fills the history of its shard with the whole value. So
    /// a call with several states may write only half of `new_bytes_max`, and its pipeline then
    /// joins fewer commands.
    pub(crate) fn end_unit(&mut self, new_bytes_max: usize) -> Result<(), Stop> {
        self.unit += 1;
        if self.states.len() == self.call_start.states {
            return Ok(());
        }
        for state in self.earlier_states..self.states.len() {
            self.try_amend(state);
        }
        self.earlier_states = self.states.len();
        check_bytes("writes", self.usage.rewritten_bytes, new_bytes_max / 2)
    }

    /// Describes the current row of an entry as an amendment of its previous state, if it is one.
    fn try_amend(&mut self, previous: usize) {
        let State { id, row, stamp } = &mut self.states[previous];
        let entry = &mut self.entries[*id];
        let (Some(old), Some(new)) = (row, &entry.row) else { return };
        let is_large = old.value.len() > self.amended_bytes_min;
        let is_edit = old.is_string()
            && new.is_string()
            && old.ttl == new.ttl
            && old.value.len() <= new.value.len()
            && !entry.stamp.keeps_value;
        if !is_large || !is_edit || entry.key.space().is_internal() {
            return;
        }
        let Some(patch) = Patch::between(&old.value, &new.value, old.value.len() / 4) else {
            return;
        };
        // A watch applies the whole chain for each state. That must not cost more than a copy.
        let earlier_bytes =
            stamp.amendment.map_or(0, |at| self.amendments[at as usize].chain_bytes);
        let chain_bytes = earlier_bytes + patch.memory_bytes();
        if chain_bytes > new.value.len() {
            return;
        }
        self.usage.rewritten_bytes += patch.memory_bytes();
        if stamp.amendment.is_some() {
            let dropped = std::mem::take(&mut old.value);
            self.usage.rewritten_bytes -= dropped.len();
        }
        entry.stamp.amendment = Some(self.amendments.len() as u32);
        self.amendments.push(Amendment { patch: patch.unshared(), chain_bytes });
    }

    pub(crate) fn note_returned(&mut self, id: EntryId) {
        self.entries[id].is_returned = true;
    }

    pub(crate) fn note_expired_fields(&mut self) {
        self.usage.has_expired_fields = true;
    }

    pub(crate) fn note_added_first(&mut self) {
        self.usage.adds_first = true;
    }

    pub(crate) fn note_added_data(&mut self) {
        self.usage.adds_data = true;
    }

    pub(crate) fn note_removed_data(&mut self, is_pop: bool) {
        self.usage.removes_data = true;
        self.usage.takes_data |= is_pop;
    }

    /// Strings in the replies of a unit may be those that it has removed. What other commands of a
    /// pipeline return does not count.
    pub(crate) fn note_replies_of_unit(&mut self, have_strings: bool) {
        self.usage.takes_data |= std::mem::take(&mut self.usage.removes_data) && have_strings;
    }

    pub(crate) fn emit(&mut self, id: EntryId, value: Bytes) {
        self.note_added_data();
        self.usage.internal_rows += 1;
        self.usage.operations += TRANSIENT_OPERATIONS;
        self.usage.rewritten_bytes += value.len();
        self.messages.push((id, value));
    }

    pub(crate) fn add_event(&mut self, id: EntryId, event: Event) {
        if self.entries[id].recorder.replace(self.unit) != Some(self.unit) {
            self.usage.internal_rows += 1;
            self.usage.operations += TRANSIENT_OPERATIONS;
            self.usage.rewritten_bytes += self.entries[id].key.as_bytes().len();
        }
        self.usage.rewritten_bytes += ENCODED_EVENT_BYTES + event.name.len();
        self.usage.events += 1;
        self.events.push((id, self.unit, event));
    }

    pub(crate) fn add_reply(&mut self, bytes: usize) {
        self.usage.reply_bytes += bytes;
    }

    pub(crate) fn has_written(&self) -> bool {
        !self.first_writes.is_empty() || self.messages.len() > self.call_start.messages
    }

    pub(crate) fn is_own_write(&self, key: &Key) -> bool {
        self.index.get(key).is_some_and(|id| self.entries[*id].writer == Some(self.call))
    }

    pub(crate) fn own_writes(&self) -> impl Iterator<Item = &Entry> {
        self.first_writes.iter().map(|undo| &self.entries[undo.id])
    }

    /// The keys of the pass within these bounds.
    pub(crate) fn entries_in(
        &self,
        bounds: (Bound<&Key>, Bound<&Key>),
    ) -> impl Iterator<Item = &Entry> {
        self.index.range::<Key, _>(bounds).map(|(_, id)| &self.entries[*id])
    }

    /// The entries of the current call.
    pub(crate) fn touched(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.touched.iter().map(|id| &self.entries[*id])
    }

    /// Fails if the call adds too many bytes to the Raft log.
    pub(super) fn check_new_bytes(&self, limit: usize) -> Result<(), Stop> {
        let key_bytes: usize = self.touched().map(|entry| 2 * entry.key.as_bytes().len()).sum();
        let mut bytes = key_bytes + self.usage.rewritten_bytes;
        let overhead = (self.usage.keys + self.usage.internal_rows) * ENCODED_ROW_BYTES;
        let limit = limit.min(limit.max(MESSAGE_BYTES_MAX).saturating_sub(overhead));
        if bytes > limit {
            for undo in &self.first_writes {
                if let Some(new) = &self.entries[undo.id].row
                    && let edit =
                        Edit::store(new.tag, value_of(&undo.row), &new.value, Lifetime::Keep)
                    && let Edit::Store { middle, .. } = edit
                {
                    bytes -= new.value.len() - middle.len();
                }
            }
        }
        check_bytes("writes", bytes, limit)
    }

    /// The memory that the call adds to its group until the commit ends.
    pub(super) fn added_bytes(&self) -> usize {
        let mut bytes = self.usage.rewritten_bytes + self.usage.reply_bytes;
        for entry in &self.entries[self.call_start.entries..] {
            bytes += ROW_BYTES + entry.key.as_bytes().len();
        }
        bytes += (self.messages.len() - self.call_start.messages) * 2 * ROW_BYTES;
        for undo in &self.first_writes {
            let entry = &self.entries[undo.id];
            if entry.keeps(undo) {
                bytes += ROW_BYTES + entry.key.as_bytes().len();
            } else if undo.writer.is_some() {
                bytes -= value_of(&undo.row).len().min(value_of(&entry.row).len());
            }
        }
        bytes
    }

    pub(crate) fn keep_command(&mut self) {
        self.later_writes.clear();
        self.command_start = Mark {
            entries: self.entries.len(),
            messages: self.messages.len(),
            events: self.events.len(),
            first_writes: self.first_writes.len(),
            states: self.states.len(),
            amendments: self.amendments.len(),
            internal_rows: self.usage.internal_rows,
            operations: self.usage.operations,
            rewritten_bytes: self.usage.rewritten_bytes,
        };
    }

    /// Its reads stay, because its error depends on them.
    pub(crate) fn undo_command(&mut self) {
        self.undo_writes_since(self.command_start);
    }

    /// Undoes the writes of the call, and keeps its reads.
    pub(super) fn undo_writes(&mut self) {
        self.undo_writes_since(self.call_start);
    }

    fn undo_writes_since(&mut self, mark: Mark) {
        let later = self.later_writes.drain(..).rev();
        for Undo { id, row, writer, stamp } in
            later.chain(self.first_writes.drain(mark.first_writes..))
        {
            self.entries[id].row = row;
            self.entries[id].writer = writer;
            self.entries[id].stamp = stamp;
        }
        self.states.truncate(mark.states);
        self.earlier_states = self.earlier_states.min(mark.states);
        self.amendments.truncate(mark.amendments);
        self.messages.truncate(mark.messages);
        self.events.truncate(mark.events);
        self.usage.internal_rows = mark.internal_rows;
        self.usage.operations = mark.operations;
        self.usage.rewritten_bytes = mark.rewritten_bytes;
    }

    /// Ends the call as if it had never run.
    pub(super) fn undo_call(&mut self) {
        self.undo_writes();
        for id in self.touched.drain(..) {
            self.entries[id].is_touched = false;
        }
        for id in &self.loaded {
            self.entries[*id].base = Base::Unread;
            self.entries[*id].row = None;
        }
        for entry in self.entries.drain(self.call_start.entries..) {
            self.index.remove(&entry.key);
        }
        self.start_call();
    }

    pub(super) fn keep_call(&mut self, signer: Option<u64>) {
        // Its client does not know of an expiry, so that must invalidate its cache too.
        let signer = signer.filter(|_| !self.usage.has_expired_fields);
        let own_states = self.states.len();
        for undo in self.first_writes.drain(..) {
            let entry = &mut self.entries[undo.id];
            entry.signer = signer.filter(|_| undo.writer.is_none() || entry.signer == signer);
            if entry.keeps(&undo) {
                self.states.push(State { id: undo.id, row: undo.row, stamp: undo.stamp });
            }
        }
        // Otherwise, states of this call may be between those of earlier calls and the rows.
        if own_states == self.call_start.states {
            for state in own_states..self.states.len() {
                self.try_amend(state);
            }
        }
        for id in self.touched.drain(..) {
            self.entries[id].is_touched = false;
            self.entries[id].user = Some(self.call);
        }
        self.call += 1;
        self.start_call();
    }

    fn start_call(&mut self) {
        self.usage = Usage::default();
        self.unit += 1;
        self.loaded.clear();
        self.earlier_states = self.states.len();
        self.keep_command();
        self.call_start = self.command_start;
    }
}

fn value_of(row: &Option<Row>) -> &[u8] {
    row.as_ref().map_or(&[], |row| &row.value)
}
