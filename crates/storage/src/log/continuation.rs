//! Marks a segment that has a successor. Without that, a log that has lost its newest file would
//! be a valid, shorter log.
//!
//! The mark is the last sector of a segment of format 2, which no batch uses. It is written after
//! the successor has its name, and synced before the successor gets a record.

use super::format::Format;
use super::segment::{self, HeaderCheck, SEGMENT_HEADER_BYTES};
use super::{LogError, RaftLog, Segment, sector};
use crate::disk::{Disk, DiskError, SECTOR_BYTES};

const MAGIC: &[u8] = b"FLOTNEXT";

struct Mark {
    offset: u64,
    sector: Vec<u8>,
}

impl Mark {
    /// `None` if the segment has no place for it. In a truncated file, that may hold a batch.
    fn of<D: Disk>(
        disk: &D,
        number: u64,
        segment: &Segment<D::File>,
    ) -> Result<Option<Mark>, DiskError> {
        let Segment { file, size, format, .. } = segment;
        if *format != Format::Sectors || *size == 0 || !size.is_multiple_of(SECTOR_BYTES as u32) {
            return Ok(None);
        }
        let mut header = [0; SEGMENT_HEADER_BYTES as usize];
        disk.read_at(file, 0, &mut header)?;
        if segment::check_segment_header(&header, number, u64::from(*size)) != HeaderCheck::Valid {
            return Ok(None);
        }
        let offset = size - SECTOR_BYTES as u32;
        // A reused file still has the mark of its earlier number.
        let mut sector = [MAGIC, &number.to_le_bytes()].concat();
        sector::encode(&mut sector, offset);
        Ok(Some(Mark { offset: offset.into(), sector }))
    }
}

pub(super) fn is_continued<D: Disk>(
    disk: &D,
    number: u64,
    segment: &Segment<D::File>,
) -> Result<bool, DiskError> {
    let Some(mark) = Mark::of(disk, number, segment)? else { return Ok(false) };
    let mut found = [0; SECTOR_BYTES];
    disk.read_at(&segment.file, mark.offset, &mut found)?;
    Ok(mark.sector == found)
}

impl<D: Disk> RaftLog<D> {
    /// Takes effect with the next append.
    pub fn enable_continuation_marks(&mut self) {
        self.first_unmarked.get_or_insert(0);
    }

    /// Each run writes all marks once, because an earlier one may not have synced them.
    pub(super) fn mark_continued_segments(&mut self) -> Result<(), LogError> {
        let newest = self.number();
        let Some(first) = self.first_unmarked.filter(|first| *first < newest) else {
            return Ok(());
        };
        let numbers: Vec<u64> = self.segments.range(first..newest).map(|(key, _)| *key).collect();
        for number in numbers {
            let mark = Mark::of(&self.disk, number, &self.segments[&number]);
            let Some(Mark { offset, sector }) = self.guard(mark)? else { continue };
            let written = self.disk.write_at(&self.segments[&number].file, offset, &sector);
            self.guard(written)?;
            let synced = self.disk.sync_data(&self.segments[&number].file);
            self.is_poisoned |= synced.is_err();
            self.guard(synced)?;
        }
        self.first_unmarked = Some(newest);
        Ok(())
    }
}
