//! Shards and durations in messages for operators.

use flotilla_types::GroupId;
use std::time::Duration;

/// A problem names at most this many shards or pairs of nodes.
pub(super) const NAMES_MAX: usize = 5;

/// Such as `s1, s2, ...`.
pub(crate) fn names(groups: &[GroupId]) -> String {
    let shown: Vec<String> = groups.iter().take(NAMES_MAX).map(GroupId::to_string).collect();
    shown.join(", ") + if groups.len() > NAMES_MAX { ", ..." } else { "" }
}

pub(super) fn shards_in_words(count: usize) -> String {
    if count == 1 { "1 shard".to_owned() } else { format!("{count} shards") }
}

pub(crate) fn time_in_words(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
