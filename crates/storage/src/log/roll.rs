//! Creates, reuses and removes segment files.

use super::record::{self, OpeningHead};
use super::segment::{self, SEGMENT_HEADER_BYTES};
use super::{LogError, RaftLog, SEAL_ROOM_BYTES, Segment};
use crate::disk::{Disk, DiskError};
use flotilla_types::ReplicaKey;

/// A spare file is zero-filled in steps of this size.
const FILL_STEP_BYTES: u64 = 1 << 20;
/// Appended bytes between two steps. The first segment of a new log has a quarter of the usual
/// size. So the first spare file is complete when the first segment is full.
const FILL_EVERY_BYTES: u64 = FILL_STEP_BYTES / 4;
/// Spare files may use one part in this many of the free space, but some are always kept.
const SPARE_FREE_PART: u64 = 16;
const SPARES_KEPT: usize = 2;
/// Zeros are synced in steps of this size, because dirty pages count against a container's memory.
const FILL_SYNC_BYTES: u64 = 8 << 20;
/// A segment is nearly unused if only this part of it is needed, in at most this many extents.
const NEARLY_UNUSED_PART: u64 = 256;
const NEARLY_UNUSED_EXTENTS: u64 = 64;
/// The largest record of moved entries.
const MOVED_RECORD_BYTES: usize = 256 << 10;

/// Allocated files for new segments.
pub(super) struct Spares<F> {
    /// Names of the files.
    pub(super) ready: Vec<String>,
    /// The file that is being zero-filled, and its length so far.
    pub(super) filling: Option<(F, u64)>,
    /// Number of the next spare file.
    pub(super) next: u64,
    /// Value of `bytes_appended` at the last fill step.
    pub(super) bytes_at_last_fill: u64,
}

impl<D: Disk> RaftLog<D> {
    /// Starts a new segment with space for a batch of `length` bytes.
    pub(super) fn roll(&mut self, length: u32) -> Result<(), LogError> {
        let end = self.position;
        if self.synced < end {
            self.sync_newest()?;
        }
        self.disk.evict(&self.newest().file, self.newest().size.into());
        self.drop_unneeded()?;
        self.begin_segment(self.number() + 1, end, length)?;
        let moved = self.move_entries(length);
        // An unreadable entry is damage. The next recovery finds the affected replicas.
        self.is_poisoned |= moved.as_ref().is_err_and(|error| !error.is_disk_full());
        moved
    }

    /// Creates segment `number`. `previous_end` is the end of the log in the previous segment.
    pub(super) fn begin_segment(
        &mut self,
        number: u64,
        previous_end: u32,
        length: u32,
    ) -> Result<(), LogError> {
        let mut head = Vec::with_capacity(4096);
        let batch_at = SEGMENT_HEADER_BYTES as usize;
        head.resize(batch_at + segment::BATCH_HEADER_BYTES as usize, 0);
        self.encode_opening(previous_end, &mut head);
        let head_bytes = segment::padded(head.len() - batch_at) + SEGMENT_HEADER_BYTES;
        let needed =
            u64::from(head_bytes) + u64::from(length) + u64::from(self.reserve() + SEAL_ROOM_BYTES);
        let usual = if self.segments.is_empty() {
            self.options.segment_bytes / 4
        } else {
            self.options.segment_bytes
        };
        let size = u32::try_from(usual.max(needed.next_multiple_of(4096)))
            .expect("segments are smaller than 4 GiB");
        segment::finish_batch(
            &mut head,
            batch_at,
            number,
            SEGMENT_HEADER_BYTES,
            self.run,
            SEGMENT_HEADER_BYTES,
        );
        let mut header = Vec::with_capacity(batch_at);
        segment::encode_segment_header(number, size, &mut header);
        head[..batch_at].copy_from_slice(&header);

        let (spare, file) = self.take_spare(u64::from(size))?;
        let written = self.disk.write_at(&file, 0, &head);
        self.guard(written)?;
        // The file is renamed after the sync, so that each segment has a valid opening.
        let name = segment::segment_name(number);
        let synced = self
            .disk
            .sync_data(&file)
            .and_then(|()| self.disk.rename(&spare, &name))
            .and_then(|()| self.disk.sync_dir());
        self.is_poisoned |= synced.is_err();
        self.guard(synced)?;
        self.spares.ready.retain(|ready| *ready != spare);
        self.segments.insert(number, Segment { file, size });
        self.position = head_bytes;
        self.synced = head_bytes;
        // The end of the opening is a sync mark, because the file was synced before it became a
        // segment.
        self.stated = head_bytes;
        self.records_end = head_bytes;
        Ok(())
    }

    fn encode_opening(&self, previous_end: u32, out: &mut Vec<u8>) {
        let known = || {
            self.state.replicas.iter().filter(|(_, replica)| replica.sequence > 0 || replica.lost)
        };
        let count =
            |count: usize| u32::try_from(count).expect("a node has fewer than 2^32 replicas");
        let head = OpeningHead {
            previous_end,
            replica_count: count(known().count()),
            tombstone_count: count(self.state.tombstones.len()),
        };
        record::encode_opening(head, out);
        if let Some(identity) = &self.state.identity {
            super::LogRecord::Identity(identity.clone()).encode(0, out);
        }
        if self.state.may_hide_replicas {
            super::LogRecord::HiddenReplicas(true).encode(0, out);
        }
        for (key, replica) in known() {
            record::encode_state(*key, replica.sequence, &replica.image(), out);
        }
        for key in &self.state.tombstones {
            record::encode_buried(*key, out);
        }
    }

    /// Returns an allocated file of `size` bytes. It is a spare file until it is renamed.
    fn take_spare(&mut self, size: u64) -> Result<(String, D::File), LogError> {
        if size == self.options.segment_bytes {
            if self.spares.ready.is_empty() {
                let filled = self.fill_spare(u64::MAX);
                self.guard(filled)?;
            }
            let name = self.spares.ready.last().expect("it was just filled").clone();
            let opened = self.disk.open(&name);
            return Ok((name, self.guard(opened)?));
        }
        let name = self.new_spare_name();
        let created = self
            .disk
            .create(&name)
            .and_then(|file| fill_durably(&self.disk, &file, 0, size).map(|()| file));
        if created.is_err() {
            // The incomplete file would keep the disk full.
            drop(self.disk.remove(&name));
        }
        let file = self.guard(created)?;
        Ok((name, file))
    }

    fn new_spare_name(&mut self) -> String {
        let name = segment::spare_name(self.spares.next);
        self.spares.next += 1;
        name
    }

    /// Zero-fills up to `bytes` of the next spare file. If that fails, the file is deleted: after a
    /// failed sync, ext4 may lose later writes to its blocks.
    fn fill_spare(&mut self, bytes: u64) -> Result<(), DiskError> {
        let filled = self.try_fill_spare(bytes);
        if filled.is_err() && self.spares.filling.take().is_some() {
            drop(self.disk.remove(segment::FILLING_NAME));
        }
        filled
    }

    fn try_fill_spare(&mut self, bytes: u64) -> Result<(), DiskError> {
        if self.spares.filling.is_none() {
            self.spares.filling = Some((self.disk.create(segment::FILLING_NAME)?, 0));
        }
        let (file, filled) = self.spares.filling.as_mut().expect("it was just created");
        let step = bytes.min(self.options.segment_bytes - *filled);
        fill_durably(&self.disk, file, *filled, step)?;
        *filled += step;
        if *filled == self.options.segment_bytes {
            // Renamed last, because all files with the name of a spare are used without a check.
            let spare = self.new_spare_name();
            self.disk.rename(segment::FILLING_NAME, &spare)?;
            self.spares.filling = None;
            self.spares.ready.push(spare);
        }
        Ok(())
    }

    /// Fills a part of the next spare file, so that it is ready at the next roll. Ignores errors:
    /// the roll tries again.
    pub(super) fn prepare_spare(&mut self) {
        if !self.spares.ready.is_empty() {
            return;
        }
        let appended = self.bytes_appended - self.spares.bytes_at_last_fill;
        if appended >= FILL_EVERY_BYTES {
            self.spares.bytes_at_last_fill = self.bytes_appended;
            let steps = appended / FILL_EVERY_BYTES;
            drop(self.fill_spare(steps.saturating_mul(FILL_STEP_BYTES)));
        }
    }

    /// Deletes the spare files that exceed their part of the free space.
    pub fn trim_spares(&mut self, free_bytes: u64) {
        let count_max = usize::try_from(free_bytes / SPARE_FREE_PART / self.options.segment_bytes)
            .unwrap_or(usize::MAX);
        let excess = self.spares.ready.len().saturating_sub(count_max.max(SPARES_KEPT));
        // If that fails, the next start finds the file.
        for name in self.spares.ready.drain(..excess) {
            drop(self.disk.remove(&name));
        }
    }

    /// Removes the oldest segments that are no longer needed. Must follow a sync, which makes the
    /// purges durable.
    pub(super) fn drop_unneeded(&mut self) -> Result<(), LogError> {
        assert!(self.synced == self.position, "purges must be synced before segments are removed");
        let newest = self.number();
        let needed = self.state.live.oldest().unwrap_or(newest).min(newest);
        let mut changed = false;
        while let Some(entry) = self.segments.first_entry().filter(|entry| *entry.key() < needed) {
            let (number, segment) = entry.remove_entry();
            let name = segment::segment_name(number);
            let is_usual = u64::from(segment.size) == self.options.segment_bytes;
            let result = if is_usual && self.spares.ready.len() < self.options.spare_count_max {
                let spare = self.new_spare_name();
                let renamed = self.disk.rename(&name, &spare);
                if renamed.is_ok() {
                    self.spares.ready.push(spare);
                }
                renamed
            } else {
                self.disk.remove(&name)
            };
            self.is_poisoned |= result.is_err();
            self.guard(result)?;
            changed = true;
        }
        if changed {
            // The old name must be durably removed before a spare file is overwritten.
            let synced = self.disk.sync_dir();
            self.is_poisoned |= synced.is_err();
            self.guard(synced)?;
        }
        Ok(())
    }

    /// Moves entries from the oldest segments to the newest one, if there are too many segments for
    /// the needed data, or if it costs almost nothing. Leaves space for a batch of `length` bytes.
    fn move_entries(&mut self, length: u32) -> Result<(), LogError> {
        let live = self.state.live.total();
        let is_too_large = self.segments.len() as u64 > self.options.segment_count_max
            && live * 4 <= self.bytes_total();
        let room = u64::from(self.newest().size - self.position)
            .saturating_sub(u64::from(length + self.reserve() + SEAL_ROOM_BYTES));
        // The last entry may exceed the budget. Otherwise one large entry would keep all later
        // segments.
        let mut budget = self.options.segment_bytes as usize / 2;
        let mut room = room as usize;
        let newest = self.number();
        while let Some(oldest) = self.state.live.oldest().filter(|oldest| *oldest < newest) {
            if !is_too_large && !self.is_nearly_unused(oldest) {
                break;
            }
            let keys: Vec<ReplicaKey> = self
                .state
                .replicas
                .iter()
                .filter(|(_, r)| r.extents.iter().any(|e| e.place.segment == oldest))
                .map(|(key, _)| *key)
                .collect();
            for key in keys {
                if !self.move_replica(key, oldest, &mut room, &mut budget)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn is_nearly_unused(&self, segment: u64) -> bool {
        let (extents, bytes) = self.state.live.of_segment(segment);
        extents <= NEARLY_UNUSED_EXTENTS && bytes <= self.options.segment_bytes / NEARLY_UNUSED_PART
    }

    /// Moves the entries of a replica out of a segment. Returns false if `room` or `budget` is used
    /// up.
    fn move_replica(
        &mut self,
        key: ReplicaKey,
        segment: u64,
        room: &mut usize,
        budget: &mut usize,
    ) -> Result<bool, LogError> {
        loop {
            let replica = &self.state.replicas[&key];
            let mut run =
                replica.extents.iter().skip_while(|extent| extent.place.segment != segment);
            let Some(front) = run.next() else { return Ok(true) };
            let end = run
                .take_while(|extent| extent.place.segment == segment)
                .last()
                .map_or(front.end(), super::state::Extent::end);
            let limit = MOVED_RECORD_BYTES.min(*budget);
            let entries = self.read_range(key, front.first..end, limit)?;
            let bytes = segment::padded(
                segment::BATCH_HEADER_BYTES as usize + record::entries_len(&entries),
            ) as usize;
            if bytes > *room || *budget == 0 {
                return Ok(false);
            }
            self.append_moved(key, &entries)?;
            *room -= bytes;
            *budget = budget.saturating_sub(bytes);
            self.bytes_moved += bytes as u64;
        }
    }

    fn append_moved(
        &mut self,
        key: ReplicaKey,
        entries: &[flotilla_types::Entry],
    ) -> Result<(), LogError> {
        let number = self.number();
        let replica = self.state.replicas.get_mut(&key).expect("the caller has found the replica");
        segment::begin_batch(&mut self.buffer);
        record::encode_moved(key, replica.sequence, entries, &mut self.buffer);
        let record_bytes = self.buffer.len() as u32 - segment::BATCH_HEADER_BYTES;
        segment::finish_batch(&mut self.buffer, 0, number, self.position, self.run, self.synced);
        self.write_buffer()?;
        let place = super::RecordLocation {
            segment: number,
            batch: self.position,
            batch_bytes: self.buffer.len() as u32,
            record: segment::BATCH_HEADER_BYTES,
        };
        let first = entries.first().expect("`read_range` returns at least one entry").index.0;
        let extent =
            super::state::Extent { first, count: entries.len() as u32, bytes: record_bytes, place };
        let replica = self.state.replicas.get_mut(&key).expect("it was found above");
        replica.relocate(&mut self.state.live, extent);
        replica.sequence += 1;
        self.note_mark_written();
        self.position += self.buffer.len() as u32;
        self.records_end = self.position;
        Ok(())
    }
}

/// Writes zeros, syncs them, and drops them from the page cache.
fn fill_durably<D: Disk>(
    disk: &D,
    file: &D::File,
    offset: u64,
    length: u64,
) -> Result<(), DiskError> {
    let end = offset + length;
    for at in (offset..end).step_by(FILL_SYNC_BYTES as usize) {
        let step = FILL_SYNC_BYTES.min(end - at);
        disk.zero_fill(file, at, step)?;
        disk.sync_data(file)?;
        disk.evict(file, at + step);
    }
    Ok(())
}
