//! Finds and verifies the batches of a segment. Only a window of the file is in memory, so a start
//! needs little memory with segments of any size.

use super::format::Format;
use super::record::{self, OpeningHead, RecordLayout, StoredRecord};
use super::segment::{self, BATCH_HEADER_BYTES, Frame, HeaderCheck, SEGMENT_HEADER_BYTES};
use super::{LogError, Tail, sector};
use crate::disk::{Disk, SECTOR_BYTES};
use bytes::Bytes;
use flotilla_types::wire::Reader;

/// A longer batch is read as a whole.
const WINDOW_BYTES: u32 = 256 << 10;

pub(super) struct SegmentReader<'a, D: Disk> {
    disk: &'a D,
    pub(super) file: D::File,
    pub(super) number: u64,
    pub(super) path: String,
    pub(super) size: u32,
    pub(super) format: Format,
    /// The sectors before this offset were compared with their checksums.
    checked_end: u32,
    /// The first invalid one among them.
    bad_sector: Option<u32>,
    /// Offset of `window` in the file.
    base: u32,
    window: Bytes,
}

/// A batch that matches its checksum.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) offset: u32,
    pub(super) frame: Frame,
    /// As in the file.
    pub(super) stored: Bytes,
    /// With the header.
    bytes: Bytes,
}

impl Batch {
    pub(super) fn end(&self) -> u32 {
        self.offset + self.stored.len() as u32
    }

    pub(super) fn records(&self) -> Bytes {
        self.bytes.slice(BATCH_HEADER_BYTES as usize..)
    }
}

impl<'a, D: Disk> SegmentReader<'a, D> {
    pub(super) fn open(disk: &'a D, number: u64) -> Result<SegmentReader<'a, D>, LogError> {
        let name = segment::segment_name(number);
        let path = disk.path(&name);
        let file = disk.open(&name).map_err(LogError::of)?;
        let length = disk.len(&file).map_err(LogError::of)?;
        let size = u32::try_from(length).map_err(|_| LogError::Foreign { file: path.clone() })?;
        let format = detect_format(disk, &file, size)?;
        let window = Bytes::new();
        Ok(SegmentReader {
            disk,
            file,
            number,
            path,
            size,
            format,
            checked_end: 0,
            bad_sector: None,
            base: 0,
            window,
        })
    }

    /// Returns the damage of the header, if any. Fails if the file is not a segment of our format.
    pub(super) fn check_header(&mut self) -> Result<Option<&'static str>, LogError> {
        let header = self.read(0, SEGMENT_HEADER_BYTES)?;
        let file = self.path.clone();
        match segment::check_segment_header(&header, self.number, self.size.into()) {
            HeaderCheck::Valid => Ok(None),
            HeaderCheck::Damaged(reason) => Ok(Some(reason)),
            HeaderCheck::Format(found) => {
                Err(LogError::NewerFormat { file, found, known: Format::NEWEST as u32 })
            }
            HeaderCheck::Foreign if self.format == Format::Sectors => {
                Ok(Some("the segment header is unreadable"))
            }
            HeaderCheck::Foreign => Err(LogError::Foreign { file }),
        }
    }

    /// Whether the segment was written into another file. A damaged header does not rule that out.
    pub(super) fn is_copy(&mut self) -> Result<bool, LogError> {
        let found = self.disk.file_id(&self.file).map_err(LogError::of)?;
        let stated = segment::stated_file(&self.read(0, SEGMENT_HEADER_BYTES)?);
        Ok(stated.map_or(self.format == Format::Sectors, |stated| !stated.matches(found)))
    }

    /// The batch at `offset`, or the reason why it is invalid.
    pub(super) fn batch(&mut self, offset: u32) -> Result<Result<Batch, &'static str>, LogError> {
        let stored = self.read_stated(offset)?;
        let bytes = match self.format {
            Format::Plain => stored.clone(),
            Format::Sectors => sector::content(&stored, offset).into(),
        };
        let frame = segment::check_batch(&bytes, offset, self.number);
        Ok(frame.map(|frame| Batch {
            offset,
            frame,
            stored,
            bytes: bytes.slice(..frame.bytes as usize),
        }))
    }

    /// The batch that continues a log that ends at `end` in run `run`, or why there is none.
    pub(super) fn next_batch(
        &mut self,
        end: u32,
        run: u32,
    ) -> Result<Result<Batch, &'static str>, LogError> {
        let reason = match self.batch(end)? {
            Ok(batch) if batch.frame.run >= run => return Ok(Ok(batch)),
            Ok(_) => "the batch is from an earlier run",
            Err(reason) => reason,
        };
        let page = self.format.start_after_sync(end);
        // The sync mark proves that the rest of the previous page had no batch.
        if page > end
            && end > SEGMENT_HEADER_BYTES
            && let Ok(batch) = self.batch(page)?
            && batch.frame.run >= run
            && batch.frame.synced == end
        {
            return Ok(Ok(batch));
        }
        Ok(Err(reason))
    }

    /// Examines the places where a batch could continue a log that ends at `end`.
    pub(super) fn tail(&mut self, end: u32) -> Result<Tail, LogError> {
        let mut tail = Tail::Clean;
        if self.format == Format::Plain {
            return Ok(tail);
        }
        for offset in [end, self.format.start_after_sync(end)] {
            let stored = self.read_stated(offset)?;
            if let Some(bad) = sector::invalid(&stored, offset).next() {
                return Ok(Tail::BadSector { file: self.path.clone(), offset: bad.into() });
            }
            if segment::stated_length(&stored, offset, self.number).is_some() {
                tail = Tail::Torn;
            }
        }
        Ok(tail)
    }

    /// The first invalid sector of the file. Reads the sectors that are not checked yet.
    pub(super) fn first_bad_sector(&mut self) -> Result<Option<u32>, LogError> {
        while self.format == Format::Sectors && self.checked_end < self.size {
            self.load(self.checked_end, WINDOW_BYTES)?;
        }
        Ok(self.bad_sector)
    }

    /// Why the batch at `offset` is invalid. `None` if it is valid, or if none was written there.
    pub(super) fn torn_batch(&mut self, offset: u32) -> Result<Option<&'static str>, LogError> {
        let header = self.read(offset, BATCH_HEADER_BYTES)?;
        if !segment::resembles_batch(&header, offset, self.number) {
            return Ok(None);
        }
        Ok(self.batch(offset)?.err())
    }

    /// The first record of the segment, if it is valid.
    pub(super) fn opening(&mut self) -> Result<Option<OpeningHead>, LogError> {
        match self.opening_records()?.next() {
            Some(StoredRecord::Opening(head)) => Ok(Some(head)),
            _ => Ok(None),
        }
    }

    /// Whether its opening states that replicas may be hidden.
    pub(super) fn opens_with_hidden_replicas(&mut self) -> Result<bool, LogError> {
        let mut records = self.opening_records()?;
        Ok(records.any(|record| matches!(record, StoredRecord::HiddenReplicas(true))))
    }

    /// The highest sync mark in a batch from `offset` on.
    pub(super) fn mark_from(&mut self, mut offset: u32) -> Result<u32, LogError> {
        let mut mark = 0;
        while let Some(batch) = self.find_batch(offset..self.size, 0)? {
            mark = mark.max(batch.frame.synced);
            offset = batch.end();
        }
        Ok(mark)
    }

    /// The first valid batch that starts within `range`, and is not from a run before `run_min`.
    pub(super) fn find_batch(
        &mut self,
        range: std::ops::Range<u32>,
        run_min: u32,
    ) -> Result<Option<Batch>, LogError> {
        let alignment = self.format.alignment();
        let mut offset = range.start.next_multiple_of(alignment);
        while offset < range.end.min(self.size) {
            let skipped = segment::bytes_before_magic(&self.read(offset, BATCH_HEADER_BYTES)?);
            if skipped == 0
                && let Ok(batch) = self.batch(offset)?
                && batch.frame.run >= run_min
            {
                return Ok(Some(batch));
            }
            offset = offset.saturating_add(skipped.max(1).next_multiple_of(alignment));
        }
        Ok(None)
    }

    /// The records of the opening, up to the first one of a replica.
    fn opening_records(&mut self) -> Result<impl Iterator<Item = StoredRecord>, LogError> {
        let records = self.batch(SEGMENT_HEADER_BYTES)?.map(|batch| batch.records());
        let mut reader = Reader::new(records.unwrap_or_default());
        Ok(std::iter::from_fn(move || {
            let decoded = record::decode(&mut reader, RecordLayout::Current).ok()??;
            decoded.replica.is_none().then_some(decoded.record)
        }))
    }

    /// The stored bytes of the batch at `offset`, according to its header. If that is invalid, only
    /// those of a header.
    fn read_stated(&mut self, offset: u32) -> Result<Bytes, LogError> {
        let header = self.read(offset, BATCH_HEADER_BYTES)?;
        let rest = self.size.saturating_sub(offset);
        let shortest = self.format.stored_len(offset, BATCH_HEADER_BYTES);
        let length = segment::stated_length(&header, offset, self.number)
            .map(|length| self.format.stored_len(offset, length))
            .filter(|length| (shortest..=rest).contains(length))
            .unwrap_or(shortest.min(rest));
        Ok(self.read(offset, length)?.slice(..length as usize))
    }

    /// At least `length` bytes from `offset` on, unless the file ends before.
    fn read(&mut self, offset: u32, length: u32) -> Result<Bytes, LogError> {
        let offset = offset.min(self.size);
        let rest = self.size - offset;
        let window_end = self.base + self.window.len() as u32;
        if offset < self.base || offset + length.min(rest) > window_end {
            self.load(offset, length.max(WINDOW_BYTES))?;
        }
        Ok(self.window.slice((offset - self.base) as usize..))
    }

    /// Moves the window to the sectors of a range, and checks those that are read for the first
    /// time.
    fn load(&mut self, offset: u32, length: u32) -> Result<(), LogError> {
        let mut base = offset - offset % SECTOR_BYTES as u32;
        if self.format == Format::Sectors && self.checked_end < base {
            // The padding of a page was skipped.
            base = self.checked_end;
        }
        let end = (offset as usize + length as usize).next_multiple_of(SECTOR_BYTES);
        let end = end.min(self.size as usize) as u32;
        let mut bytes = vec![0; (end - base) as usize];
        self.disk.read_at(&self.file, base.into(), &mut bytes).map_err(LogError::of)?;
        if self.format == Format::Sectors && self.checked_end < end {
            let unchecked = &bytes[(self.checked_end - base) as usize..];
            self.bad_sector =
                self.bad_sector.or_else(|| sector::invalid(unchecked, self.checked_end).next());
            self.checked_end = end;
        }
        self.base = base;
        self.window = bytes.into();
        Ok(())
    }
}

/// The format that the header states. If it is damaged, the last sector of the file decides.
fn detect_format<D: Disk>(disk: &D, file: &D::File, size: u32) -> Result<Format, LogError> {
    let mut bytes = vec![0; SECTOR_BYTES.min(size as usize)];
    disk.read_at(file, 0, &mut bytes).map_err(LogError::of)?;
    if let Some(format) = segment::stated_format(&bytes) {
        return Ok(format);
    }
    let last = (size as usize / SECTOR_BYTES).saturating_sub(1) * SECTOR_BYTES;
    disk.read_at(file, last as u64, &mut bytes).map_err(LogError::of)?;
    Ok(if sector::is_valid(&bytes, last) { Format::Sectors } else { Format::Plain })
}
