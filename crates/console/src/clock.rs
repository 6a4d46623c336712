//! The wall clock of the machine that runs the command.

use flotilla_types::Timestamp;
use std::time::{Duration, UNIX_EPOCH};

pub fn now() -> Timestamp {
    ago(Duration::ZERO)
}

pub fn ago(time: Duration) -> Timestamp {
    Timestamp(UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(time).as_millis() as u64)
}
