//! Turns the rows of a pass into operations, unit by unit. So the history of a shard is the same
//! as if each unit had its own commit, except that a page is written only once.

use super::overlay::{Amendment, Base, Entry, EntryId, State, UnitNumber};
use super::{Commit, Environment};
use crate::{Event, EventRecord, Row};
use flotilla_types::{Change, Edit, Feature, Lifetime, Pages, Patch, Piece, planted_bug};
use std::collections::BTreeMap;

/// Strings up to this size are written whole.
const WHOLE_BYTES_MAX: usize = 128;
/// A change within this part of a page's size is written as one range.
const RANGE_DIVISOR: usize = 8;
/// A longer change may be several ones that have moved the bytes between them.
const SEARCHED_BYTES_MIN: usize = 4 << 10;

/// The last unit that has left a head of each collection with pages, by group and id. Two groups
/// can have the same id if one has read a stale head.
type Heads = BTreeMap<(usize, u128), UnitNumber>;
/// In [`Heads`], the collection still exists after the pass.
const SURVIVES: UnitNumber = UnitNumber::MAX;

/// The events that no record has yet, with the position of the first one.
type OpenEvents = BTreeMap<EntryId, (usize, Vec<Event>)>;

pub(super) struct Writer<'a> {
    pub(super) environment: Environment<'a>,
    pub(super) commits: &'a mut [Commit],
    /// See [`super::Commits::positions`].
    pub(super) positions: &'a [usize],
    pub(super) amendments: &'a [Amendment],
}

/// The last state of an entry that has had an operation, and the position of that operation.
type LastWrite<'a> = Option<(&'a State, usize)>;

impl Writer<'_> {
    pub(super) fn commit_of(&mut self, entry: &Entry) -> &mut Commit {
        &mut self.commits[self.group_of(entry)]
    }

    fn group_of(&self, entry: &Entry) -> usize {
        self.positions[entry.user.expect("undone calls leave no entry")]
    }

    pub(super) fn write(
        &mut self,
        mut entries: Vec<Entry>,
        mut states: Vec<State>,
        events: Vec<(EntryId, UnitNumber, Event)>,
    ) {
        if entries.iter().all(|entry| entry.writer.is_none()) {
            return;
        }
        let heads = self.find_heads(&entries, &states);
        states.reserve(entries.len());
        for (id, entry) in entries.iter_mut().enumerate() {
            // The sweeper deletes the stored pages of a collection that is gone.
            if let Some((pages, _)) = Pages::of_key(&entry.key)
                && heads.get(&(self.group_of(entry), pages.id)) != Some(&SURVIVES)
            {
                entry.writer = None;
            } else if entry.writer.is_some() {
                states.push(State { id, row: entry.row.clone(), stamp: entry.stamp });
            }
        }
        states.sort_unstable_by_key(|state| (state.stamp.unit, state.id));

        let mut last_writes: Vec<LastWrite> = vec![None; entries.len()];
        let mut events = events.into_iter().enumerate().peekable();
        let mut open = OpenEvents::new();
        for unit in states.chunk_by(|a, b| a.stamp.unit == b.stamp.unit) {
            let State { id: first, stamp, .. } = unit[0];
            while let Some((at, (id, _, event))) = events.next_if(|(_, one)| one.1 <= stamp.unit) {
                open.entry(id).or_insert((at, Vec::new())).1.push(event);
            }
            let records = take_records(&mut open, unit, &entries);
            for record in &records {
                let put = Change::Put { value: record.encode(), ttl: None };
                self.commit_of(&entries[first]).push(&record.row_key(), put);
            }
            for state in unit {
                self.write_state(&entries[state.id], state, &mut last_writes[state.id], &heads);
            }
            for record in &records {
                self.commit_of(&entries[first]).push(&record.row_key(), Change::Delete);
            }
        }
        for (entry, last) in entries.into_iter().zip(last_writes) {
            self.commit_of(&entry).add_result(entry, last.map(|(_, operation)| operation));
        }
    }

    fn find_heads(&self, entries: &[Entry], states: &[State]) -> Heads {
        let earlier = states.iter().map(|state| (&entries[state.id], &state.row, state.stamp.unit));
        let last = entries.iter().map(|entry| (entry, &entry.row, SURVIVES));
        let mut heads = Heads::new();
        for (entry, row, unit) in earlier.chain(last) {
            if let Some(pages) = row.as_ref().and_then(Row::pages) {
                let latest = heads.entry((self.group_of(entry), pages.id)).or_default();
                *latest = unit.max(*latest);
            }
        }
        heads
    }

    fn write_state<'a>(
        &mut self,
        entry: &Entry,
        state: &'a State,
        last: &mut LastWrite<'a>,
        heads: &Heads,
    ) {
        let Environment { local_store, limits, format_level, .. } = self.environment;
        let range_bytes_max = limits.page_bytes / RANGE_DIVISOR;
        let is_only = last.is_none() && state.stamp.unit == entry.stamp.unit;
        let is_unread = last.is_none() && matches!(entry.base, Base::Unread);
        let mut old = last.map_or(entry.base.row(), |(state, _)| state.row.as_ref());
        let group = self.group_of(entry);
        let commit = &mut self.commits[group];
        let mut push = |change| {
            *last = Some((state, commit.transaction.then.len()));
            commit.push(&entry.key, change);
        };
        if let Some(at) = state.stamp.amendment {
            return push(edit(Edit::Amend(self.amendments[at as usize].patch.clone())));
        }
        // Pages that another key takes over must get no garbage marker.
        if let Some(pages) = old.and_then(Row::pages)
            && state.row.as_ref().and_then(Row::pages) != Some(pages)
            && heads.get(&(group, pages.id)).is_some_and(|unit| *unit >= state.stamp.unit)
        {
            planted_bug!(local_store, MarkerAfterRename, push(Change::Delete));
            push(edit(Edit::Detach));
            old = None;
        }
        match &state.row {
            // This edit deletes a key whose deadline has passed, so no other one may build on it.
            Some(new) if state.stamp.keeps_value && is_only => {
                push(edit(Edit::SetDeadline { ttl: new.ttl, rules: Vec::new() }))
            }
            Some(new) if state.stamp.keeps_value => {
                let patch = Patch::keeping(&new.value);
                push(edit(Edit::Patch { tag: new.tag, patch, lifetime: new.lifetime() }))
            }
            Some(new) => push(change(old, new, range_bytes_max, format_level)),
            None if old.is_some() || is_unread => push(Change::Delete),
            None => {}
        }
    }
}

/// One record for each key of the unit that has events, in the order of their first events.
fn take_records(open: &mut OpenEvents, unit: &[State], entries: &[Entry]) -> Vec<EventRecord> {
    if open.is_empty() {
        return Vec::new();
    }
    let mut taken = Vec::from_iter(unit.iter().filter_map(|state| open.remove_entry(&state.id)));
    taken.sort_by_key(|(_, (first, _))| *first);
    let record = |(id, (_, mut events)): (EntryId, (usize, Vec<Event>))| {
        events.retain(|event| *event != Event::SIGNED);
        EventRecord { key: entries[id].key.clone(), events, signer: entries[id].signer }
    };
    taken.into_iter().map(record).collect()
}

/// A change that spans more than `range_bytes_max` may become a patch.
fn change(old: Option<&Row>, new: &Row, range_bytes_max: usize, format_level: u32) -> Change {
    let lifetime = match new.ttl {
        Some(_) if old.is_some_and(|old| old.ttl == new.ttl) => Lifetime::Keep,
        _ => new.lifetime(),
    };
    let old_value = old.map_or(&[][..], |old| &old.value);
    let store = Edit::store(new.tag, old_value, &new.value, lifetime);
    // The limit of a database finds the size of a moved collection in its whole head.
    if let Edit::Store { middle, .. } = &store
        && middle.len() > range_bytes_max
        && old.and_then(Row::pages) == new.pages()
        && let Some(patch) = Patch::between(old_value, &new.value, middle.len() / 2)
    {
        return edit(Edit::Patch { tag: new.tag, patch, lifetime });
    }
    if let Edit::Store { middle, .. } = &store
        && middle.len().min(old_value.len()) > SEARCHED_BYTES_MIN
        && !new.tag.has_pages
        && Feature::PartsOfValues.is_allowed_at(format_level)
        && let pieces = Piece::between(old_value, &new.value)
        && pieces.iter().map(Piece::sent_bytes).sum::<usize>() <= middle.len() / 2
    {
        return edit(Edit::Pieces { tag: new.tag, pieces, lifetime });
    }
    let is_whole = new.is_string() && (old.is_none() || new.value.len() <= WHOLE_BYTES_MAX);
    if is_whole && new.ttl.is_none() {
        Change::Put { value: new.value.clone(), ttl: None }
    } else {
        edit(store)
    }
}

fn edit(edit: Edit) -> Change {
    Change::Edit(Box::new(edit))
}
