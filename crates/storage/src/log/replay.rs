//! Reads the segments in order and rebuilds the state of the log.
//!
//! In an older segment, all batches up to the end that the next opening states must be valid. In
//! the newest segment, all batches below the highest sync mark must be valid. An invalid batch
//! there is damage: it is reported, and reading continues after it. Above the mark, the log ends
//! at the first invalid batch. If that batch has a bad sector, it may have been acknowledged.
//!
//! Sequence numbers show which replicas lost records (see [`super::record`]). If the next record
//! after the damage has the next number, the replica lost nothing. If there is a gap, it is lost,
//! unless a later opening repeats its state, and the missing entries were purged, moved or replaced
//! since. Without a record after the damage, it is lost too.

use super::record::{
    self, InstallPhase, InstallRecord, LogRecord, OpeningHead, RecordLayout, StoredRecord,
};
use super::segment::segment_name;
use super::segment::{BATCH_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use super::segment_reader::{Batch, SegmentReader};
use super::state::{Extent, LiveBytes, RecordLocation, Replica, State};
use super::{Damage, LogError, Tail};
use crate::disk::Disk;
use bytes::Bytes;
use flotilla_types::wire::Reader;
use flotilla_types::{IdSet, LogIndex, PlantedFault, ReplicaKey, Term, planted_bug};
use std::collections::VecDeque;

/// The end of the log in a segment.
#[derive(Debug)]
pub(super) struct SegmentEnd {
    /// After the last valid batch.
    pub(super) position: u32,
    /// The highest sync mark.
    pub(super) synced: u32,
    /// Whether the segment is damaged.
    pub(super) is_damaged: bool,
    /// Whether any sector of the file is invalid, even an unused one.
    pub(super) has_bad_sector: bool,
    /// The batches after the sync mark, as they were verified. A second read could find other
    /// bytes.
    pub(super) unsynced: VecDeque<Batch>,
}

/// The state and the damage found so far.
#[derive(Default)]
pub(super) struct Replay {
    /// See [`super::LogOptions`].
    pub(super) planted_fault: Option<PlantedFault>,
    pub(super) layout: RecordLayout,
    pub(super) state: State,
    pub(super) damage: Vec<Damage>,
    /// What follows the log in the last segment that was read.
    pub(super) tail: Tail,
    /// Whether that segment is a copy.
    pub(super) is_copy: bool,
    /// For each element of `damage`: whether it may have destroyed records.
    lossy: Vec<bool>,
    /// The highest run so far.
    pub(super) run: u32,
    /// Whether an opening was read, so that all replicas are known.
    pub(super) has_opening: bool,
    /// Replicas that are already lost according to the last opening.
    pub(super) known_lost: IdSet<ReplicaKey>,
    pub(super) batches: u64,
    pub(super) records: u64,
}

impl Replay {
    fn has_fault(&self, fault: PlantedFault) -> bool {
        self.planted_fault == Some(fault)
    }

    /// Records damage. `lossy`: it may have destroyed records.
    pub(super) fn add_damage(
        &mut self,
        file: &str,
        offset: u64,
        reason: impl Into<String>,
        lossy: bool,
    ) {
        self.damage.push(Damage {
            file: file.to_owned(),
            offset,
            reason: reason.into(),
            replicas: Vec::new(),
        });
        self.lossy.push(lossy);
        self.state.may_hide_replicas |= lossy;
    }

    /// Reads the batches of a segment. `known_end` is its end according to the next opening.
    pub(super) fn read_segment(
        &mut self,
        segment: &mut SegmentReader<'_, impl Disk>,
        known_end: Option<u32>,
    ) -> Result<SegmentEnd, LogError> {
        let size = segment.size;
        let mut unsynced = VecDeque::new();
        let mut at = SEGMENT_HEADER_BYTES;
        let mut mark = 0;
        let mut is_damaged = false;
        let mut is_mark_final = false;
        while known_end.is_none_or(|end| at < end) && at < size {
            let reason = match segment.next_batch(at, self.run)? {
                Ok(batch @ Batch { frame, .. }) => {
                    self.run = frame.run;
                    mark = mark.max(frame.synced);
                    let place = RecordLocation {
                        segment: segment.number,
                        batch: batch.offset,
                        batch_bytes: batch.stored.len() as u32,
                        record: 0,
                    };
                    self.read_batch(&segment.path, place, batch.records())?;
                    at = batch.end();
                    unsynced.push_back(batch);
                    let synced = known_end.unwrap_or(mark);
                    while unsynced.front().is_some_and(|batch| batch.end() <= synced) {
                        unsynced.pop_front();
                    }
                    continue;
                }
                Err(reason) => reason,
            };
            if !is_mark_final {
                is_mark_final = true;
                mark = mark.max(segment.mark_from(at)?);
                planted_bug!(self, CutBelowSyncMark, mark = 0);
            }
            // The opening was synced before the file became a segment.
            let opening_end = SEGMENT_HEADER_BYTES + BATCH_HEADER_BYTES;
            let must_verify = known_end.unwrap_or(mark.max(opening_end)).min(size);
            if at >= must_verify {
                break;
            }
            let next = segment.find_batch(at + 1..must_verify, self.run)?;
            let next = next.map_or(must_verify, |batch| batch.offset);
            let next = next.next_multiple_of(segment.format.alignment()).min(size);
            self.add_damage(
                &segment.path,
                u64::from(at),
                format!("{reason}; {} synced bytes are unreadable", next - at),
                true,
            );
            is_damaged = true;
            at = next;
        }
        if let Some(end) = known_end.filter(|end| at < *end) {
            self.add_damage(
                &segment.path,
                u64::from(at),
                format!("the file is too short: the log ended at byte {end}"),
                true,
            );
            is_damaged = true;
        }
        unsynced.retain(|batch| batch.end() > mark);
        self.tail = if known_end.is_none() { segment.tail(at)? } else { Tail::Clean };
        planted_bug!(self, CutBelowSyncMark, self.tail = Tail::Clean);
        if matches!(self.tail, Tail::BadSector { .. }) {
            self.state.is_unsure = true;
            self.state.may_hide_replicas = true;
        }
        let bad_sector = segment.first_bad_sector()?;
        let is_reported = self.damage.last().is_some_and(|damage| damage.file == segment.path);
        if let Some(offset) = bad_sector.filter(|offset| *offset < at && !is_reported) {
            let reason = "the checksum of a sector does not match, but all batches are intact";
            self.add_damage(&segment.path, offset.into(), reason, false);
        }
        let has_bad_sector = bad_sector.is_some();
        Ok(SegmentEnd { position: at, synced: mark.min(at), is_damaged, has_bad_sector, unsynced })
    }

    /// Reads the records of a batch. Its checksum matches, so an invalid record is not damage:
    /// another release wrote it, and a repair would destroy it.
    fn read_batch(
        &mut self,
        path: &str,
        place: RecordLocation,
        body: Bytes,
    ) -> Result<(), LogError> {
        self.batches += 1;
        let total = body.len();
        let mut reader = Reader::new(body);
        let mut opening = Opening::default();
        loop {
            let begin = total - reader.remaining();
            let decoded = record::decode(&mut reader, self.layout).map_err(|_| {
                LogError::UnknownRecord { file: path.to_owned(), offset: u64::from(place.batch) }
            })?;
            let Some(decoded) = decoded else { break };
            self.records += 1;
            let bytes = (total - reader.remaining() - begin) as u32;
            let place = RecordLocation { record: BATCH_HEADER_BYTES + begin as u32, ..place };
            match (decoded.replica, decoded.record) {
                (None, StoredRecord::Identity(identity)) => self.state.identity = Some(identity),
                (None, StoredRecord::Opening(head)) => {
                    opening.head = Some(head);
                    self.state.is_unsure = false;
                }
                (None, StoredRecord::Unsure(is_unsure)) => self.state.is_unsure = is_unsure,
                (None, StoredRecord::HiddenReplicas(possible)) if opening.head.is_some() => {
                    opening.may_hide_replicas = possible
                }
                (None, StoredRecord::HiddenReplicas(possible)) => {
                    self.state.may_hide_replicas = possible
                }
                (Some((key, sequence)), StoredRecord::State(image)) => {
                    opening.replicas.insert(key);
                    if image.lost {
                        opening.lost.insert(key);
                    }
                    self.apply_image(path, place, key, sequence, &image);
                }
                (Some((key, _)), StoredRecord::Buried) => {
                    opening.tombstones.insert(key);
                }
                (Some((key, _)), StoredRecord::Tombstone) => self.state.remove(key),
                (Some((key, sequence)), record) => {
                    self.apply_record(path, place, bytes, key, sequence, record)
                }
                (None, _) => unreachable!("`decode` returns the replica of all other records"),
            }
        }
        if let Some(head) = opening.head {
            self.close_opening(path, place, head, opening);
        }
        Ok(())
    }

    fn apply_record(
        &mut self,
        path: &str,
        place: RecordLocation,
        bytes: u32,
        key: ReplicaKey,
        sequence: u64,
        record: StoredRecord,
    ) {
        if self.state.tombstones.contains(&key) {
            return;
        }
        let is_first = matches!(record, StoredRecord::Created(..)) && sequence == 0;
        let known = self.state.replicas.entry(key).or_insert_with(|| Replica {
            cleared: 0,
            lost: !is_first,
            ..Replica::new((LogIndex(0), Term(0)))
        });
        let is_next = !known.lost && known.sequence == sequence && known.accepts(&record);
        if !is_next && (known.sequence != sequence || !known.lost) {
            self.mark_lost(path, place, key);
        }
        let replica = self.state.replicas.get_mut(&key).expect("it was inserted above");
        let live = &mut self.state.live;
        replica.sequence = sequence + 1;
        replica.cleared = self.damage.len();
        match record {
            StoredRecord::Entries { first, count, moved } => {
                let extent = Extent { first, count, bytes, place };
                if moved {
                    replica.relocate(live, extent);
                } else if first > replica.start.0.0 {
                    replica.extend_missing(first - 1);
                    replica.append(live, extent);
                }
            }
            StoredRecord::HardState(hard_state) => replica.hard_state = hard_state,
            StoredRecord::Purge(index, term) => replica.purge(live, index, term),
            StoredRecord::Created(start, state) => replica.restart(live, start, state),
            StoredRecord::Install(phase, snapshot) => replica.install(live, phase, snapshot),
            _ => unreachable!("the other records are handled by the caller"),
        }
    }

    /// Applies the state of a replica in an opening.
    fn apply_image(
        &mut self,
        path: &str,
        place: RecordLocation,
        key: ReplicaKey,
        sequence: u64,
        image: &record::ReplicaImage,
    ) {
        let mut suspects = None;
        match self.state.replicas.get(&key) {
            None if self.has_opening => {
                if !self.lossy.contains(&true) {
                    self.add_damage(
                        path,
                        u64::from(place.batch),
                        format!("records of {key} are missing before this segment"),
                        true,
                    );
                }
                suspects = Some(0..self.damage.len());
            }
            Some(replica) if !replica.lost && replica.sequence != sequence => {
                self.mark_lost(path, place, key)
            }
            _ => {}
        }
        let cleared = self.damage.len();
        let replica = self
            .state
            .replicas
            .entry(key)
            .or_insert_with(|| Replica { suspects, ..Replica::new(image.start) });
        replica.reconcile(&mut self.state.live, image);
        replica.sequence = sequence;
        replica.cleared = cleared;
    }

    fn close_opening(
        &mut self,
        path: &str,
        place: RecordLocation,
        head: OpeningHead,
        opening: Opening,
    ) {
        let counts = (opening.replicas.len(), opening.tombstones.len());
        if counts != (head.replica_count as usize, head.tombstone_count as usize) {
            self.add_damage(
                path,
                u64::from(place.batch),
                "the opening does not contain all replicas",
                true,
            );
            return;
        }
        // Replicas that are not in the opening were removed. Damage has destroyed their tombstones.
        let removed: Vec<ReplicaKey> = self
            .state
            .replicas
            .keys()
            .filter(|key| !opening.replicas.contains(key))
            .copied()
            .collect();
        for key in removed {
            self.state.remove(key);
        }
        self.state.tombstones = opening.tombstones;
        self.state.may_hide_replicas = opening.may_hide_replicas;
        self.known_lost = opening.lost;
        self.has_opening = true;
    }

    /// Marks a replica as lost: records are missing between its last one and `place`.
    fn mark_lost(&mut self, path: &str, place: RecordLocation, key: ReplicaKey) {
        let cleared = self.state.replicas.get(&key).map_or(0, |replica| replica.cleared);
        if !self.lossy[cleared..].contains(&true) {
            self.add_damage(
                path,
                u64::from(place.batch),
                format!("records of {key} are missing before this one"),
                true,
            );
        }
        let replica = self.state.replicas.get_mut(&key).expect("the caller has found it");
        let from = replica.suspects.as_ref().map_or(cleared, |range| range.start);
        replica.suspects = Some(from..self.damage.len());
        replica.lost = true;
        let last = replica.last;
        replica.mark_missing(&mut self.state.live, last);
    }

    /// Called after the last segment. Finds the replicas that each damage affects.
    pub(super) fn finish(&mut self, disk: &impl Disk, oldest: u64) -> Result<(), LogError> {
        let previous = segment_name(oldest - 1);
        let oldest = &disk.path(&segment_name(oldest));
        let keys: Vec<ReplicaKey> = self.state.replicas.keys().copied().collect();
        // Damage that is added below only names lost replicas.
        let found = self.damage.len();
        let may_hide_replicas = self.state.may_hide_replicas;
        for key in keys {
            let replica = self.state.replicas.get_mut(&key).expect("the key is from this map");
            if self.lossy[replica.cleared..found].contains(&true) {
                let from = replica.suspects.as_ref().map_or(replica.cleared, |range| range.start);
                replica.suspects = Some(from..found);
                replica.lost = true;
            }
            if !replica.lost && !replica.is_missing_entries() {
                continue;
            }
            replica.lost = true;
            let suspects = replica.suspects.clone().unwrap_or(0..0);
            let mut is_reported = false;
            for (damage, _) in self.damage[suspects.clone()]
                .iter_mut()
                .zip(&self.lossy[suspects])
                .filter(|(_, lossy)| **lossy)
            {
                damage.replicas.push(key);
                is_reported = true;
            }
            if !is_reported {
                self.add_damage(
                    oldest,
                    u64::from(SEGMENT_HEADER_BYTES),
                    format!("records of {key} are lost: they were in {previous} or before"),
                    true,
                );
                self.damage.last_mut().expect("it was just added").replicas.push(key);
            }
        }
        self.state.may_hide_replicas = may_hide_replicas;
        match self.damage.iter().zip(&self.lossy).find(|(_, lossy)| **lossy) {
            Some((damage, _)) if !self.has_opening || self.state.identity.is_none() => {
                Err(LogError::Unrecoverable {
                    file: damage.file.clone(),
                    offset: damage.offset,
                    reason: format!(
                        "{}; the node's identity or its list of replicas is lost",
                        damage.reason
                    ),
                })
            }
            _ => Ok(()),
        }
    }
}

#[derive(Default)]
struct Opening {
    head: Option<OpeningHead>,
    replicas: IdSet<ReplicaKey>,
    tombstones: IdSet<ReplicaKey>,
    lost: IdSet<ReplicaKey>,
    may_hide_replicas: bool,
}

impl Replica {
    /// Whether the record can follow the current entries.
    fn accepts(&self, record: &StoredRecord) -> bool {
        match record {
            StoredRecord::Entries { first, moved: false, .. } => {
                *first > self.start.0.0 && *first <= self.last + 1
            }
            _ => true,
        }
    }

    /// Applies the start or the end of an installation.
    pub(super) fn install(
        &mut self,
        live: &mut LiveBytes,
        phase: InstallPhase,
        snapshot: InstallRecord,
    ) {
        self.install = Some((phase, snapshot));
        if phase == InstallPhase::Installed {
            self.restart(live, (snapshot.index, snapshot.term), Bytes::new());
        }
    }

    /// Applies a record that was appended.
    pub(super) fn apply(
        &mut self,
        live: &mut LiveBytes,
        record: &LogRecord,
        bytes: u32,
        place: RecordLocation,
    ) {
        match record {
            LogRecord::Identity(_)
            | LogRecord::HiddenReplicas(_)
            | LogRecord::Unsure(_)
            | LogRecord::Tombstone { .. } => {
                unreachable!("the caller handles these records")
            }
            LogRecord::Entries { entries, .. } => {
                let first = entries.first().expect("the record has entries").index.0;
                self.append(live, Extent { first, count: entries.len() as u32, bytes, place });
            }
            LogRecord::HardState { hard_state, .. } => self.hard_state = *hard_state,
            LogRecord::Purge { through, term, .. } => self.purge(live, *through, *term),
            LogRecord::Installing { snapshot, .. } => {
                self.install(live, InstallPhase::Installing, *snapshot)
            }
            LogRecord::Installed { snapshot, .. } => {
                self.install(live, InstallPhase::Installed, *snapshot)
            }
            LogRecord::Created { start, state, .. } => self.restart(live, *start, state.clone()),
        }
        self.sequence += 1;
    }
}
