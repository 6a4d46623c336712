//! The paths of an archive's files.

use borsh::{BorshDeserialize, BorshSerialize};
use std::fmt;

pub const LOG_DIRECTORY: &str = "log";
pub const BASE_DIRECTORY: &str = "base";
const SUFFIX: &str = ".flotilla";
/// The numbers of files and parts are lower. Ten files per second last for 13 years.
pub(super) const NUMBER_END: u64 = 1 << 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum FileName {
    /// From 1.
    Log(u64),
    /// `after` and `id` are those of its [`Base`](super::Base). Parts count from 1.
    Base { after: u64, id: u64, part: u64 },
}

impl FileName {
    /// Accepts only the exact paths that an archive uses.
    pub(super) fn parse(path: &str) -> Option<FileName> {
        let (directory, stem) = path.strip_suffix(SUFFIX)?.split_once('/')?;
        let name = match (directory, &*Vec::from_iter(stem.split('-'))) {
            (LOG_DIRECTORY, [number]) => FileName::Log(number.parse().ok()?),
            (BASE_DIRECTORY, [after, id, part]) => FileName::Base {
                after: after.parse().ok()?,
                id: u64::from_str_radix(id, 16).ok()?,
                part: part.parse().ok()?,
            },
            _ => return None,
        };
        ((1..NUMBER_END).contains(&name.number()) && name.to_string() == path).then_some(name)
    }

    /// In the log, or in its base.
    pub fn number(self) -> u64 {
        let (FileName::Log(number) | FileName::Base { part: number, .. }) = self;
        number
    }

    /// Its place in a restore: the parts of a base come before all files of the log.
    pub fn ordinal(self) -> u64 {
        match self {
            FileName::Log(number) => NUMBER_END + number,
            FileName::Base { part, .. } => part,
        }
    }

    /// The number of the log file with this ordinal; `None` for a part of a base.
    pub(super) fn log_number(ordinal: u64) -> Option<u64> {
        ordinal.checked_sub(NUMBER_END)
    }

    /// Whether no point from this base on needs the file.
    pub(super) fn is_replaced_by(self, base: super::Base) -> bool {
        match self {
            FileName::Log(number) => number <= base.after,
            FileName::Base { after, .. } => after < base.after,
        }
    }

    pub(super) fn next(self) -> FileName {
        match self {
            FileName::Log(number) => FileName::Log(number + 1),
            FileName::Base { after, id, part } => FileName::Base { after, id, part: part + 1 },
        }
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileName::Log(number) => write!(f, "{LOG_DIRECTORY}/{number:012}{SUFFIX}"),
            FileName::Base { after, id, part } => {
                write!(f, "{BASE_DIRECTORY}/{after:012}-{id:016x}-{part:06}{SUFFIX}")
            }
        }
    }
}
