//! Reads and writes keys and pages for a command.

use super::{Context, Stop};
use crate::limits::check_bytes;
use crate::pass::overlay::{Base, EntryId};
use crate::plan::refusal_reply;
use crate::{Flags, Found, Step};
use bytes::Bytes;
use flotilla_types::{
    KEY_BYTES_MAX, Key, KeyAccess, Lifetime, Pages, Stored, Tag, Ttl, ValueType, Version,
    WriteRefusal, planted_bug,
};
use xxhash_rust::xxh3::xxh3_64;

/// A call keeps the pages that it reads, so that its commit can send differences. Beyond this size
/// it does not, so it can walk a collection that is larger than memory.
const KEPT_PAGE_BYTES_MAX: usize = 1 << 20;
/// The work of finding a row.
pub(super) const ROW_UNITS: usize = 20;

/// A key as a call sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub tag: Tag,
    pub value: Bytes,
    /// A relative time stays relative until the commit, so that a lock never ends early.
    pub ttl: Option<Ttl>,
}

impl Row {
    pub(crate) fn plain(value: Bytes) -> Row {
        Row { tag: Tag::STRING, value, ttl: None }
    }

    pub(crate) fn is_string(&self) -> bool {
        self.tag.is_string()
    }

    pub(crate) fn pages(&self) -> Option<Pages> {
        Pages::of(self.tag, &self.value)
    }

    /// Gives another key the deadline of this row.
    pub fn lifetime(&self) -> Lifetime {
        self.ttl.map_or(Lifetime::Clear, Lifetime::Set)
    }
}

impl Context<'_> {
    pub fn get(&mut self, key: &Key) -> Result<Option<Row>, Stop> {
        self.require(KeyAccess::Read, key)?;
        let id = self.read(key)?;
        if self.command.has(Flags::READ_ONLY | Flags::OPTIONAL_STORE | Flags::FIELD_DEADLINES) {
            self.overlay.note_returned(id);
        }
        Ok(self.overlay.entry(id).row.clone())
    }

    /// Fails if the key has another type.
    pub fn get_typed(&mut self, key: &Key, value_type: ValueType) -> Result<Option<Row>, Stop> {
        match self.get(key)? {
            Some(row) if row.tag.value_type != value_type => Err(Stop::wrong_type()),
            row => Ok(row),
        }
    }

    pub fn string(&mut self, key: &Key) -> Result<Option<Bytes>, Stop> {
        Ok(self.get_typed(key, ValueType::String)?.map(|row| row.value))
    }

    /// Replaces the key, whatever its type. The pages of an earlier head need no care.
    pub fn store(
        &mut self,
        key: &Key,
        tag: Tag,
        value: Bytes,
        lifetime: Lifetime,
    ) -> Result<(), Stop> {
        self.require(KeyAccess::Write, key)?;
        let id = if lifetime == Lifetime::Keep { self.read(key)? } else { self.touch(key)? };
        let ttl = match lifetime {
            Lifetime::Keep => self.overlay.entry(id).row.as_ref().and_then(|row| row.ttl),
            Lifetime::Clear => None,
            Lifetime::Set(ttl) => Some(ttl),
        };
        self.write(id, Some(Row { tag, value, ttl }))
    }

    pub fn store_string(
        &mut self,
        key: &Key,
        value: Bytes,
        lifetime: Lifetime,
    ) -> Result<(), Stop> {
        if value.len() > self.limits().value_bytes_max {
            return Err(refusal_reply(WriteRefusal::TooLong).into());
        }
        self.store(key, Tag::STRING, value, lifetime)
    }

    /// Whether a key exists that the caller may write. As with `SETNX`, that right suffices.
    pub fn is_taken(&mut self, key: &Key) -> Result<bool, Stop> {
        self.require(KeyAccess::Write, key)?;
        let id = self.read(key)?;
        Ok(self.overlay.entry(id).row.is_some())
    }

    /// Returns whether the key existed.
    pub fn delete(&mut self, key: &Key) -> Result<bool, Stop> {
        let exists = self.is_taken(key)?;
        if exists {
            let id = self.touch(key)?;
            self.write(id, None)?;
        }
        Ok(exists)
    }

    /// After [`Stop::Missing`], the caller may ask for more pages, so that one round fetches all.
    pub fn page(&mut self, pages: &Pages, number: u64, checksum: u64) -> Result<Bytes, Stop> {
        let key = pages.key(number);
        let local_store = self.environment.local_store;
        let is_valid = |page: &[u8]| {
            planted_bug!(local_store, PageChecksumIgnored, return true);
            xxh3_64(page) == checksum
        };
        let page = match self.overlay.find_known(&key) {
            Some(id) => {
                self.overlay.touch(id);
                let row = self.overlay.entry(id).row.as_ref();
                row.map(|row| row.value.clone()).filter(|page| is_valid(page))
            }
            None => self.source.page(&key, &is_valid).inspect(|page| self.keep_page(&key, page)),
        };
        self.charge(ROW_UNITS + page.as_ref().map_or(0, Bytes::len) / 64)?;
        page.ok_or_else(|| {
            self.wanted.add_page(key, pages.id, checksum);
            Stop::Missing
        })
    }

    /// Like [`Context::step`]. If pages are missing and the source can wait for them, only this
    /// step runs again, not the whole call. `body` must undo its changes when it fails.
    pub(crate) fn step_with_pages<T>(
        &mut self,
        body: impl FnMut(&mut Self) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        self.repeat_for_pages(Step::Batch, body)
    }

    pub(super) fn repeat_for_pages<T>(
        &mut self,
        step: Step,
        mut body: impl FnMut(&mut Self) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        if !self.source.can_wait() {
            return self.step(body);
        }
        let wanted_earlier = std::mem::take(&mut self.wanted.pages);
        let commands = self.started_commands;
        let rng = self.rng.clone();
        let removal_work = self.removal_work;
        let mut round = 0;
        let result = loop {
            let result = self.step(&mut body);
            // The commands of a script are not undone with it.
            let can_repeat = self.started_commands == commands && self.source.can_wait();
            if !matches!(result, Err(Stop::Missing)) || self.wanted.pages.is_empty() || !can_repeat
            {
                break result;
            }
            self.source.wait_for(&std::mem::take(&mut self.wanted.pages), step, round);
            self.rng = rng.clone();
            self.removal_work = removal_work;
            round += 1;
        };
        let wanted_now = std::mem::replace(&mut self.wanted.pages, wanted_earlier);
        self.wanted.pages.extend(wanted_now);
        result
    }

    pub fn store_page(&mut self, pages: &Pages, number: u64, page: Bytes) -> Result<(), Stop> {
        let id = self.overlay.touch_page(&pages.key(number));
        self.write(id, Some(Row::plain(page)))
    }

    pub fn delete_page(&mut self, pages: &Pages, number: u64) -> Result<(), Stop> {
        let id = self.overlay.touch_page(&pages.key(number));
        self.write(id, None)
    }

    /// Like a page, the marker of detached pages is covered by the check of its head.
    pub(crate) fn store_marker(&mut self, key: &Key, value: Bytes) -> Result<(), Stop> {
        let id = self.overlay.touch_page(key);
        self.write(id, Some(Row::plain(value)))
    }

    /// Adds a put and a delete of an internal key to the commit. Only watches see the value.
    pub fn emit(&mut self, key: Key, value: Bytes) -> Result<(), Stop> {
        let id = self.touch(&key)?;
        self.has_own_writes |= !self.is_expiring;
        self.overlay.emit(id, value);
        self.check_commit()
    }

    fn keep_page(&mut self, key: &Key, page: &Bytes) {
        let bytes_max = KEPT_PAGE_BYTES_MAX.min(self.batch_bytes());
        if self.overlay.usage().read_bytes + page.len() <= bytes_max {
            let id = self.overlay.touch_page(key);
            self.overlay.load(id, Base::Present(Version(0), Row::plain(page.clone())));
        }
    }

    /// Adds the key to those of the call, without reading it.
    pub(super) fn touch(&mut self, key: &Key) -> Result<EntryId, Stop> {
        self.charge(ROW_UNITS)?;
        let (id, is_new) = self.overlay.touch_key(key);
        // Even a refused call sends a check for each key.
        check_bytes(
            "has keys of",
            self.overlay.usage().key_bytes,
            self.limits().new_bytes_max / 2,
        )?;
        if is_new && self.source.is_busy(key) {
            return Err(Stop::Busy);
        }
        Ok(id)
    }

    /// Does not check rights.
    pub(super) fn read(&mut self, key: &Key) -> Result<EntryId, Stop> {
        let id = self.touch(key)?;
        if !self.overlay.entry(id).is_known() {
            let base = match self.source.row(key) {
                Found::Present(Stored { head, value, .. }) => {
                    self.charge(value.len() / 64)?;
                    let row = Row { tag: head.tag, value, ttl: head.deadline.map(Ttl::Until) };
                    Base::Present(head.version, row)
                }
                Found::Absent => Base::Absent,
                Found::Unknown => Base::Guessed,
            };
            self.overlay.load(id, base);
            self.check_room(0)?;
        }
        Ok(id)
    }

    pub(super) fn write(&mut self, id: EntryId, row: Option<Row>) -> Result<(), Stop> {
        self.write_as(id, row, false)
    }

    /// With `keeps_value`, watches see only a new deadline.
    pub(super) fn write_as(
        &mut self,
        id: EntryId,
        row: Option<Row>,
        keeps_value: bool,
    ) -> Result<(), Stop> {
        if self.overlay.entry(id).key.is_stand_in() {
            return Err(Stop::error(format_args!("a key has 1 to {KEY_BYTES_MAX} bytes")));
        }
        self.charge(ROW_UNITS + row.as_ref().map_or(0, |row| row.value.len() / 64))?;
        if !self.is_expiring {
            self.note_own_write(id, row.as_ref());
        }
        self.note_write(id, row.as_ref());
        self.overlay.write(id, row, keeps_value);
        self.check_commit()
    }

    fn note_own_write(&mut self, id: EntryId, row: Option<&Row>) {
        if !self.has_command_written && !self.overlay.entry(id).key.space().is_internal() {
            self.has_command_written = true;
            let sets_only_deadlines =
                self.command.has(Flags::FIELD_DEADLINES) && self.command.name != "hsetex";
            if row.is_some() && !self.command.has(Flags::REMOVES_ITEMS) && !sets_only_deadlines {
                self.overlay.note_added_first();
            }
        }
        self.has_own_writes = true;
        if row.is_some()
            && !self.command.has(Flags::REMOVES_ITEMS)
            && !self.overlay.usage().adds_data
        {
            self.overlay.note_added_data();
        }
        if row.is_none() || self.command.has(Flags::REMOVES_ITEMS) {
            self.overlay.note_removed_data(self.command.has(Flags::TAKES_ITEMS));
        }
    }
}
