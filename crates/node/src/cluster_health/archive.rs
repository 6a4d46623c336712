//! Whether a continuous backup or a standby is late.

use super::{Evidence, time_in_words};
use flotilla_protocol::health::{LATE_BACKUP, LATE_STANDBY};
use flotilla_protocol::status::PointStatus;
use std::time::Duration;

pub(super) fn is_standby(evidence: &Evidence) -> bool {
    evidence.archive_points.standby.is_some()
        && evidence.groups.values().any(|group| group.is_restoring)
}

pub(super) fn problems(evidence: &Evidence) -> Vec<String> {
    let now_ms = evidence.time.0;
    let age_if_late = |point: Option<PointStatus>| {
        let point = point.filter(|point| now_ms > point.late_after_ms)?;
        Some(time_in_words(Duration::from_millis(now_ms.saturating_sub(point.point_ms))))
    };
    let mut problems = Vec::new();
    if let Some(age) = age_if_late(evidence.archive_points.backup) {
        problems.push(format!(
            "{LATE_BACKUP} has no restore point for the last {age}: check `flotilla backup \
             --follow` and its target, or run `flotilla backup --unfollow` if you have ended it"
        ));
    }
    if is_standby(evidence)
        && let Some(age) = age_if_late(evidence.archive_points.standby)
    {
        problems.push(format!(
            "{LATE_STANDBY} is {age} behind: check `flotilla restore --follow`, and the backup of \
             the primary"
        ));
    }
    problems
}
