//! The entries of a group in memory, which the library uses as its storage.
//!
//! The cache knows all entries since the last purge, synced or not. The oldest ones may be evicted:
//! only the log on disk has their data. A follower that needs a purged entry gets a snapshot.
//!
//! Invariant: the entries are consecutive and follow `start`. The term of `start` stays known after
//! its entry is purged. [`EntryCache::append`] asserts the order.
//!
//! The log and the connections share the bytes of the entries, without copying.

use flotilla_types::ReplicaId;
use raft::eraftpb::{Entry, Snapshot};
use raft::{Error, GetEntriesContext, RaftState, Storage, StorageError};
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};

/// Memory of an entry besides its data: its place in the cache, and the counter of its references.
pub const ENTRY_OVERHEAD: usize = 160;
const _: () = assert!(size_of::<(usize, Entry)>() < ENTRY_OVERHEAD);

/// What remains of an evicted or purged entry.
#[derive(Clone, Copy, Debug)]
struct Mark {
    term: u64,
    /// Of its end. Offsets count from the first entry that the cache ever had.
    offset: usize,
}

pub(crate) struct EntryCache {
    /// The last purged entry.
    start_index: u64,
    /// For that entry, and then for each evicted one.
    marks: VecDeque<Mark>,
    /// The later entries, each with the offset of its end.
    entries: VecDeque<(usize, Entry)>,
    /// Evicted entries, while the library sends them.
    pub(crate) fetched: Vec<Entry>,
    /// The evicted entries from which the library would like to send.
    pub(crate) wanted: RefCell<Vec<u64>>,
    initial: RaftState,
    /// In a cell, because the library requests snapshots with a shared reference.
    snapshots: RefCell<Snapshots>,
}

#[derive(Default)]
struct Snapshots {
    /// Followers that need a snapshot.
    waiting: BTreeSet<u64>,
    /// A snapshot for one follower.
    offer: Option<(u64, Snapshot)>,
}

impl EntryCache {
    pub(crate) fn new(start: (u64, u64), entries: Vec<Entry>, initial: RaftState) -> EntryCache {
        let (start_index, term) = start;
        let snapshots = RefCell::default();
        let mut cache = EntryCache {
            start_index,
            marks: [Mark { term, offset: 0 }].into(),
            fetched: Vec::new(),
            wanted: RefCell::default(),
            entries: VecDeque::new(),
            initial,
            snapshots,
        };
        cache.append(entries);
        cache
    }

    /// The last entry that is not in memory.
    pub(crate) fn last_evicted(&self) -> u64 {
        self.start_index + self.marks.len() as u64 - 1
    }

    fn last(&self) -> u64 {
        self.last_evicted() + self.entries.len() as u64
    }

    /// Memory that the entries use, without the evicted ones.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes_after(self.last_evicted())
    }

    /// The size of the entries after `index`, including evicted ones.
    pub(crate) fn bytes_after(&self, index: u64) -> usize {
        self.mark(index.max(self.start_index)).map_or(0, |mark| self.last_offset() - mark.offset)
    }

    fn mark(&self, index: u64) -> Option<Mark> {
        let position = index.checked_sub(self.start_index)? as usize;
        let Some(position) = position.checked_sub(self.marks.len()) else {
            return Some(self.marks[position]);
        };
        self.entries.get(position).map(|(offset, entry)| Mark { term: entry.term, offset: *offset })
    }

    fn last_offset(&self) -> usize {
        match self.entries.back() {
            Some((offset, _)) => *offset,
            None => self.marks[self.marks.len() - 1].offset,
        }
    }

    /// Adds entries. They replace all entries from their first index on.
    pub(crate) fn append(&mut self, entries: Vec<Entry>) {
        let Some(first) = entries.first() else { return };
        assert!(
            self.last_evicted() < first.index && first.index <= self.last() + 1,
            "new entries must leave no gap"
        );
        self.entries.truncate((first.index - self.last_evicted() - 1) as usize);
        if self.entries.len() + entries.len() > self.entries.capacity() {
            // For small entries, doubling would waste nearly as much memory as they use.
            self.entries.reserve_exact(entries.len() + self.entries.len() / 4);
        }
        let mut offset = self.last_offset();
        self.entries.extend(entries.into_iter().map(|entry| {
            offset += entry_bytes(&entry);
            (offset, entry)
        }));
        let last_index = self.entries.back().map(|(_, entry)| entry.index);
        assert_eq!(last_index, Some(self.last()), "entries are consecutive");
    }

    /// Drops all entries. The next one follows a snapshot.
    pub(crate) fn restore(&mut self, index: u64, term: u64) {
        self.start_index = index;
        self.marks = [Mark { term, offset: 0 }].into();
        self.entries = VecDeque::new();
    }

    /// Drops the data of the entries up to `through`.
    pub(crate) fn evict(&mut self, through: u64) {
        assert!(through <= self.last(), "cannot drop {through}: the last entry is {}", self.last());
        let count = through.saturating_sub(self.last_evicted()) as usize;
        let evicted = self.entries.drain(..count);
        self.marks.reserve_exact(count);
        self.marks.extend(evicted.map(|(offset, entry)| Mark { term: entry.term, offset }));
        // Otherwise, each group would keep the memory of its busiest time.
        self.entries.shrink_to_fit();
    }

    /// Drops the entries up to `through`.
    pub(crate) fn purge(&mut self, through: u64) {
        self.evict(through);
        self.marks.drain(..through.saturating_sub(self.start_index) as usize);
        self.marks.shrink_to_fit();
        self.start_index = self.start_index.max(through);
    }

    /// The last entry that can be purged if about `keep_bytes` must remain.
    pub(crate) fn purge_point(&self, keep_bytes: usize) -> u64 {
        let keep_from = self.last_offset().saturating_sub(keep_bytes);
        let marks = self.marks.partition_point(|mark| mark.offset <= keep_from);
        let entries = self.entries.partition_point(|(offset, _)| *offset <= keep_from);
        self.start_index + (marks.saturating_sub(1) + entries) as u64
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.snapshots.borrow().waiting.is_empty() || !self.wanted.borrow().is_empty()
    }

    fn evicted_entries(&self, low: u64) -> raft::Result<Vec<Entry>> {
        if self.fetched.first().is_some_and(|first| first.index == low) {
            return Ok(self.fetched.clone());
        }
        let mut wanted = self.wanted.borrow_mut();
        if !wanted.contains(&low) {
            wanted.push(low);
        }
        Err(Error::Store(StorageError::LogTemporarilyUnavailable))
    }

    pub(crate) fn take_waiting(&mut self) -> Vec<ReplicaId> {
        std::mem::take(&mut self.snapshots.get_mut().waiting).into_iter().map(ReplicaId).collect()
    }

    pub(crate) fn offer(&mut self, to: ReplicaId, snapshot: Snapshot) {
        self.snapshots.get_mut().offer = Some((to.0, snapshot));
    }

    /// Removes the offer. Returns whether the library has accepted it.
    pub(crate) fn withdraw_offer(&mut self) -> bool {
        self.snapshots.get_mut().offer.take().is_none()
    }
}

/// Memory that an entry uses.
pub(crate) fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + entry.context.len() + ENTRY_OVERHEAD
}

impl Storage for EntryCache {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(self.initial.clone())
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        bytes_max: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.start_index {
            return Err(Error::Store(StorageError::Compacted));
        }
        assert!(
            high <= self.last() + 1,
            "the library requested entries up to {high}, but the last one is {}",
            self.last()
        );
        let first = self.last_evicted() + 1;
        if low < first {
            assert!(context.can_async(), "only followers need the applied entry {low}");
            return self.evicted_entries(low);
        }
        let bytes_max = bytes_max.into().unwrap_or(u64::MAX);
        let range = (low - first) as usize..(high - first) as usize;
        let mut bytes = 0u64;
        let mut entries = Vec::with_capacity(range.len().min(64));
        for (_, entry) in self.entries.range(range) {
            bytes += (entry.data.len() + entry.context.len()) as u64 + ENTRY_HEADER_BYTES;
            if bytes > bytes_max && !entries.is_empty() {
                break;
            }
            entries.push(entry.clone());
        }
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.mark(index) {
            Some(mark) => Ok(mark.term),
            None if index < self.start_index => Err(Error::Store(StorageError::Compacted)),
            None => Err(Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.start_index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        let mut snapshots = self.snapshots.borrow_mut();
        match snapshots.offer.take() {
            Some((replica, snapshot))
                if replica == to
                    && snapshot.get_metadata().index >= request_index.max(self.start_index) =>
            {
                snapshots.waiting.remove(&to);
                Ok(snapshot)
            }
            other => {
                snapshots.offer = other;
                snapshots.waiting.insert(to);
                Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable))
            }
        }
    }
}

/// Bytes of an encoded entry without its data.
const ENTRY_HEADER_BYTES: u64 = 13;
