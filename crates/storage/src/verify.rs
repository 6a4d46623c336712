//! Results of checking the files of a data directory.
//!
//! - [`crate::log::verify`] reads the log as recovery would, and changes nothing.
//! - [`crate::store::EngineStore::verify`] compares the tables of the store with their checksums.

use crate::disk::DiskError;
use std::ops::Range;

/// Large files are read in parts of this size.
pub const READ_BYTES: usize = 1 << 20;

/// A problem in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub weight: Weight,
    pub file: String,
    /// An empty range if only the start is known.
    pub bytes: Range<u64>,
    /// The problem, for operators.
    pub what: String,
    /// What the operator should do.
    pub advice: &'static str,
}

/// Severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Weight {
    /// A normal result of a crash. No acknowledged data is affected.
    Note,
    /// The content is not what was written.
    Damage,
    /// The content is unknown: the operating system refuses access, or another release wrote it.
    Refused,
}

/// The size of a file, and of the part that is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileUse {
    pub file: String,
    pub bytes: u64,
    /// Length of the part in use, from the start of the file. The rest was allocated in advance or
    /// is left over from earlier use.
    pub bytes_used: u64,
}

/// Receives the results of a check while it runs.
pub trait Audience {
    fn file(&mut self, file: FileUse);
    fn finding(&mut self, finding: Finding);
    /// Called with the number of bytes that were read since the last call.
    fn progress(&mut self, bytes: u64);
}

/// Ignores all results.
pub struct Silent;

impl Audience for Silent {
    fn file(&mut self, _file: FileUse) {}
    fn finding(&mut self, _finding: Finding) {}
    fn progress(&mut self, _bytes: u64) {}
}

impl Finding {
    pub fn damage(
        file: impl Into<String>,
        bytes: Range<u64>,
        what: impl Into<String>,
        advice: &'static str,
    ) -> Finding {
        Finding { weight: Weight::Damage, file: file.into(), bytes, what: what.into(), advice }
    }

    pub fn note(
        file: impl Into<String>,
        bytes: Range<u64>,
        what: impl Into<String>,
        advice: &'static str,
    ) -> Finding {
        Finding { weight: Weight::Note, file: file.into(), bytes, what: what.into(), advice }
    }

    /// An intact file that this release cannot read.
    pub fn other_format(file: impl Into<String>, what: String) -> Finding {
        let advice = "this release refuses to start there, and changes nothing";
        Finding { weight: Weight::Refused, file: file.into(), bytes: 0..0, what, advice }
    }

    pub fn unreadable(file: impl Into<String>, error: &DiskError) -> Finding {
        let mut what = error.to_string();
        if let DiskError::Io { source, .. } = error {
            what = format!("{what}: {source}");
        }
        if error.is_damage() {
            Finding::damage(
                file,
                0..0,
                what,
                "check the disk, then start the node: it replaces unreadable data from other nodes",
            )
        } else {
            Finding {
                weight: Weight::Refused,
                file: file.into(),
                bytes: 0..0,
                what,
                advice: "make the file readable",
            }
        }
    }
}
