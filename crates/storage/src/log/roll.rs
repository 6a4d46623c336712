//! Creates, reuses and removes segment files.

use super::format::{Format, PAGE_BYTES};
use super::record::{self, OpeningHead};
use super::segment::{self, SEGMENT_HEADER_BYTES};
use super::{LogError, RaftLog, Segment};
use crate::disk::Disk;

impl<D: Disk> RaftLog<D> {
    /// Starts a new segment with space for a batch of `length` bytes.
    pub(super) fn roll(&mut self, length: u32) -> Result<(), LogError> {
        self.close_sync_files();
        let end = self.position;
        if self.synced < end {
            self.sync_newest()?;
        }
        self.disk.evict(&self.newest().file, self.newest().size.into());
        self.drop_unneeded()?;
        self.begin_segment(self.number() + 1, end, length)?;
        self.move_entries(length)
    }

    /// Creates segment `number`. `previous_end` is the end of the log in the previous segment.
    pub(super) fn begin_segment(
        &mut self,
        number: u64,
        previous_end: u32,
        length: u32,
    ) -> Result<(), LogError> {
        let format = self.format;
        let (mut head, repeated) = self.encode_openings(number, previous_end);
        let first_end = format.stored_len(0, head.len() as u32);
        let repeated_at = format.start_after_sync(first_end);
        let head_bytes = repeated_at + repeated.len() as u32;
        let needed = u64::from(format.start_after_sync(head_bytes))
            + u64::from(format.stored_len(0, length))
            + u64::from(format.reserve_bytes(self.options.segment_bytes) + format.closing_bytes());
        // The first segment of a format is small, because writes wait while it is filled.
        let is_first = self.segments.values().all(|segment| segment.format != format);
        let usual = self.options.segment_bytes / if is_first { 4 } else { 1 };
        let size = u32::try_from(usual.max(needed).next_multiple_of(PAGE_BYTES.into()))
            .expect("segments are smaller than 4 GiB");
        let (spare, file) = self.take_spare(u64::from(size))?;
        let id = self.disk.file_id(&file);
        let mut header = Vec::new();
        segment::encode_segment_header(format, number, size, self.guard(id)?, &mut header);
        head[..header.len()].copy_from_slice(&header);
        format.encode(&mut head, 0);
        format.pad(&mut head, 0, repeated_at as usize);
        head.extend(repeated);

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
        self.segments.insert(number, Segment { file, size, format, has_bad_sector: false });
        self.position = head_bytes;
        self.synced = head_bytes;
        // The end of the opening is a sync mark, because the file was synced before it became a
        // segment.
        self.stated = head_bytes;
        self.records_end = head_bytes;
        Ok(())
    }

    /// The opening after the space for the header, and its repetition as it is stored. Format 2 has
    /// that on a page of its own, so that one bad page cannot hide the node's identity.
    fn encode_openings(&self, number: u64, previous_end: u32) -> (Vec<u8>, Vec<u8>) {
        let at = SEGMENT_HEADER_BYTES;
        let mut first = vec![0; (at + segment::BATCH_HEADER_BYTES) as usize];
        self.encode_opening(previous_end, &mut first);
        segment::finish_batch(&mut first, at as usize, number, at, self.run, at);
        if self.format == Format::Plain {
            return (first, Vec::new());
        }
        let end = self.format.stored_len(0, first.len() as u32);
        let offset = self.format.start_after_sync(end);
        let mut second = first[at as usize..].to_vec();
        segment::finish_batch(&mut second, 0, number, offset, self.run, end);
        self.format.encode(&mut second, offset);
        (first, second)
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
        if self.state.is_unsure {
            super::LogRecord::Unsure(true).encode(0, out);
        }
        for (key, replica) in known() {
            record::encode_state(*key, replica.sequence, &replica.image(), out);
        }
        for key in &self.state.tombstones {
            record::encode_buried(*key, out);
        }
    }

    /// Syncs an empty batch if segments are about to be removed. Otherwise a bad sector at the end
    /// of the log could undo the purges or moves that freed them, and replicas would lack entries.
    pub(super) fn cover_purges(&mut self) -> Result<(), LogError> {
        if self.has_unneeded_segments() && self.has_sector_checksums() && self.has_room(0) {
            self.write_mark()?;
            self.sync_newest()?;
        }
        Ok(())
    }

    pub(super) fn has_unneeded_segments(&self) -> bool {
        self.segments.range(..self.first_kept()).next().is_some()
    }

    fn first_kept(&self) -> u64 {
        self.state.live.oldest().unwrap_or(self.number())
    }

    /// Removes the oldest segments that are no longer needed. Must follow a sync, which makes the
    /// purges durable.
    pub(super) fn drop_unneeded(&mut self) -> Result<(), LogError> {
        assert!(self.synced == self.position, "purges must be synced before segments are removed");
        let needed = self.first_kept();
        let mut changed = false;
        while let Some(entry) = self.segments.first_entry().filter(|entry| *entry.key() < needed) {
            let (number, segment) = entry.remove_entry();
            let name = segment::segment_name(number);
            let is_reused =
                !segment.has_bad_sector && self.needs_spare(segment.size.into(), segment.format);
            let result = if is_reused {
                let spare = self.new_spare_name(segment.format);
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
}
