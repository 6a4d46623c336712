//! The Raft log of a node, shared by all its replicas (docs/internals/formats.md, "The Raft log").
//!
//! **Writing.** [`RaftLog::append`] writes a batch of records with one write. [`RaftLog::sync`]
//! makes all appended batches durable with one fdatasync. Segments are allocated at full size
//! before they are used, so fdatasync has no metadata to write. A batch has one checksum: recovery
//! finds all of it or nothing. With [`RaftLog::begin_sync`], several syncs run at the same time.
//!
//! **Damage or torn write.** Each batch states up to where the log was synced when it was written:
//! a sync mark. An invalid batch below the highest sync mark is damage: it is reported and never
//! truncated. Above the mark, the log ends at the first invalid batch. Each opening of the log
//! starts a new run, whose number is synced first, so truncated batches never reappear.
//!
//! **The last batches** may be synced although no mark says so. With sector checksums (format 2),
//! recovery tells a torn batch from a damaged one: see [`Tail`]. After a sync, the log continues on
//! a new page, so no append touches acknowledged bytes. Format 1 only has [`RaftLog::seal`].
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
//! idle replicas are moved earlier, because a start reads all segments. With sector checksums,
//! moving starts one segment earlier, in small steps between appends.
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
//! **Missing files.** A segment shows that it has a successor, so the log is unsure if its newest
//! files were removed.
//!
//! The log does not compress or encrypt.

mod continuation;
mod error;
mod format;
pub mod fuzzing;
mod injection;
mod located;
mod moving;
mod overlap;
mod presence;
mod read;
mod record;
mod recovery;
mod replay;
mod roll;
mod sector;
mod segment;
mod segment_reader;
mod spares;
mod state;
mod verify;

pub use error::LogError;
pub use injection::{batch_ranges, damage_tail, remove_newest_segment, stated_bytes};
pub use located::LocatedEntries;
pub use overlap::{BegunSync, EndedSync, SYNCS_MAX};
pub use presence::KnownSegments;
pub use record::{InstallPhase, InstallRecord, LogBatch, LogRecord, RecordLayout};
pub use recovery::{
    AppliedIndexes, ClosedLog, Damage, Recovered, RecoveredReplica, Tail, read_release_01,
};
pub use verify::{LogReport, verify, verify_as};

use crate::disk::{Disk, DiskError, FileDisk};
use flotilla_types::{PlantedFault, ReplicaKey};
use format::{Format, PAGE_BYTES};
use overlap::Overlap;
use segment::BATCH_HEADER_BYTES;
use spares::Spares;
use state::{Plan, RecordLocation, State};
use std::collections::BTreeMap;

pub const BATCH_BYTES_MAX: usize = 1 << 30;
/// A buffer that is larger after a batch is freed.
const BUFFER_BYTES_KEPT: usize = 4 << 20;
/// Synced bytes leave the page cache in steps of this size.
const EVICTION_BYTES: u32 = 2 << 20;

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
    pub planted_fault: Option<PlantedFault>,
}

impl LogOptions {
    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.planted_fault == Some(fault)
    }
}

impl Default for LogOptions {
    fn default() -> LogOptions {
        LogOptions {
            segment_bytes: 64 << 20,
            segment_count_max: 8,
            spare_count_max: 2,
            first_segment: 1,
            planted_fault: None,
        }
    }
}

/// A position in the log of one node. Unless its disk is damaged or rolled back, a start finds an
/// end that is at least every earlier [`RaftLog::synced_end`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    pub segment: u64,
    pub offset: u32,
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
    /// The format of new segments and of the spare files.
    format: Format,
    end_at_start: LogEnd,
    /// Increases each time the log is opened.
    run: u32,
    /// End of the last batch in the newest segment.
    position: u32,
    /// The newest segment is synced up to here.
    synced: u32,
    /// The highest written sync mark.
    stated: u32,
    /// End of the last batch with records.
    records_end: u32,
    overlap: Overlap<D::File>,
    is_poisoned: bool,
    /// Purges of the entries that [`ClosedLog::read_unapplied`] has left out.
    left_out: Vec<LogRecord>,
    buffer: Vec<u8>,
    /// Offset of each record in `buffer`; `None` if the record is skipped.
    record_offsets: Vec<Option<u32>>,
    append_count: u64,
    bytes_appended: u64,
    bytes_moved: u64,
    /// Value of `bytes_appended` at the last step of `move_ahead`.
    bytes_at_last_move: u64,
    /// Whether the disk may be too small for `segment_count_max` segments.
    is_short_of_space: bool,
    /// Earlier segments are marked as continued. `None`: such marks are not enabled.
    first_unmarked: Option<u64>,
}

struct Segment<F> {
    file: F,
    size: u32,
    format: Format,
    /// Such a file is not reused: after a power failure, the log could end in that sector.
    has_bad_sector: bool,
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
    /// With the padding of sectors and pages.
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
    /// errors poison it. Panics if a record violates the rules of [`LogRecord`], or if syncs run
    /// and the batch is not one that [`RaftLog::continues_segment`].
    pub fn append(&mut self, batch: &LogBatch) -> Result<(), LogError> {
        self.check_poison()?;
        let length = self.batch_len(batch);
        let has_entries =
            batch.records.iter().any(|record| matches!(record, LogRecord::Entries { .. }));
        if self.stored_len(length) > self.room_for_entries() {
            match self.roll(length) {
                Err(LogError::Full(_)) if !has_entries && self.has_room(length) => {}
                result => result?,
            }
        } else {
            self.move_ahead(length)?;
        }
        self.mark_continued_segments()?;
        // One allocation: a growing buffer would be copied and end up half empty.
        self.buffer.clear();
        self.buffer.reserve((self.stored_len(length) + PAGE_BYTES) as usize);
        self.encode(batch);
        if self.buffer.len() > self.empty_batch_len() {
            let previous_end = self.position;
            let place = self.write_batch().inspect_err(|_| self.discard_plans(batch))?;
            self.apply(batch, place);
            self.append_count += 1;
            self.bytes_appended += u64::from(self.position - previous_end);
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
        assert!(!self.is_syncing(), "it must not overtake a sync that may fail");
        if self.synced < self.records_end {
            self.sync_newest()?;
            self.cover_purges()?;
            self.drop_unneeded()?;
            self.prepare_spare();
        }
        Ok(())
    }

    /// Writes a sync mark for the last batch, if that batch is synced and has none yet. Call this
    /// when there is nothing to write. The seal itself needs no sync. If it is lost, recovery only
    /// does not know that the last batch was synced. Sector checksums make seals unnecessary.
    pub fn seal(&mut self) -> Result<(), LogError> {
        self.check_poison()?;
        let is_stated = self.stated >= self.records_end;
        let is_synced = self.synced >= self.records_end;
        if self.has_sector_checksums() || is_stated || !is_synced || !self.has_room(0) {
            return Ok(());
        }
        self.write_mark()
    }

    /// Writes a batch that has only a sync mark, unless the disk is full.
    fn write_mark(&mut self) -> Result<(), LogError> {
        segment::begin_batch(&mut self.buffer);
        match self.write_batch() {
            Ok(_) | Err(LogError::Full(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Continues in segment format 2. If the disk is too full for a new segment, the current one is
    /// finished in its format.
    pub fn enable_sector_checksums(&mut self) -> Result<(), LogError> {
        self.check_poison()?;
        if self.format == Format::Sectors {
            return Ok(());
        }
        self.format = Format::Sectors;
        self.discard_spares();
        match self.roll(0) {
            Err(LogError::Full(_)) => Ok(()),
            result => result,
        }
    }

    /// Whether the newest segment has format 2.
    pub fn has_sector_checksums(&self) -> bool {
        self.newest().format == Format::Sectors
    }

    /// All batches before this position are durable.
    pub fn synced_end(&self) -> LogEnd {
        LogEnd { segment: self.number(), offset: self.synced }
    }

    /// All appended batches are durable when [`RaftLog::synced_end`] has reached this position.
    pub fn appended_end(&self) -> LogEnd {
        LogEnd { segment: self.number(), offset: self.records_end }
    }

    /// See [`ClosedLog::end`].
    pub fn end_at_start(&self) -> LogEnd {
        self.end_at_start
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

    /// Where the next batch starts in the newest segment.
    fn next_offset(&self) -> u32 {
        if self.synced == self.position {
            self.newest().format.start_after_sync(self.position)
        } else {
            self.position
        }
    }

    /// The bytes that a batch of `length` bytes takes in the newest segment.
    fn stored_len(&self, length: u32) -> u32 {
        self.newest().format.stored_len(0, length)
    }

    /// Whether a batch of `length` bytes fits into the newest segment, if it may use the reserve.
    fn has_room(&self, length: u32) -> bool {
        let needed = self.stored_len(length) + self.newest().format.closing_bytes();
        needed <= self.newest().size.saturating_sub(self.next_offset())
    }

    /// The free bytes of the newest segment before its reserve.
    fn room_for_entries(&self) -> u32 {
        let Segment { size, format, .. } = self.newest();
        let reserved = format.reserve_bytes(self.options.segment_bytes) + format.closing_bytes();
        size.saturating_sub(self.next_offset() + reserved)
    }

    /// Completes the batch in the buffer, and writes it at the end of the log.
    fn write_batch(&mut self) -> Result<RecordLocation, LogError> {
        let segment = self.number();
        let offset = self.next_offset();
        segment::finish_batch(&mut self.buffer, 0, segment, offset, self.run, self.synced);
        self.newest().format.encode(&mut self.buffer, offset);
        self.write_buffer(offset)?;
        self.note_mark_written();
        let batch_bytes = self.buffer.len() as u32;
        self.position = offset + batch_bytes;
        Ok(RecordLocation { segment, batch: offset, batch_bytes, record: 0 })
    }

    fn write_buffer(&mut self, start: u32) -> Result<(), LogError> {
        let offset = u64::from(start);
        let format = self.newest().format;
        let length = self.buffer.len();
        let end = start + length as u32;
        // A page that is not cached must be read before a part of it is written. So the first write
        // to a page fills it.
        if end > start.next_multiple_of(PAGE_BYTES) {
            let page_end = end.next_multiple_of(PAGE_BYTES).min(self.newest().size);
            format.pad(&mut self.buffer, start, (page_end - start) as usize);
        }
        let written = self.disk.write_at(&self.newest().file, offset, &self.buffer);
        self.buffer.truncate(length);
        if let Err(error @ DiskError::Full { .. }) = written {
            // Part of the batch may be written, so its header is erased. If that fails too, the
            // content decides. An incomplete batch is invalid, and the next one overwrites it. But
            // the batch may be complete, if only zeros were missing and the file had zeros there.
            let mut blank = vec![0; BATCH_HEADER_BYTES as usize];
            format.encode(&mut blank, start);
            let erased = self.disk.write_at(&self.newest().file, offset, &blank);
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

    /// The batch after `position` has `synced` as its sync mark. Recovery trusts the bytes below.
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
        self.note_synced(self.position);
        Ok(())
    }

    fn note_synced(&mut self, end: u32) {
        let evictable = end - end % EVICTION_BYTES;
        if self.synced < evictable {
            self.disk.evict(&self.newest().file, evictable.into());
        }
        self.synced = end;
    }

    /// Starts a batch in the buffer. An unsure log repeats that fact in each batch, because no
    /// sequence number would reveal that damage has destroyed a single record of it.
    fn begin_batch(&mut self) {
        segment::begin_batch(&mut self.buffer);
        if self.state.is_unsure {
            LogRecord::Unsure(true).encode(0, &mut self.buffer);
        }
    }

    /// The length of the buffer after `begin_batch`.
    fn empty_batch_len(&self) -> usize {
        let flag = if self.state.is_unsure { LogRecord::Unsure(true).encoded_len() } else { 0 };
        BATCH_HEADER_BYTES as usize + flag
    }

    /// With its padding.
    fn batch_len(&self, batch: &LogBatch) -> u32 {
        let length = self.empty_batch_len()
            + batch.records.iter().map(LogRecord::encoded_len).sum::<usize>();
        assert!(length <= BATCH_BYTES_MAX, "a batch of {length} bytes exceeds {BATCH_BYTES_MAX}");
        segment::padded(length)
    }

    /// Encodes the batch into the buffer.
    fn encode(&mut self, batch: &LogBatch) {
        self.begin_batch();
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
            | LogRecord::Unsure(_)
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
    fn apply(&mut self, batch: &LogBatch, place: RecordLocation) {
        let State { identity, replicas, tombstones, may_hide_replicas, is_unsure, live } =
            &mut self.state;
        for (record, offset) in batch.records.iter().zip(&self.record_offsets) {
            let Some(offset) = *offset else { continue };
            match record {
                LogRecord::Identity(bytes) => *identity = Some(bytes.clone()),
                LogRecord::HiddenReplicas(possible) => *may_hide_replicas = *possible,
                LogRecord::Unsure(unsure) => *is_unsure = *unsure,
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
