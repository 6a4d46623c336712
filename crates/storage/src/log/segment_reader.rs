//! Finds and verifies the batches of a segment. Only a window of the file is in memory, so a start
//! needs little memory with segments of any size.

use super::LogError;
use super::record::{self, OpeningHead, RecordLayout, StoredRecord};
use super::segment::{
    self, ALIGNMENT, BATCH_HEADER_BYTES, FORMAT, Frame, HeaderCheck, SEGMENT_HEADER_BYTES,
};
use crate::disk::{Disk, SimulatedDisk};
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
    /// Offset of `window` in the file.
    base: u32,
    window: Bytes,
}

/// A batch that matches its checksum.
#[derive(Clone, Debug)]
pub(super) struct Batch {
    pub(super) offset: u32,
    pub(super) frame: Frame,
    /// With the header.
    pub(super) bytes: Bytes,
}

impl Batch {
    pub(super) fn end(&self) -> u32 {
        self.offset + self.frame.bytes
    }

    pub(super) fn records(&self) -> Bytes {
        self.bytes.slice(BATCH_HEADER_BYTES as usize..)
    }
}

/// The highest sync mark in a segment file: invalid data before it is damage. 0 for other files.
pub fn stated_bytes(name: &str, content: &[u8]) -> u64 {
    let Some(number) = segment::segment_number(name) else { return 0 };
    let disk = SimulatedDisk::new();
    disk.put(name, content);
    let reader = SegmentReader::open(&disk, number);
    reader.and_then(|mut reader| reader.mark_from(SEGMENT_HEADER_BYTES)).map_or(0, u64::from)
}

impl<'a, D: Disk> SegmentReader<'a, D> {
    pub(super) fn open(disk: &'a D, number: u64) -> Result<SegmentReader<'a, D>, LogError> {
        let name = segment::segment_name(number);
        let path = disk.path(&name);
        let file = disk.open(&name).map_err(LogError::of)?;
        let length = disk.len(&file).map_err(LogError::of)?;
        let size = u32::try_from(length).map_err(|_| LogError::Foreign { file: path.clone() })?;
        Ok(SegmentReader { disk, file, number, path, size, base: 0, window: Bytes::new() })
    }

    /// Returns the damage of the header, if any. Fails if the file is not a segment of our format.
    pub(super) fn check_header(&mut self) -> Result<Option<&'static str>, LogError> {
        let header = self.read(0, SEGMENT_HEADER_BYTES)?;
        let file = self.path.clone();
        match segment::check_segment_header(&header, self.number, self.size.into()) {
            HeaderCheck::Valid => Ok(None),
            HeaderCheck::Damaged(reason) => Ok(Some(reason)),
            HeaderCheck::Format(found) => Err(LogError::NewerFormat { file, found, known: FORMAT }),
            HeaderCheck::Foreign => Err(LogError::Foreign { file }),
        }
    }

    /// The batch at `offset`, or the reason why it is invalid.
    pub(super) fn batch(&mut self, offset: u32) -> Result<Result<Batch, &'static str>, LogError> {
        let mut bytes = self.read(offset, BATCH_HEADER_BYTES)?;
        if let Some(length) = segment::stated_length(&bytes, offset, self.number)
            && length <= self.size - offset
        {
            bytes = self.read(offset, length)?;
        }
        let frame = segment::check_batch(&bytes, offset, offset, self.number);
        Ok(frame.map(|frame| Batch { offset, frame, bytes: bytes.slice(..frame.bytes as usize) }))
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
        let mut offset = range.start.next_multiple_of(ALIGNMENT);
        while offset < range.end.min(self.size) {
            let skipped = segment::bytes_before_magic(&self.read(offset, BATCH_HEADER_BYTES)?);
            if skipped == 0
                && let Ok(batch) = self.batch(offset)?
                && batch.frame.run >= run_min
            {
                return Ok(Some(batch));
            }
            offset = offset.saturating_add(skipped.max(ALIGNMENT));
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

    /// At least `length` bytes from `offset` on, unless the file ends before.
    fn read(&mut self, offset: u32, length: u32) -> Result<Bytes, LogError> {
        let offset = offset.min(self.size);
        let rest = self.size - offset;
        let window_end = self.base + self.window.len() as u32;
        if offset < self.base || offset + length.min(rest) > window_end {
            let mut bytes = vec![0; length.max(WINDOW_BYTES).min(rest) as usize];
            self.disk.read_at(&self.file, offset.into(), &mut bytes).map_err(LogError::of)?;
            self.base = offset;
            self.window = bytes.into();
        }
        Ok(self.window.slice((offset - self.base) as usize..))
    }
}
