//! Copies needed entries out of old segments, so that those can be removed.

use super::state::{Extent, RecordLocation};
use super::{LogError, RaftLog, record, segment};
use crate::disk::Disk;
use flotilla_types::{Entry, ReplicaKey};

/// A segment is nearly unused if only this part of it is needed, in at most this many extents.
const NEARLY_UNUSED_PART: u64 = 256;
const NEARLY_UNUSED_EXTENTS: u64 = 64;
/// The largest record of moved entries.
const MOVED_RECORD_BYTES: usize = 256 << 10;
/// `move_ahead` takes a step whenever one part in this many of a segment was appended.
const STEPS_PER_SEGMENT: u64 = 256;
/// A step clears this many bytes of the oldest segment for each appended byte.
const STEP_PACE: u64 = 4;

/// The limits of one move.
struct Allowance {
    /// The length of the batch that must still fit into the newest segment.
    batch_bytes: u32,
    /// The last entry may exceed this. Otherwise one large entry would keep all later segments.
    budget_bytes: usize,
}

impl<D: Disk> RaftLog<D> {
    /// Moves entries from the oldest segments to the newest one, if there are too many segments for
    /// the needed data, or if it costs almost nothing. Leaves space for a batch of `length` bytes.
    pub(super) fn move_entries(&mut self, length: u32) -> Result<(), LogError> {
        let is_too_large =
            self.segments.len() as u64 > self.options.segment_count_max && self.is_sparse();
        let mut allowance = self.allowance(length);
        while let Some(oldest) = self.oldest_needed() {
            let should_move = is_too_large || self.is_nearly_unused(oldest);
            if !should_move || !self.move_part(oldest, u64::MAX, &mut allowance)? {
                break;
            }
        }
        Ok(())
    }

    /// Moves a few entries if the next roll would have to. With a page for each sync, a few
    /// megabytes of small entries are spread over all segments. Writes would wait for seconds if a
    /// roll read all of them at once.
    pub(super) fn move_ahead(&mut self, length: u32) -> Result<(), LogError> {
        let appended = self.bytes_appended - self.bytes_at_last_move;
        if appended < self.options.segment_bytes / STEPS_PER_SEGMENT {
            return Ok(());
        }
        self.bytes_at_last_move = self.bytes_appended;
        let Some(oldest) = self.oldest_needed() else { return Ok(()) };
        let is_at_limit =
            self.is_short_of_space || self.number() - oldest + 1 >= self.options.segment_count_max;
        if !self.has_sector_checksums() || !is_at_limit || !self.is_sparse() {
            return Ok(());
        }
        let extents = self.state.replicas.values().flat_map(|replica| &replica.extents);
        let in_oldest = extents.filter(|extent| extent.place.segment == oldest);
        let first = in_oldest.map(|extent| extent.place.batch).min().expect("it is needed");
        let end = u64::from(first) + appended * STEP_PACE;
        self.move_part(oldest, end, &mut self.allowance(length))?;
        self.disk.evict(&self.segments[&oldest].file, end);
        Ok(())
    }

    fn allowance(&self, batch_bytes: u32) -> Allowance {
        Allowance { batch_bytes, budget_bytes: self.options.segment_bytes as usize / 2 }
    }

    /// The oldest segment with needed entries, unless it is the newest one.
    fn oldest_needed(&self) -> Option<u64> {
        self.state.live.oldest().filter(|oldest| *oldest < self.number())
    }

    fn is_sparse(&self) -> bool {
        self.state.live.total() * 4 <= self.bytes_total()
    }

    fn is_nearly_unused(&self, segment: u64) -> bool {
        let (extents, bytes) = self.state.live.of_segment(segment);
        extents <= NEARLY_UNUSED_EXTENTS && bytes <= self.options.segment_bytes / NEARLY_UNUSED_PART
    }

    /// Moves the entries of the batches that start before `end` of a segment. Returns false if the
    /// allowance is used up.
    fn move_part(
        &mut self,
        segment: u64,
        end: u64,
        allowance: &mut Allowance,
    ) -> Result<bool, LogError> {
        let is_in_part = |extent: &Extent| {
            extent.place.segment == segment && u64::from(extent.place.batch) < end
        };
        let keys: Vec<ReplicaKey> = self.state.replicas.keys().copied().collect();
        for key in keys {
            let moved = self.move_replica(key, is_in_part, allowance);
            // An unreadable entry is damage. The next recovery finds the affected replicas.
            self.is_poisoned |= moved.as_ref().is_err_and(|error| !error.is_disk_full());
            if !moved? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn move_replica(
        &mut self,
        key: ReplicaKey,
        is_in_part: impl Fn(&Extent) -> bool,
        allowance: &mut Allowance,
    ) -> Result<bool, LogError> {
        loop {
            let replica = &self.state.replicas[&key];
            let mut run = replica.extents.iter().skip_while(|extent| !is_in_part(extent));
            let Some(front) = run.next() else { return Ok(true) };
            let end = run.take_while(|extent| is_in_part(extent)).last().unwrap_or(front).end();
            let limit = MOVED_RECORD_BYTES.min(allowance.budget_bytes);
            let entries = self.read_range(key, front.first..end, limit)?;
            let length = segment::padded(self.empty_batch_len() + record::entries_len(&entries));
            let bytes = self.stored_len(length);
            let fits = bytes + self.stored_len(allowance.batch_bytes) <= self.room_for_entries();
            if !fits || allowance.budget_bytes == 0 {
                return Ok(false);
            }
            self.append_moved(key, &entries)?;
            allowance.budget_bytes = allowance.budget_bytes.saturating_sub(bytes as usize);
            self.bytes_moved += u64::from(bytes);
        }
    }

    fn append_moved(&mut self, key: ReplicaKey, entries: &[Entry]) -> Result<(), LogError> {
        self.begin_batch();
        let record = self.buffer.len() as u32;
        record::encode_moved(key, self.state.replicas[&key].sequence, entries, &mut self.buffer);
        let bytes = self.buffer.len() as u32 - record;
        let previous_end = self.position;
        let place = RecordLocation { record, ..self.write_batch()? };
        // The next appended batch would have skipped the rest of that page.
        self.bytes_appended += u64::from(place.batch - previous_end);
        let first = entries.first().expect("`read_range` returns at least one entry").index.0;
        let extent = Extent { first, count: entries.len() as u32, bytes, place };
        let replica = self.state.replicas.get_mut(&key).expect("the caller has found the replica");
        replica.relocate(&mut self.state.live, extent);
        replica.sequence += 1;
        self.records_end = self.position;
        Ok(())
    }
}
