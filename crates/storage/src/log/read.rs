//! Reads entries: all needed ones at recovery, and those that are moved to a new segment.
//!
//! Only complete batches can be verified, so they are read as a whole. The entries are copied from
//! them record by record. So an entry keeps only its record in memory, not its batch.

use super::format::Format;
use super::state::{Extent, RecordLocation};
use super::{LogError, RaftLog, Segment, record, sector, segment};
use crate::disk::Disk;
use bytes::Bytes;
use flotilla_types::wire::Reader;
use flotilla_types::{Entry, ReplicaKey};
use std::collections::BTreeMap;
use std::ops::Range;

/// Read at once when entries are read in order.
const WINDOW_BYTES: u32 = 1 << 20;

/// A part of a segment in memory.
#[derive(Default)]
pub(super) struct Window {
    segment: u64,
    /// Offset of `bytes` in the segment.
    base: u32,
    bytes: Vec<u8>,
    /// Segment and offset of the last verified batch.
    checked: Option<(u64, u32)>,
    /// That batch without the checksums of its sectors, if it has any.
    content: Option<Vec<u8>>,
    window_bytes: u32,
}

impl Window {
    /// For reading a whole log in order.
    pub(super) fn wide() -> Window {
        Window { window_bytes: WINDOW_BYTES, ..Window::default() }
    }

    /// For reading a few batches.
    pub(super) fn narrow() -> Window {
        Window { window_bytes: 64 << 10, ..Window::default() }
    }

    /// The record at `place`, after its batch was verified.
    pub(super) fn record<D: Disk>(
        &mut self,
        disk: &D,
        segments: &BTreeMap<u64, Segment<D::File>>,
        place: RecordLocation,
    ) -> Result<Bytes, LogError> {
        let path = || disk.path(&segment::segment_name(place.segment));
        let end = u64::from(place.batch) + u64::from(place.batch_bytes);
        let window_end = u64::from(self.base) + self.bytes.len() as u64;
        if self.segment != place.segment || place.batch < self.base || end > window_end {
            let segment = segments.get(&place.segment).expect("needed segments are not removed");
            let length = self.window_bytes.max(place.batch_bytes).min(segment.size - place.batch);
            self.checked = None;
            self.bytes.resize(length as usize, 0);
            self.segment = place.segment;
            self.base = place.batch;
            disk.read_at(&segment.file, u64::from(place.batch), &mut self.bytes)
                .map_err(LogError::Disk)?;
        }
        let stored =
            &self.bytes[(place.batch - self.base) as usize..][..place.batch_bytes as usize];
        if self.checked != Some((place.segment, place.batch)) {
            self.content = match segments[&place.segment].format {
                Format::Plain => None,
                Format::Sectors => Some(sector::content(stored, place.batch)),
            };
            let batch = self.content.as_deref().unwrap_or(stored);
            let checked = segment::check_batch(batch, place.batch, place.segment);
            checked.map_err(|reason| LogError::Damaged {
                file: path(),
                offset: u64::from(place.batch),
                reason: reason.to_owned(),
            })?;
            self.checked = Some((place.segment, place.batch));
        }
        let batch = self.content.as_deref().unwrap_or(stored);
        let record = &batch[place.record as usize..];
        let length = record::entries_record_len(record)
            .ok_or_else(|| damaged(path(), place, "a record is longer than its batch"))?;
        Ok(Bytes::copy_from_slice(&record[..length]))
    }

    /// Appends the entries of an extent to `out`, from index `from` on, until `room` returns false.
    pub(super) fn entries<D: Disk>(
        &mut self,
        disk: &D,
        segments: &BTreeMap<u64, Segment<D::File>>,
        extent: &Extent,
        from: u64,
        out: &mut Vec<Entry>,
        room: impl FnMut(&Entry) -> bool,
    ) -> Result<(), LogError> {
        let record = self.record(disk, segments, extent.place)?;
        let decoded = record::decode_entries(
            &mut Reader::new(record),
            from.max(extent.first),
            extent.end(),
            out,
            room,
        );
        decoded.map_err(|error| {
            damaged(
                disk.path(&segment::segment_name(extent.place.segment)),
                extent.place,
                &error.to_string(),
            )
        })
    }
}

fn damaged(file: String, place: RecordLocation, reason: &str) -> LogError {
    LogError::Damaged { file, offset: u64::from(place.batch), reason: reason.to_owned() }
}

impl<D: Disk> RaftLog<D> {
    /// Entries of a replica in `range`, which must be in the log: at least one, then as many as
    /// `bytes_max` bytes of data allow.
    pub(super) fn read_range(
        &self,
        key: ReplicaKey,
        range: Range<u64>,
        bytes_max: usize,
    ) -> Result<Vec<Entry>, LogError> {
        let replica = &self.state.replicas[&key];
        let mut entries = Vec::new();
        let mut window = Window::narrow();
        let mut left = bytes_max;
        let mut is_full = false;
        let begin = replica.extents.partition_point(|extent| extent.end() <= range.start);
        for extent in replica.extents.range(begin..).take_while(|extent| extent.first < range.end) {
            let mut is_first = entries.is_empty();
            window.entries(
                &self.disk,
                &self.segments,
                extent,
                range.start,
                &mut entries,
                |entry| {
                    is_full = !is_first && entry.data.len() > left;
                    is_first = false;
                    left = left.saturating_sub(entry.data.len());
                    !is_full
                },
            )?;
            if is_full || left == 0 {
                break;
            }
        }
        entries.truncate((range.end - range.start) as usize);
        Ok(entries)
    }
}
