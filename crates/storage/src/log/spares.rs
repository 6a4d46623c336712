//! Allocates the files of future segments.
//!
//! The name of a spare file states its format. It has that of format 2 only while all its sectors
//! are valid and durable.

use super::format::{Format, PAGE_BYTES};
use super::{LogError, RaftLog, sector, segment};
use crate::disk::{Disk, DiskError};

/// A spare file is filled in steps of this size.
const FILL_STEP_BYTES: u64 = 1 << 20;
/// Appended bytes between two steps. The first segment of a format has a quarter of the usual
/// size. So the first spare file is complete when the first segment is full.
const FILL_EVERY_BYTES: u64 = FILL_STEP_BYTES / 4;
/// Spare files may use one part in this many of the free space, but some are always kept.
const SPARE_FREE_PART: u64 = 16;
const SPARES_KEPT: usize = 2;
/// A new file is synced in steps of this size: dirty pages count against a container's memory.
const FILL_SYNC_BYTES: u64 = 8 << 20;
/// Empty sectors are written in parts of this size.
const FILL_WRITE_BYTES: u64 = 128 << 10;

/// Allocated files for new segments.
pub(super) struct Spares<F> {
    /// Names of the files.
    pub(super) ready: Vec<String>,
    /// The file that is being filled, and its length so far.
    filling: Option<(F, u64)>,
    /// Number of the next spare file.
    next: u64,
    /// Value of `bytes_appended` at the last fill step, or when no step was needed.
    bytes_at_last_fill: u64,
}

impl<F> Default for Spares<F> {
    fn default() -> Spares<F> {
        Spares { ready: Vec::new(), filling: None, next: 0, bytes_at_last_fill: 0 }
    }
}

impl<D: Disk> RaftLog<D> {
    /// Keeps the spare files of the right size and format, and removes the others.
    pub(super) fn adopt_spares(&mut self, names: &[String]) -> Result<(), LogError> {
        if names.iter().any(|name| name == segment::FILLING_NAME) {
            self.disk.remove(segment::FILLING_NAME).map_err(LogError::of)?;
        }
        for name in names {
            let Some((number, format)) = segment::parse_spare_name(name) else { continue };
            self.spares.next = self.spares.next.max(number + 1);
            let length =
                self.disk.open(name).and_then(|file| self.disk.len(&file)).map_err(LogError::of)?;
            if self.needs_spare(length, format) {
                self.spares.ready.push(name.clone());
            } else {
                self.disk.remove(name).map_err(LogError::of)?;
            }
        }
        Ok(())
    }

    /// Whether to keep a file of this size and format.
    pub(super) fn needs_spare(&self, size: u64, format: Format) -> bool {
        size == self.options.segment_bytes
            && format == self.format
            && self.spares.ready.len() < self.options.spare_count_max
    }

    /// Deletes all spare files. If that fails, the next start finds them.
    pub(super) fn discard_spares(&mut self) {
        if self.spares.filling.take().is_some() {
            drop(self.disk.remove(segment::FILLING_NAME));
        }
        for name in self.spares.ready.drain(..) {
            drop(self.disk.remove(&name));
        }
        self.spares.bytes_at_last_fill = self.bytes_appended;
    }

    /// Returns an allocated file of `size` bytes. It is a spare file until it is renamed.
    pub(super) fn take_spare(&mut self, size: u64) -> Result<(String, D::File), LogError> {
        if size == self.options.segment_bytes {
            if self.spares.ready.is_empty() {
                let filled = self.fill_spare(u64::MAX);
                self.guard(filled)?;
            }
            let name = self.spares.ready.last().expect("it was just filled").clone();
            let opened = self.disk.open(&name);
            return Ok((name, self.guard(opened)?));
        }
        // This name promises nothing about the content. A crash may leave the file with holes, and
        // with just the usual size.
        let name = self.new_spare_name(Format::Plain);
        let created = self
            .disk
            .create(&name)
            .and_then(|file| fill_durably(&self.disk, &file, self.format, 0, size).map(|()| file));
        if created.is_err() {
            // The incomplete file would keep the disk full.
            drop(self.disk.remove(&name));
        }
        let file = self.guard(created)?;
        Ok((name, file))
    }

    pub(super) fn new_spare_name(&mut self, format: Format) -> String {
        let name = segment::spare_name(self.spares.next, format);
        self.spares.next += 1;
        name
    }

    /// Fills up to `bytes` of the next spare file. If that fails, the file is deleted: after a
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
        fill_durably(&self.disk, file, self.format, *filled, step)?;
        *filled += step;
        if *filled == self.options.segment_bytes {
            // Renamed last, because all files with the name of a spare are used without a check.
            let spare = self.new_spare_name(self.format);
            self.disk.rename(segment::FILLING_NAME, &spare)?;
            self.spares.filling = None;
            self.spares.ready.push(spare);
        }
        Ok(())
    }

    /// Fills a part of the next spare file, so that it is ready at the next roll. Ignores errors:
    /// the roll tries again. [`RaftLog::sync`] calls it, but [`RaftLog::end_sync`] does not, so
    /// that its caller can report the sync first.
    pub fn prepare_spare(&mut self) {
        if !self.spares.ready.is_empty() {
            // Otherwise the first sync after the next roll would fill a whole file at once.
            self.spares.bytes_at_last_fill = self.bytes_appended;
            return;
        }
        let appended = self.bytes_appended - self.spares.bytes_at_last_fill;
        if appended >= FILL_EVERY_BYTES {
            self.spares.bytes_at_last_fill = self.bytes_appended;
            let steps = appended / FILL_EVERY_BYTES;
            drop(self.fill_spare(steps.saturating_mul(FILL_STEP_BYTES)));
        }
    }

    /// Deletes the spare files that exceed their part of the free space. With little space, the log
    /// also frees old segments earlier.
    pub fn adapt_to_space(&mut self, free_bytes: u64) {
        self.is_short_of_space =
            free_bytes / 2 < self.options.segment_count_max * self.options.segment_bytes;
        let count_max = usize::try_from(free_bytes / SPARE_FREE_PART / self.options.segment_bytes)
            .unwrap_or(usize::MAX);
        let excess = self.spares.ready.len().saturating_sub(count_max.max(SPARES_KEPT));
        // If that fails, the next start finds the file.
        for name in self.spares.ready.drain(..excess) {
            drop(self.disk.remove(&name));
        }
    }
}

/// Fills a range with unused space, syncs it, and drops it from the page cache.
fn fill_durably<D: Disk>(
    disk: &D,
    file: &D::File,
    format: Format,
    offset: u64,
    length: u64,
) -> Result<(), DiskError> {
    let end = offset + length;
    for at in (offset..end).step_by(FILL_SYNC_BYTES as usize) {
        let step = FILL_SYNC_BYTES.min(end - at);
        match format {
            Format::Plain => disk.zero_fill(file, at, step)?,
            Format::Sectors => write_empty_sectors(disk, file, at, step)?,
        }
        disk.sync_data(file)?;
        disk.evict(file, at + step);
    }
    Ok(())
}

fn write_empty_sectors<D: Disk>(
    disk: &D,
    file: &D::File,
    offset: u64,
    length: u64,
) -> Result<(), DiskError> {
    assert!(length.is_multiple_of(PAGE_BYTES.into()), "a segment consists of whole pages");
    let end = offset + length;
    let mut sectors = Vec::with_capacity(FILL_WRITE_BYTES.min(length) as usize);
    for at in (offset..end).step_by(FILL_WRITE_BYTES as usize) {
        sectors.clear();
        sector::pad(&mut sectors, at as u32, FILL_WRITE_BYTES.min(end - at) as usize);
        disk.write_at(file, at, &sectors)?;
    }
    Ok(())
}
