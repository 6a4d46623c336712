//! Opens a log in two steps. The first reads the segments and finds the end of the log. Only the
//! second writes: it starts a new run there.

use super::continuation;
use super::format::Format;
use super::overlap::Overlap;
use super::read::Window;
use super::record::{InstallPhase, InstallRecord, RecordLayout};
use super::replay::{Replay, SegmentEnd};
use super::segment::{self, BATCH_HEADER_BYTES};
use super::segment_reader::SegmentReader;
use super::spares::Spares;
use super::state::{Extent, RecordLocation, Replica, State};
use super::{LogEnd, LogError, LogOptions, LogRecord, RaftLog, Segment};
use crate::disk::{Disk, LOCK_NAME};
use bytes::Bytes;
use flotilla_types::{Entry, HardState, IdMap, IdSet, LogIndex, ReplicaKey, Term};
use std::collections::BTreeMap;

/// The content of a log when it was opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Recovered {
    pub identity: Option<Bytes>,
    /// All replicas that were created and not removed, including lost ones.
    pub replicas: IdMap<ReplicaKey, RecoveredReplica>,
    /// Removed replicas.
    pub tombstones: IdSet<ReplicaKey>,
    /// See [`super::LogRecord::HiddenReplicas`].
    pub may_hide_replicas: bool,
    /// If there is any, an operator should check the disk.
    pub damage: Vec<Damage>,
    /// See [`super::LogRecord::Unsure`].
    pub is_unsure: bool,
    pub tail: Tail,
    /// The newest segment is not in its original file, so the log is unsure and may hide replicas.
    pub is_copy: bool,
}

/// What follows the last valid batch. Without sector checksums, it always counts as clean.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Tail {
    #[default]
    Clean,
    /// A part of a batch, in valid sectors. It was never synced.
    Torn,
    /// Acknowledged batches may be lost, so the log is unsure and may hide replicas.
    BadSector { file: String, offset: u64 },
    /// The log continued in this file. The consequences are those of a bad sector.
    MissingSegment { file: String },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredReplica {
    pub hard_state: HardState,
    /// The position before the first entry.
    pub start: (LogIndex, Term),
    /// The state from [`super::LogRecord::Created`]. Empty after a purge or a snapshot.
    pub first_state: Bytes,
    /// The entries after `start`. If the replica is lost, only those before the first gap.
    pub entries: Vec<Entry>,
    /// The last installation of a snapshot.
    pub install: Option<(InstallPhase, InstallRecord)>,
    /// Damage may have removed records of it. It must not vote, lead or answer. The node re-seeds
    /// it under a new id, and the log accepts only its tombstone.
    pub is_lost: bool,
}

/// For each replica, the last entry that the store has durably applied.
pub type AppliedIndexes = IdMap<ReplicaKey, LogIndex>;

/// A damaged range of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Damage {
    pub file: String,
    pub offset: u64,
    pub reason: String,
    /// Replicas that may have lost records.
    pub replicas: Vec<ReplicaKey>,
}

/// A log that was read, and not changed.
pub struct ClosedLog<D: Disk> {
    disk: D,
    /// `None` if the lock file does not exist yet.
    lock: Option<D::Lock>,
    options: LogOptions,
    names: Vec<String>,
    /// The format of new segments.
    format: Format,
    segments: BTreeMap<u64, Segment<D::File>>,
    replay: Replay,
    /// The end of the newest segment; `None` for a new log.
    newest: Option<SegmentEnd>,
    left_out: Vec<LogRecord>,
}

impl<D: Disk> ClosedLog<D> {
    /// Reads a log. Fails if damage affects the node's identity or its list of replicas. Other
    /// damage is reported in [`Recovered::damage`].
    pub fn read(disk: D, options: LogOptions) -> Result<(ClosedLog<D>, Recovered), LogError> {
        ClosedLog::read_unapplied(disk, options, |_| AppliedIndexes::new())
    }

    /// Like [`ClosedLog::read`], but leaves out applied entries as if they were purged. `applied`
    /// is called with the size of all entries, while the log is locked.
    pub fn read_unapplied(
        disk: D,
        options: LogOptions,
        applied: impl FnOnce(u64) -> AppliedIndexes,
    ) -> Result<(ClosedLog<D>, Recovered), LogError> {
        ClosedLog::read_as(disk, options, RecordLayout::Current, applied)
    }

    fn read_as(
        disk: D,
        options: LogOptions,
        layout: RecordLayout,
        applied: impl FnOnce(u64) -> AppliedIndexes,
    ) -> Result<(ClosedLog<D>, Recovered), LogError> {
        let has_lock = disk.list().map_err(LogError::of)?.iter().any(|name| name == LOCK_NAME);
        let lock = has_lock.then(|| disk.lock()).transpose().map_err(LogError::of)?;
        let names = disk.list().map_err(LogError::of)?;
        let numbers = segment_numbers(&disk, &names, layout)?;
        let mut replay = Replay::default();
        replay.layout = layout;
        replay.planted_fault = options.planted_fault;
        let mut segments = BTreeMap::new();
        let mut newest = None;
        if let Some(oldest) = numbers.first() {
            newest = Some(replay_all(&disk, &mut segments, &mut replay, &numbers, &mut |_, _| ())?);
            replay.finish(&disk, *oldest)?;
        }
        replay.state.is_unsure |= replay.is_copy;
        replay.state.may_hide_replicas |= replay.is_copy;
        let applied = applied(replay.state.live.total());
        let recovered = read_recovered(&disk, &segments, &mut replay, &applied)?;
        let mut left_out = Vec::new();
        for (key, replica) in &recovered.replicas {
            if replica.start != replay.state.replicas[key].start {
                let (through, term) = replica.start;
                left_out.push(LogRecord::Purge { replica: *key, through, term });
            }
        }
        let format = segments.values().map(|segment| segment.format).max().unwrap_or(Format::Plain);
        Ok((
            ClosedLog { disk, lock, options, names, format, segments, replay, newest, left_out },
            recovered,
        ))
    }

    /// The end of the log as it was found. The lowest value for a new log.
    pub fn end(&self) -> LogEnd {
        let newest = self.segments.keys().next_back().zip(self.newest.as_ref());
        newest.map_or_else(LogEnd::default, |(&segment, end)| LogEnd {
            segment,
            offset: end.position,
        })
    }

    /// Like [`RaftLog::enable_sector_checksums`], as a part of [`ClosedLog::open`].
    pub fn enable_sector_checksums(&mut self) {
        self.format = Format::Sectors;
    }

    /// Makes all that was read durable, records the damage, and starts a new run.
    pub fn open(self) -> Result<RaftLog<D>, LogError> {
        let end_at_start = self.end();
        let ClosedLog { disk, lock, options, names, format, segments, replay, newest, left_out } =
            self;
        assert!(
            (4096..1 << 31).contains(&options.segment_bytes),
            "segment_bytes must be from 4 KiB to 2 GiB, not {}",
            options.segment_bytes
        );
        let lock = lock.map_or_else(|| disk.lock(), Ok).map_err(LogError::of)?;
        // A killed process may have left names that are not durable yet.
        disk.sync_dir().map_err(LogError::of)?;
        let mut log = RaftLog {
            disk,
            _lock: lock,
            options,
            state: State::default(),
            segments,
            spares: Spares::default(),
            format,
            end_at_start,
            run: 1,
            position: 0,
            synced: 0,
            stated: 0,
            records_end: 0,
            overlap: Overlap::default(),
            is_poisoned: false,
            left_out,
            buffer: Vec::new(),
            record_offsets: Vec::new(),
            append_count: 0,
            bytes_appended: 0,
            bytes_moved: 0,
            bytes_at_last_move: 0,
            is_short_of_space: false,
            first_unmarked: None,
        };
        log.adopt_spares(&names)?;
        let Some(end) = newest else {
            log.begin_segment(log.options.first_segment, 0, 0)?;
            return Ok(log);
        };
        rewrite_unsynced(&mut log, &end)?;
        let newly_lost = replay
            .state
            .replicas
            .iter()
            .any(|(key, replica)| replica.lost && !replay.known_lost.contains(key));
        log.state = replay.state;
        log.run = replay.run.checked_add(1).expect("`check_batch` rejects the highest run");
        log.position = end.position.next_multiple_of(log.newest().format.alignment());
        log.synced = end.synced;
        log.stated = end.synced;
        log.records_end = end.position;
        let has_lost_tail =
            matches!(replay.tail, Tail::BadSector { .. } | Tail::MissingSegment { .. });
        if has_lost_tail {
            // The evidence stays, so each start finds it until the next opening is durable.
            log.sync_newest()?;
        } else {
            start_run(&mut log)?;
        }
        let shows_loss = newly_lost || end.is_damaged || has_lost_tail;
        let can_continue = log.has_room(0) && !end.has_bad_sector && log.newest().format == format;
        if shows_loss || replay.is_copy || !can_continue {
            // A new opening records the lost replicas before the segments that show the loss can be
            // removed.
            match log.begin_segment(log.number() + 1, log.position, 0) {
                Err(LogError::Full(_)) if !shows_loss => {}
                result => result?,
            }
        }
        if matches!(replay.tail, Tail::MissingSegment { .. }) {
            // The lost name gets no records, because an operator may still put that file back.
            log.begin_segment(log.number() + 1, log.position, 0)?;
        }
        log.drop_unneeded()?;
        for segment in log.segments.values() {
            log.disk.evict(&segment.file, segment.size.into());
        }
        Ok(log)
    }
}

/// Reads a log of release 0.1, and returns its lock. Such a log cannot be continued.
pub fn read_release_01<D: Disk>(disk: D) -> Result<(Option<D::Lock>, Recovered), LogError> {
    let (log, recovered) =
        ClosedLog::read_as(disk, LogOptions::default(), RecordLayout::Release01, |_| {
            AppliedIndexes::new()
        })?;
    Ok((log.lock, recovered))
}

/// The segments of the log, in order.
pub(super) fn segment_numbers<D: Disk>(
    disk: &D,
    names: &[String],
    layout: RecordLayout,
) -> Result<Vec<u64>, LogError> {
    let mut numbers: Vec<u64> =
        names.iter().filter_map(|name| segment::segment_number(name)).collect();
    // Release 0.2.0 takes a log of 0.1 for damaged, adds a segment that says so, and exits.
    while layout == RecordLayout::Release01
        && let [_, .., newest] = numbers[..]
    {
        let mut segment = SegmentReader::open(disk, newest)?;
        segment.check_header()?;
        if !segment.opens_with_hidden_replicas()? {
            break;
        }
        numbers.pop();
    }
    Ok(numbers)
}

/// Reads all segments and calls `visit` with each one and its end. Returns the end of the log.
pub(super) fn replay_all<D: Disk>(
    disk: &D,
    segments: &mut BTreeMap<u64, Segment<D::File>>,
    replay: &mut Replay,
    numbers: &[u64],
    visit: &mut dyn FnMut(&SegmentReader<'_, D>, &SegmentEnd),
) -> Result<SegmentEnd, LogError> {
    let mut newest = None;
    for (at, number) in numbers.iter().enumerate() {
        let mut reader = SegmentReader::open(disk, *number)?;
        if at > 0 && numbers[at - 1] + 1 != *number {
            let missing = disk.path(&segment::segment_name(numbers[at - 1] + 1));
            replay.add_damage(&missing, 0, "the segment is missing", true);
        }
        if let Some(reason) = reader.check_header()? {
            replay.add_damage(&reader.path, 0, reason, reason == segment::WRONG_SIZE);
        }
        // An opening states the end of the segment with the previous number.
        let next_opening = match numbers.get(at + 1) {
            Some(next) if *next == number + 1 => SegmentReader::open(disk, *next)?.opening()?,
            _ => None,
        };
        replay.is_copy = reader.is_copy()?;
        let end = replay.read_segment(&mut reader, next_opening.map(|head| head.previous_end))?;
        visit(&reader, &end);
        let SegmentReader { file, size, format, .. } = reader;
        segments
            .insert(*number, Segment { file, size, format, has_bad_sector: end.has_bad_sector });
        newest = Some(end);
    }
    if let Some((&number, last)) = segments.last_key_value()
        && continuation::is_continued(disk, number, last).map_err(LogError::of)?
    {
        let file = disk.path(&segment::segment_name(number.saturating_add(1)));
        replay.tail = Tail::MissingSegment { file };
        replay.state.is_unsure = true;
        replay.state.may_hide_replicas = true;
    }
    Ok(newest.expect("the caller has checked that there are segments"))
}

/// Writes the end of the log again, from the last sync mark on. If an earlier sync failed, the
/// kernel may treat this data as clean although it is not on disk. Another sync would then not
/// write it.
fn rewrite_unsynced<D: Disk>(log: &mut RaftLog<D>, end: &SegmentEnd) -> Result<(), LogError> {
    for batch in &end.unsynced {
        let written = log.disk.write_at(&log.newest().file, batch.offset.into(), &batch.stored);
        log.guard(written)?;
    }
    Ok(())
}

/// Starts a new run at the end of the log and syncs it. From then on, older batches after this
/// position are leftovers.
fn start_run<D: Disk>(log: &mut RaftLog<D>) -> Result<(), LogError> {
    if log.has_sector_checksums() {
        // The last page may have acknowledged batches, and only a sync ends a page.
        log.sync_newest()?;
    }
    if log.stored_len(BATCH_HEADER_BYTES) <= log.newest().size.saturating_sub(log.next_offset()) {
        segment::begin_batch(&mut log.buffer);
        log.write_batch()?;
    }
    log.sync_newest()
}

/// Reads the needed entries, segment by segment. Of lost replicas, only the entries before the
/// first gap are kept.
pub(super) fn read_recovered<D: Disk>(
    disk: &D,
    segments: &BTreeMap<u64, Segment<D::File>>,
    replay: &mut Replay,
    applied: &AppliedIndexes,
) -> Result<Recovered, LogError> {
    let State { identity, replicas, tombstones, may_hide_replicas, is_unsure, live } =
        &mut replay.state;
    let mut recovered: Vec<RecoveredReplica> = Vec::with_capacity(replicas.len());
    let mut needed: Vec<(RecordLocation, usize, Extent)> = Vec::new();
    let mut window = Window::wide();
    for (at, (key, replica)) in replicas.iter().enumerate() {
        let skipped = applied.get(key).map_or(0, |index| count_applied_extents(replica, *index));
        let mut start = replica.start;
        let mut first_state = replica.first_state.clone();
        if let Some(extent) = replica.extents.range(..skipped).next_back() {
            let mut last = Vec::new();
            window.entries(disk, segments, extent, extent.end() - 1, &mut last, |_| true)?;
            start = (last[0].index, last[0].term);
            first_state = Bytes::new();
        }
        let present = replica
            .extents
            .range(skipped..)
            .take_while(|extent| extent.place != RecordLocation::MISSING);
        needed.extend(present.clone().map(|extent| (extent.place, at, *extent)));
        recovered.push(RecoveredReplica {
            hard_state: replica.hard_state,
            start,
            first_state,
            entries: Vec::with_capacity(present.map(|extent| extent.count as usize).sum()),
            install: replica.install,
            is_lost: replica.lost,
        });
    }
    needed.sort_unstable_by_key(|(place, at, extent)| (*place, *at, extent.first));
    for (_, at, extent) in &needed {
        window.entries(
            disk,
            segments,
            extent,
            extent.first,
            &mut recovered[*at].entries,
            |_| true,
        )?;
    }
    for (replica, recovered) in replicas.values_mut().zip(&mut recovered) {
        // Moved entries are stored after newer ones.
        recovered.entries.sort_by_key(|entry| entry.index);
        if replica.lost {
            replica.truncate_at_gap(live);
        }
    }
    let replicas = replicas.keys().copied().zip(recovered).collect();
    Ok(Recovered {
        identity: identity.clone(),
        replicas,
        tombstones: tombstones.clone(),
        may_hide_replicas: *may_hide_replicas,
        damage: replay.damage.clone(),
        is_unsure: *is_unsure,
        tail: replay.tail.clone(),
        is_copy: replay.is_copy,
    })
}

/// The number of extents, from the first one on, that have only applied entries.
fn count_applied_extents(replica: &Replica, applied: LogIndex) -> usize {
    // During an installation, the store's index may be that of the snapshot.
    if replica.lost || matches!(replica.install, Some((InstallPhase::Installing, _))) {
        return 0;
    }
    let through = applied.min(replica.hard_state.commit);
    replica.extents.partition_point(|extent| extent.end() <= through.next().0)
}
