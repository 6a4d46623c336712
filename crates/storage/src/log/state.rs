//! The state of the log in memory: the state of each replica and the positions of its entries.
//! Appending and recovery use the same methods, so recovery rebuilds the same state.

use super::record::{InstallPhase, InstallRecord, ReplicaImage};
use bytes::Bytes;
use flotilla_types::{HardState, IdMap, IdSet, LogIndex, ReplicaKey, Term};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) identity: Option<Bytes>,
    pub(super) replicas: IdMap<ReplicaKey, Replica>,
    pub(super) tombstones: IdSet<ReplicaKey>,
    /// See [`super::LogRecord::HiddenReplicas`].
    pub(super) may_hide_replicas: bool,
    /// See [`super::LogRecord::Unsure`].
    pub(super) is_unsure: bool,
    pub(super) live: LiveBytes,
}

/// For each segment, the number of needed extents and their size. Segments without needed entries
/// are not in the map.
#[derive(Debug, Default)]
pub(super) struct LiveBytes(BTreeMap<u64, (u64, u64)>);

/// Invariant: the extents are sorted by index and do not overlap. Together they are the entries
/// after `start` up to `last`. The log asserts that new entries leave no gap, and
/// `tests/log_faults.rs` compares all entries with a model.
#[derive(Debug, Default)]
pub(super) struct Replica {
    /// Sequence number of the next record.
    pub(super) sequence: u64,
    pub(super) hard_state: HardState,
    pub(super) start: (LogIndex, Term),
    pub(super) last: u64,
    pub(super) extents: VecDeque<Extent>,
    pub(super) install: Option<(InstallPhase, InstallRecord)>,
    /// See [`super::LogRecord::Created`]. Empty after a purge or a snapshot.
    pub(super) first_state: Bytes,
    /// Damage has removed records that no later record replaced.
    pub(super) lost: bool,
    /// Used while a batch is encoded: the state after the records so far.
    pub(super) plan: Option<Plan>,
    /// Used by recovery: the first elements of the damage list, up to this number, do not affect
    /// the replica.
    pub(super) cleared: usize,
    /// Used by recovery: the part of the damage list that may affect the replica.
    pub(super) suspects: Option<Range<usize>>,
}

/// The state of a replica after a batch that is being encoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) sequence: u64,
    pub(super) start: u64,
    pub(super) last: u64,
    pub(super) is_removed: bool,
}

/// Consecutive entries in one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) first: u64,
    pub(super) count: u32,
    /// Approximate size of the entries.
    pub(super) bytes: u32,
    pub(super) place: RecordLocation,
}

/// The position of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RecordLocation {
    pub(super) segment: u64,
    /// Offset of the batch in the segment.
    pub(super) batch: u32,
    /// The bytes that the batch takes in the file.
    pub(super) batch_bytes: u32,
    /// Offset of the record in the batch.
    pub(super) record: u32,
}

impl RecordLocation {
    /// The position of entries that damage has destroyed. No segment has the number 0.
    pub(super) const MISSING: RecordLocation =
        RecordLocation { segment: 0, batch: 0, batch_bytes: 0, record: 0 };
}

impl LiveBytes {
    fn add(&mut self, extent: &Extent) {
        if extent.place != RecordLocation::MISSING {
            let (extents, bytes) = self.0.entry(extent.place.segment).or_default();
            *extents += 1;
            *bytes += u64::from(extent.bytes);
        }
    }

    fn remove(&mut self, extent: &Extent) {
        if extent.place == RecordLocation::MISSING {
            return;
        }
        let (extents, bytes) =
            self.0.get_mut(&extent.place.segment).expect("`add` has counted the extent");
        *extents -= 1;
        *bytes -= u64::from(extent.bytes);
        if *extents == 0 {
            self.0.remove(&extent.place.segment);
        }
    }

    /// The oldest needed segment.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.0.keys().next().copied()
    }

    /// The number of needed extents in a segment, and their size.
    pub(super) fn of_segment(&self, segment: u64) -> (u64, u64) {
        self.0.get(&segment).copied().unwrap_or_default()
    }

    /// The memory of all extents.
    pub(super) fn memory_bytes(&self) -> u64 {
        let count: u64 = self.0.values().map(|(extents, _)| extents).sum();
        count * size_of::<Extent>() as u64
    }

    /// Needed bytes in all segments.
    pub(super) fn total(&self) -> u64 {
        self.0.values().map(|(_, bytes)| bytes).sum()
    }
}

impl Extent {
    /// The index after its last entry.
    pub(super) fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    /// The entries in `from..to`, which must be part of the extent.
    fn part(&self, from: u64, to: u64) -> Extent {
        assert!(self.first <= from && from < to && to <= self.end());
        let count = (to - from) as u32;
        let bytes = (u64::from(self.bytes) * u64::from(count) / u64::from(self.count)) as u32;
        Extent { first: from, count, bytes, place: self.place }
    }
}

impl Replica {
    /// A replica whose log starts after `start`.
    pub(super) fn new(start: (LogIndex, Term)) -> Replica {
        Replica { start, last: start.0.0, ..Replica::default() }
    }

    /// Adds entries. They replace all entries from their first index on.
    pub(super) fn append(&mut self, live: &mut LiveBytes, extent: Extent) {
        self.truncate(live, extent.first);
        live.add(&extent);
        self.last = extent.end() - 1;
        self.extents.push_back(extent);
    }

    /// Updates the position of entries that were moved. Does not add or remove entries.
    pub(super) fn relocate(&mut self, live: &mut LiveBytes, moved: Extent) {
        let from = moved.first.max(self.start.0.0 + 1);
        let to = moved.end().min(self.last + 1);
        if from >= to {
            return;
        }
        let mut at = self.extents.partition_point(|extent| extent.end() <= from);
        while let Some(old) = self.extents.get(at).copied().filter(|extent| extent.first < to) {
            live.remove(&old);
            self.extents.remove(at);
            if old.end() > to {
                let right = old.part(to, old.end());
                live.add(&right);
                self.extents.insert(at, right);
            }
            if old.first < from {
                let left = old.part(old.first, from);
                live.add(&left);
                self.extents.insert(at, left);
                at += 1;
            }
        }
        let moved = moved.part(from, to);
        live.add(&moved);
        self.extents.insert(at, moved);
    }

    /// Removes the entries up to `through`.
    pub(super) fn purge(&mut self, live: &mut LiveBytes, through: LogIndex, term: Term) {
        if through <= self.start.0 {
            return;
        }
        self.start = (through, term);
        self.first_state = Bytes::new();
        self.last = self.last.max(through.0);
        while let Some(front) =
            self.extents.front().copied().filter(|extent| extent.first <= through.0)
        {
            live.remove(&front);
            self.extents.pop_front();
            if front.end() > through.next().0 {
                let rest = front.part(through.next().0, front.end());
                live.add(&rest);
                self.extents.push_front(rest);
            }
        }
    }

    /// Removes all entries and continues after `start`.
    pub(super) fn restart(
        &mut self,
        live: &mut LiveBytes,
        start: (LogIndex, Term),
        first_state: Bytes,
    ) {
        self.clear(live);
        self.start = start;
        self.first_state = first_state;
        self.last = start.0.0;
    }

    /// Removes all extents.
    pub(super) fn clear(&mut self, live: &mut LiveBytes) {
        for extent in self.extents.drain(..) {
            live.remove(&extent);
        }
    }

    /// Removes all entries from the first missing one on.
    pub(super) fn truncate_at_gap(&mut self, live: &mut LiveBytes) {
        let gap = self
            .extents
            .iter()
            .find(|extent| extent.place == RecordLocation::MISSING)
            .map(|extent| extent.first);
        if let Some(gap) = gap {
            self.truncate(live, gap);
            self.last = gap - 1;
        }
    }

    /// Marks all entries up to `last` as missing.
    pub(super) fn mark_missing(&mut self, live: &mut LiveBytes, last: u64) {
        self.clear(live);
        self.last = self.start.0.0;
        self.extend_missing(last);
    }

    /// Sets the state from an opening. Entries with unknown positions are marked as missing.
    pub(super) fn reconcile(&mut self, live: &mut LiveBytes, image: &ReplicaImage) {
        self.hard_state = image.hard_state;
        self.install = image.install;
        self.lost = image.lost;
        self.purge(live, image.start.0, image.start.1);
        self.start = image.start;
        self.first_state = image.first_state.clone();
        self.truncate(live, image.last + 1);
        self.last = self.last.min(image.last);
        self.extend_missing(image.last);
    }

    /// Adds missing entries up to `last`.
    pub(super) fn extend_missing(&mut self, last: u64) {
        while self.last < last {
            let first = self.last + 1;
            let count = u32::try_from(last - self.last).unwrap_or(u32::MAX);
            self.extents.push_back(Extent {
                first,
                count,
                bytes: 0,
                place: RecordLocation::MISSING,
            });
            self.last += u64::from(count);
        }
    }

    pub(super) fn is_missing_entries(&self) -> bool {
        self.extents.iter().any(|extent| extent.place == RecordLocation::MISSING)
    }

    /// The state for an opening.
    pub(super) fn image(&self) -> ReplicaImage {
        ReplicaImage {
            hard_state: self.hard_state,
            start: self.start,
            last: self.last,
            install: self.install,
            lost: self.lost,
            first_state: self.first_state.clone(),
        }
    }

    fn truncate(&mut self, live: &mut LiveBytes, from: u64) {
        while let Some(back) = self.extents.back().copied().filter(|extent| extent.end() > from) {
            live.remove(&back);
            self.extents.pop_back();
            if back.first < from {
                let left = back.part(back.first, from);
                live.add(&left);
                self.extents.push_back(left);
            }
        }
    }
}

impl State {
    /// Permanently removes a replica.
    pub(super) fn remove(&mut self, key: ReplicaKey) {
        if let Some(mut replica) = self.replicas.remove(&key) {
            replica.clear(&mut self.live);
        }
        self.tombstones.insert(key);
    }
}
