//! Headers of our own. HTTP libraries require lower case.

use flotilla_types::Outcome;

/// Whether a failed write may have been applied. Every error response to a write has it.
pub const OUTCOME_HEADER: &str = "flotilla-outcome";
/// The maximum staleness of a response, in milliseconds.
pub const LAG_HEADER: &str = "flotilla-lag-ms";
/// When the key expires, in milliseconds since the Unix epoch.
pub const EXPIRES_HEADER: &str = "flotilla-expires-at-ms";
/// The type of a key that is not a string.
pub const TYPE_HEADER: &str = "flotilla-type";

pub fn parse_outcome(value: &str) -> Option<Outcome> {
    [Outcome::NotApplied, Outcome::Unknown].into_iter().find(|outcome| outcome.as_str() == value)
}
