//! The Raft log of a node, shared by all its replicas (docs/formats.md, "The Raft log").
//!
//! **Writing.** [`RaftLog::append`] writes a batch of records with one write. [`RaftLog::sync`]
//! makes all appended batches durable with one fdatasync. Segments are allocated at full size
//! before they are used, so fdatasync has no metadata to write. A batch has one checksum: recovery
//! finds all of it or nothing.
//!
//! **Damage or torn write.** Each batch states up to where the log was synced when it was written:
//! a sync mark. [`RaftLog::seal`] states it for the last batch. An invalid batch below the highest
//! sync mark is damage: it is reported and never truncated. Above the mark, nothing was
//! acknowledged. There the log ends at the first invalid batch. Each opening of the log starts a
//! new run, whose number is synced first, so truncated batches never reappear.
//!
//! **Rolling.** Before a new segment starts, the current one is synced. The new file gets a header
//! and an opening: the state of every replica, all tombstones and the node's identity. It is synced
//! before it is renamed to a segment. So each segment has a valid opening, and older segments are
//! needed only for their entries. Unneeded segments are removed, the oldest first.
//!
//! **Size.** A replica that does not purge keeps old segments alive. If there are more than
//! `segment_count_max` segments and at most a quarter of their bytes is needed, each roll copies
//! entries from the oldest segments to the new one, up to half a segment. These `moved` records
//! state where entries are, not which entries exist. If L bytes are needed, the log stays below 1.5
//! times the larger of `segment_count_max` segments and 4 L, plus two segments. The few entries of
//! idle replicas are moved earlier, because a start reads all segments.
//!
//! **Memory.** Synced parts of segments are dropped from the page cache. A start reads segments
//! through a small window.
//!
//! **Full disk.** Reusing an old segment needs no space; only a new file does. If there is no
//! space, `append` fails with [`LogError::Full`] before it writes anything. The end of each segment
//! is reserved for batches without entries. So purges and tombstones still succeed, and free old
//! segments. On copy-on-write file systems, overwriting can fail too. Then the header of the
//! incomplete batch is erased, and the next batch overwrites the rest.
//!
//! **Failed writes and syncs** poison the log: the content on disk is unknown, so all later calls
//! fail.
//!
//! The log cannot detect that its newest segments were removed as whole files. The applied index of
//! the state store reveals that. It does not compress or encrypt.

mod error;
pub mod fuzzing;
mod presence;
mod read;
mod record;
mod recovery;
mod replay;
mod roll;
mod segment;
mod segment_reader;
mod state;
mod verify;

pub use error::LogError;
pub use presence::KnownSegments;
pub use record::{InstallPhase, InstallRecord, LogBatch, LogRecord, RecordLayout};
pub use recovery::{
    AppliedIndexes, ClosedLog, Damage, Recovered, RecoveredReplica, read_release_01,
};
pub use segment_reader::stated_bytes;
pub use verify::{LogReport, verify, verify_as};

use crate::disk::{Disk, DiskError, FileDisk};
use flotilla_types::ReplicaKey;
use roll::Spares;
use segment::BATCH_HEADER_BYTES;
use state::{Plan, RecordLocation, State};
use std::collections::BTreeMap;

pub const BATCH_BYTES_MAX: usize = 1 << 30;
/// A buffer that is larger after a batch is freed.
const BUFFER_BYTES_KEPT: usize = 4 << 20;
/// Synced bytes leave the page cache in steps of this size.
const EVICTION_BYTES: u32 = 2 << 20;
const PAGE_BYTES: usize = 4 << 10;
/// Reserved at the end of each segment for a seal and the start of a run.
const SEAL_ROOM_BYTES: u32 = 2 * BATCH_HEADER_BYTES;

#[derive(Clone, Debug)]
pub struct LogOptions {
    /// A larger batch gets a larger segment.
    pub segment_bytes: u64,
    /// Above this, needed entries are moved out of the oldest segments.
    pub segment_count_max: u64,
    /// Up to this many unneeded segments are kept for reuse.
    pub spare_count_max: usize,
    /// The number of the first segment of a new log, from 1. Each batch has the number of its
    /// segment. If clients cannot guess it, the values left in a reused file cannot pose as
    /// batches.
    pub first_segment: u64,
    /// A planted bug: recovery truncates at the first invalid batch, even below the sync mark.
    pub cuts_below_sync_mark: bool,
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 20,
            segment_count_max: 8,
            spare_count_max: 2,
            first_segment: 1,
            cuts_below_sync_mark: false,
        }
    }
}

/// The log of one node.
///
/// Invariants:
/// - `stated <= synced <= position`. `note_mark_written` asserts the second part.
/// - All segments except the newest are completely synced. `drop_unneeded` asserts that before a
///   roll.
/// - If all writes survive, recovery returns the same `state`. `tests/log_faults.rs` compares it
///   with a model.
pub struct RaftLog<D: Disk> {
    disk: D,
    _lock: D::Lock,
    options: LogOptions,
    state: State,
    /// By number. Batches are appended to the last one.
    segments: BTreeMap<u64, Segment<D::File>>,
    spares: Spares<D::File>,
    /// Increases each time the log is opened.
    run: u32,
    /// Offset of the next batch in the newest segment.
    position: u32,
    /// The newest segment is synced up to here.
    synced: u32,
    /// The highest written sync mark.
    stated: u32,
    /// End of the last batch with records.
    records_end: u32,
    is_poisoned: bool,
    /// Purges of the entries that [`ClosedLog::read_unapplied`] has left out.
    left_out: Vec<LogRecord>,
    buffer: Vec<u8>,
    /// Offset of each record in `buffer`; `None` if the record is skipped.
    record_offsets: Vec<Option<u32>>,
    append_count: u64,
    bytes_appended: u64,
    bytes_moved: u64,
}

struct Segment<F> {
    file: F,
    size: u32,
}

/// Numbers for status and metrics. Counters start when the log is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogStats {
    /// Size of all segments.
    pub bytes_total: u64,
    /// Approximate size of the entries that are still needed.
    pub bytes_live: u64,
    /// Without spare files.
    pub segment_count: u64,
    /// Number of the newest segment.
    pub segment: u64,
    /// Batches.
    pub append_count: u64,
    pub bytes_appended: u64,
    /// Bytes of entries that were moved out of old segments.
    pub bytes_moved: u64,
    /// The write buffer, and the positions of entries.
    pub memory_bytes: u64,
}

impl RaftLog<FileDisk> {
    /// Zero if the file system does not report its space.
    pub fn free_bytes(&self) -> u64 {
        self.disk.space().map_or(0, |(free, _)| free)
    }
}

impl<D: Disk> RaftLog<D> {
    /// Opens the log, or creates it: both steps of [`ClosedLog`].
    pub fn open(disk: D, options: LogOptions) -> Result<(RaftLog<D>, Recovered), LogError> {
        let (closed, recovered) = ClosedLog::read(disk, options)?;
        Ok((closed.open()?, recovered))
    }

    /// Writes a batch. It is durable after the next [`RaftLog::sync`].
    ///
    /// After [`LogError::Full`], nothing was written and the log can still be used. All other
    /// errors poison it. Panics if a record violates the rules of [`LogRecord`].
    pub fn append(&mut self, batch: &LogBatch) -> Result<(), LogError> {
        self.check_poison()?;
        let length = BATCH_HEADER_BYTES as usize
            + batch.records.iter().map(LogRecord::encoded_len).sum::<usize>();
        assert!(length <= BATCH_BYTES_MAX, "a batch of {length} bytes exceeds {BATCH_BYTES_MAX}");
        let length = segment::padded(length);
        let has_entries =
            batch.records.iter().any(|record| matches!(record, LogRecord::Entries { .. }));
        if !self.has_room(length + self.reserve()) {
            match self.roll(length) {
                Err(LogError::Full(_)) if !has_entries && self.has_room(length) => {}
                result => result?,
            }
        }
        // One allocation: a growing buffer would be copied and end up half empty.
        self.buffer.clear();
        self.buffer.reserve(length as usize + PAGE_BYTES);
        self.encode(batch);
        let number = self.number();
        if self.buffer.len() > BATCH_HEADER_BYTES as usize {
            segment::finish_batch(
                &mut self.buffer,
                0,
                number,
                self.position,
                self.run,
                self.synced,
            );
            if let Err(error) = self.write_buffer() {
                self.discard_plans(batch);
                return Err(error);
            }
            self.apply(batch);
            self.note_mark_written();
            self.append_count += 1;
            self.bytes_appended += self.buffer.len() as u64;
            self.position += self.buffer.len() as u32;
            self.records_end = self.position;
        }
        if self.buffer.capacity() > BUFFER_BYTES_KEPT {
            self.buffer = Vec::new();
        }
        Ok(())
    }

    /// Makes all appended batches durable. An error poisons the log: unsynced batches may survive
    /// or not.
    pub fn sync(&mut self) -> Result<(), LogError> {
        self.check_poison()?;
        if self.synced < self.records_end {
            self.sync_newest()?;
            self.drop_unneeded()?;
            self.prepare_spare();
        }
        Ok(())
    }

    /// Writes a sync mark for the last batch, if that batch is synced and has none yet. Call this
    /// when there is nothing to write. The seal itself needs no sync. If it is lost, recovery only
    /// does not know that the last batch was synced.
    pub fn seal(&mut self) -> Result<(), LogError> {
        self.check_poison()?;
        let is_stated = self.stated >= self.records_end;
        let is_synced = self.synced >= self.records_end;
        if is_stated || !is_synced || !self.has_room(0) {
            return Ok(());
        }
        segment::begin_batch(&mut self.buffer);
        let number = self.number();
        segment::finish_batch(&mut self.buffer, 0, number, self.position, self.run, self.synced);
        match self.write_buffer() {
            // The seal is optional.
            Err(LogError::Full(_)) => return Ok(()),
            result => result?,
        }
        self.note_mark_written();
        self.position += self.buffer.len() as u32;
        Ok(())
    }

    /// Purges the entries that [`ClosedLog::read_unapplied`] has left out. The node does not know
    /// them, so an idle replica would keep their segments. Call this when the store is known to be
    /// intact and durable.
    pub fn purge_left_out(&mut self) -> Result<(), LogError> {
        let records = std::mem::take(&mut self.left_out);
        if records.is_empty() {
            return Ok(());
        }
        self.append(&LogBatch { records })?;
        self.sync()?;
        self.seal()
    }

    pub fn stats(&self) -> LogStats {
        LogStats {
            bytes_total: self.bytes_total(),
            bytes_live: self.state.live.total(),
            segment_count: self.segments.len() as u64,
            segment: self.number(),
            append_count: self.append_count,
            bytes_appended: self.bytes_appended,
            bytes_moved: self.bytes_moved,
            memory_bytes: self.buffer.capacity() as u64 + self.state.live.memory_bytes(),
        }
    }

    fn bytes_total(&self) -> u64 {
        self.segments.values().map(|segment| u64::from(segment.size)).sum()
    }

    fn check_poison(&self) -> Result<(), LogError> {
        if self.is_poisoned { Err(LogError::Poisoned) } else { Ok(()) }
    }

    /// Converts an error of the disk. All errors except a full disk poison the log.
    fn guard<T>(&mut self, result: Result<T, DiskError>) -> Result<T, LogError> {
        result.map_err(|error| {
            self.is_poisoned |= !matches!(error, DiskError::Full { .. });
            LogError::of(error)
        })
    }

    fn number(&self) -> u64 {
        *self.segments.last_key_value().expect("an open log has a segment").0
    }

    fn newest(&self) -> &Segment<D::File> {
        self.segments.last_key_value().expect("an open log has a segment").1
    }

    /// Whether `length` more bytes fit into the newest segment.
    fn has_room(&self, length: u32) -> bool {
        u64::from(self.position) + u64::from(length) + u64::from(SEAL_ROOM_BYTES)
            <= u64::from(self.newest().size)
    }

    /// Bytes at the end of each segment for batches without entries, in case the disk is full.
    fn reserve(&self) -> u32 {
        (self.options.segment_bytes / 32).min(1 << 20) as u32
    }

    /// Writes the buffer at `position`.
    fn write_buffer(&mut self) -> Result<(), LogError> {
        let offset = u64::from(self.position);
        let start = self.position as usize;
        let length = self.buffer.len();
        // A page that is not cached must be read before a part of it is written. So the first write
        // to a page fills it.
        if start + length > start.next_multiple_of(PAGE_BYTES) {
            let end = (start + length).next_multiple_of(PAGE_BYTES);
            let end = end.min(self.newest().size as usize);
            self.buffer.resize(end - start, 0);
        }
        let written = self.disk.write_at(&self.newest().file, offset, &self.buffer);
        self.buffer.truncate(length);
        if let Err(error @ DiskError::Full { .. }) = written {
            // Part of the batch may be written, so its header is erased. If that fails too, the
            // content decides. An incomplete batch is invalid, and the next one overwrites it. But
            // the batch may be complete, if only zeros were missing and the file had zeros there.
            let erased =
                self.disk.write_at(&self.newest().file, offset, &[0; BATCH_HEADER_BYTES as usize]);
            if erased.is_err() {
                let read = self.is_written(offset);
                if self.guard(read)? {
                    return Ok(());
                }
            }
            return Err(LogError::of(error));
        }
        self.guard(written)
    }

    /// Whether the file has the content of the buffer at `offset`.
    fn is_written(&self, offset: u64) -> Result<bool, DiskError> {
        let mut bytes = vec![0; self.buffer.len()];
        self.disk.read_at(&self.newest().file, offset, &mut bytes)?;
        Ok(bytes == self.buffer)
    }

    /// The batch at `position` has `synced` as its sync mark. Recovery trusts all bytes below it.
    fn note_mark_written(&mut self) {
        assert!(self.synced <= self.position, "a sync mark covers only earlier batches");
        self.stated = self.synced;
    }

    fn sync_newest(&mut self) -> Result<(), LogError> {
        let synced = self.disk.sync_data(&self.newest().file);
        if synced.is_err() {
            self.is_poisoned = true;
        }
        self.guard(synced)?;
        let evictable = self.position - self.position % EVICTION_BYTES;
        if self.synced < evictable {
            self.disk.evict(&self.newest().file, evictable.into());
        }
        self.synced = self.position;
        Ok(())
    }

    /// Encodes the batch into the buffer.
    fn encode(&mut self, batch: &LogBatch) {
        segment::begin_batch(&mut self.buffer);
        self.record_offsets.clear();
        for record in &batch.records {
            let sequence = match record.replica() {
                None => Some(0),
                Some(key) => self.plan(key, record),
            };
            self.record_offsets.push(sequence.map(|sequence| {
                let offset = self.buffer.len() as u32;
                record.encode(sequence, &mut self.buffer);
                offset
            }));
        }
    }

    /// Checks a record and returns its sequence number. `None` if the replica was removed, so that
    /// the record is skipped.
    fn plan(&mut self, key: ReplicaKey, record: &LogRecord) -> Option<u64> {
        if self.state.tombstones.contains(&key) {
            return None;
        }
        let is_new = matches!(record, LogRecord::Created { .. } | LogRecord::Tombstone { .. })
            && !self.state.replicas.contains_key(&key);
        let replica = match is_new {
            true => self.state.replicas.entry(key).or_default(),
            false => {
                self.state.replicas.get_mut(&key).unwrap_or_else(|| panic!("{key} does not exist"))
            }
        };
        let now = Plan {
            sequence: replica.sequence,
            start: replica.start.0.0,
            last: replica.last,
            is_removed: false,
        };
        let plan = replica.plan.get_or_insert(now);
        if plan.is_removed {
            return None;
        }
        let is_tombstone = matches!(record, LogRecord::Tombstone { .. });
        assert!(
            !replica.lost || is_tombstone,
            "{key} has lost records: only a tombstone may follow"
        );
        match record {
            LogRecord::Entries { entries, .. } => {
                let first = entries.first().expect("the record has entries").index.0;
                assert!(
                    plan.start < first && first <= plan.last + 1,
                    "{key} has entries {} to {}: {first} cannot follow",
                    plan.start,
                    plan.last
                );
                plan.last = first + entries.len() as u64 - 1;
            }
            LogRecord::Purge { through, .. } => {
                plan.start = plan.start.max(through.0);
                plan.last = plan.last.max(through.0);
            }
            LogRecord::Installed { snapshot, .. } => {
                plan.start = snapshot.index.0;
                plan.last = plan.start;
            }
            LogRecord::Created { start, .. } => {
                assert!(plan.sequence == 0, "{key} already exists");
                plan.start = start.0.0;
                plan.last = plan.start;
            }
            LogRecord::Tombstone { .. } => plan.is_removed = true,
            LogRecord::Identity(_)
            | LogRecord::HiddenReplicas(_)
            | LogRecord::HardState { .. }
            | LogRecord::Installing { .. } => {}
        }
        plan.sequence += 1;
        Some(plan.sequence - 1)
    }

    /// Discards the plans of a batch that was not written.
    fn discard_plans(&mut self, batch: &LogBatch) {
        for key in batch.records.iter().filter_map(LogRecord::replica) {
            if let Some(replica) = self.state.replicas.get_mut(&key) {
                replica.plan = None;
                if replica.sequence == 0 && !replica.lost {
                    self.state.replicas.remove(&key);
                }
            }
        }
    }

    /// Applies a written batch to the state.
    fn apply(&mut self, batch: &LogBatch) {
        let place = RecordLocation {
            segment: self.number(),
            batch: self.position,
            batch_bytes: self.buffer.len() as u32,
            record: 0,
        };
        let State { identity, replicas, tombstones, may_hide_replicas, live } = &mut self.state;
        for (record, offset) in batch.records.iter().zip(&self.record_offsets) {
            let Some(offset) = *offset else { continue };
            match record {
                LogRecord::Identity(bytes) => *identity = Some(bytes.clone()),
                LogRecord::HiddenReplicas(possible) => *may_hide_replicas = *possible,
                LogRecord::Tombstone { replica } => {
                    if let Some(mut removed) = replicas.remove(replica) {
                        removed.clear(live);
                    }
                    tombstones.insert(*replica);
                }
                _ => {
                    let key = record.replica().expect("all other records belong to a replica");
                    let replica = replicas.get_mut(&key).expect("`plan` has checked the replica");
                    replica.plan = None;
                    replica.apply(
                        live,
                        record,
                        record.encoded_len() as u32,
                        RecordLocation { record: offset, ..place },
                    );
                }
            }
        }
    }
}
