//! Finds the parts of a segment that tests and the simulation damage.

use super::format::{Format, PAGE_BYTES};
use super::segment::{self, SEGMENT_HEADER_BYTES};
use super::segment_reader::{Batch, SegmentReader};
use super::{LogError, sector};
use crate::disk::{Disk, SECTOR_BYTES, SectorFault, SimulatedDisk};
use flotilla_types::Rng;
use std::ops::Range;

/// The highest sync mark in a segment file: invalid data before it is damage. 0 for other files.
pub fn stated_bytes(name: &str, content: &[u8]) -> u64 {
    Survey::of(name, content).map_or(0, |survey| survey.mark)
}

/// The valid batches of a segment file, from the opening on, without the padding of their sectors.
/// Empty for other files.
pub fn batch_ranges(name: &str, content: &[u8]) -> Vec<Range<u64>> {
    Survey::of(name, content).map_or_else(Vec::new, |survey| survey.batches)
}

/// Damages a batch above the sync mark of the newest segment: one bit, or a whole sector or page.
/// Returns the file and the offset. `None` without sector checksums, or without such a batch.
pub fn damage_tail(
    disk: &SimulatedDisk,
    fault: SectorFault,
    rng: &mut Rng,
) -> Option<(String, u64)> {
    let name =
        disk.list().ok()?.into_iter().rfind(|name| segment::segment_number(name).is_some())?;
    let Survey { format, mark, mut batches } = Survey::of(&name, &disk.content(&name)?)?;
    if format != Format::Sectors {
        return None;
    }
    batches.retain(|batch| batch.start >= mark.max(PAGE_BYTES.into()));
    let batch = rng.pick(&batches)?;
    let at = rng.between(batch.start, batch.end - 1);
    // A batch survives a flip in the checksum of a sector.
    let at = at.min(at - at % SECTOR_BYTES as u64 + sector::CONTENT_BYTES as u64 - 1);
    let length = match fault {
        SectorFault::Flip => 1,
        _ if rng.chance(1, 2) => SECTOR_BYTES as u64,
        _ => PAGE_BYTES.into(),
    };
    let start = at - at % length;
    disk.damage(&name, start..start + length, fault, rng);
    Some((name, start))
}

/// Returns its name. `None` unless a segment of format 2 precedes it.
pub fn remove_newest_segment(disk: &SimulatedDisk) -> Option<String> {
    let mut names = disk.list().ok()?;
    names.retain(|name| segment::segment_number(name).is_some());
    let newest = names.pop()?;
    if segment::stated_format(&disk.content(names.last()?)?)? != Format::Sectors {
        return None;
    }
    disk.remove(&newest).and_then(|()| disk.sync_dir()).ok()?;
    Some(newest)
}

struct Survey {
    format: Format,
    mark: u64,
    batches: Vec<Range<u64>>,
}

impl Survey {
    fn of(name: &str, content: &[u8]) -> Option<Survey> {
        let number = segment::segment_number(name)?;
        let disk = SimulatedDisk::new();
        disk.put(name, content);
        SegmentReader::open(&disk, number).and_then(Survey::read).ok()
    }

    fn read(mut reader: SegmentReader<'_, SimulatedDisk>) -> Result<Survey, LogError> {
        let mut survey = Survey { format: reader.format, mark: 0, batches: Vec::new() };
        let mut next = match reader.batch(SEGMENT_HEADER_BYTES)? {
            Ok(opening) => Some(opening),
            Err(_) => reader.find_batch(SEGMENT_HEADER_BYTES..reader.size, 0)?,
        };
        while let Some(batch) = next {
            survey.add(&batch);
            next = reader.find_batch(batch.end()..reader.size, batch.frame.run)?;
        }
        Ok(survey)
    }

    fn add(&mut self, batch: &Batch) {
        self.mark = self.mark.max(batch.frame.synced.into());
        let checksums = match self.format {
            Format::Plain => 0,
            Format::Sectors => (batch.stored.len() - 1) / SECTOR_BYTES * size_of::<u32>(),
        };
        let start = u64::from(batch.offset);
        self.batches.push(start..start + u64::from(batch.frame.bytes) + checksums as u64);
    }
}
