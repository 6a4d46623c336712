//! Checks that the next start would find the segments of the open log.

use super::{RaftLog, segment};
use crate::disk::{Disk, FileDisk, KnownFiles, LostFile};

/// The header of a segment is this long, so the log never ends before.
const TAIL_BYTES: usize = segment::SEGMENT_HEADER_BYTES as usize;

/// The findings of the previous check.
#[derive(Debug, Default)]
pub struct KnownSegments {
    files: KnownFiles,
    tail: Option<Tail>,
}

/// The last bytes of the log. They change only if the file is overwritten, as by `cp` of an older
/// copy, which keeps its identity and size.
#[derive(Debug)]
struct Tail {
    segment: u64,
    offset: u64,
    bytes: [u8; TAIL_BYTES],
}

impl RaftLog<FileDisk> {
    /// Fails if a segment was deleted or replaced, or if the newest one was truncated.
    pub fn check_files(&self, known: &mut KnownSegments) -> Result<(), LostFile> {
        let path = |number: u64| self.disk.dir().join(segment::segment_name(number));
        known.files.check(self.segments.keys().copied().map(path))?;
        let newest = self.newest();
        if self.disk.len(&newest.file).is_ok_and(|length| length < newest.size.into()) {
            return Err(LostFile(path(self.number())));
        }
        if let Some(before) = &known.tail
            && let Some(now) = self.read_tail(before.segment, before.offset)
            && now.bytes != before.bytes
        {
            return Err(LostFile(path(before.segment)));
        }
        // Not at `position`: all batches that only fill a page end with the same bytes.
        known.tail = self.read_tail(self.number(), u64::from(self.records_end) - TAIL_BYTES as u64);
        Ok(())
    }

    fn read_tail(&self, segment: u64, offset: u64) -> Option<Tail> {
        let mut bytes = [0; TAIL_BYTES];
        self.disk.read_at(&self.segments.get(&segment)?.file, offset, &mut bytes).ok()?;
        Some(Tail { segment, offset, bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::LogOptions;
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    #[test]
    fn segments_are_found_in_a_path_that_is_not_utf8() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let directory = parent.path().join(OsStr::from_bytes(b"Z\xfcrich"));
        let disk = FileDisk::open(directory).expect("a new directory");
        let (log, _) = RaftLog::open(disk, LogOptions::default()).expect("a new log");
        assert_eq!(log.check_files(&mut KnownSegments::default()), Ok(()));
    }
}
