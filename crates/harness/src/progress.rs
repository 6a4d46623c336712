//! Logs the progress of a run.

use std::sync::LazyLock;
use std::time::Instant;

/// Logs an event of the run.
pub fn log(message: impl AsRef<str>) {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    eprintln!("{:6.1} s  {}", START.elapsed().as_secs_f64(), message.as_ref());
}
