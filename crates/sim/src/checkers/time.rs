//! While most wall clocks are correct, the time of each node stays close to them.

use super::Violation;
use flotilla_types::Timestamp;

pub(crate) const PROPERTY: &str = "time";
/// Cuts and pauses delay the clocks of peers by several seconds.
const ERROR_MS_MAX: u64 = 15_000;

/// `time` is 0 while the node does not know it.
pub(crate) fn check(node: &str, time: Timestamp, wall: Timestamp) -> Result<(), Violation> {
    if time == Timestamp(0) || time.0.abs_diff(wall.0) <= ERROR_MS_MAX {
        return Ok(());
    }
    Err(Violation::new(PROPERTY, format!("{node} uses the time {time} at {wall}")))
}
