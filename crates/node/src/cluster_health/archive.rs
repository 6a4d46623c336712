//! Whether a continuous backup or a standby is late.

use super::{Evidence, time_in_words};
use flotilla_protocol::health::{LATE_BACKUP, LATE_STANDBY};
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus};
use std::time::Duration;

pub(super) fn is_standby(evidence: &Evidence) -> bool {
    evidence.archives.iter().any(|own| own.role == ArchiveRole::Standby && own.point.point_ms > 0)
        && evidence.groups.values().any(|group| group.is_restoring)
}

pub(super) fn problems(evidence: &Evidence) -> Vec<String> {
    let late = evidence.archives.iter().filter(|own| evidence.time.0 > own.point.late_after_ms);
    late.filter_map(|archive| describe(archive, evidence)).collect()
}

fn describe(archive: &ArchiveStatus, evidence: &Evidence) -> Option<String> {
    let point_ms = archive.point.point_ms;
    let age = time_in_words(Duration::from_millis(evidence.time.0.saturating_sub(point_ms)));
    let name = &archive.name;
    let details = match &archive.warning {
        Some(warning) => format!(" ({name}: {warning})"),
        None if name.is_empty() => String::new(),
        None => format!(" ({name})"),
    };
    let unfollow = match name.as_str() {
        "" => "flotilla backup --unfollow".to_owned(),
        _ => format!("flotilla backup --unfollow --name='{}'", name.replace('\'', r"'\''")),
    };
    Some(match archive.role {
        ArchiveRole::Backup => format!(
            "{LATE_BACKUP} has no restore point for the last {age}{details}: check `flotilla \
             backup --follow` and its target, or run `{unfollow}` if you have ended it"
        ),
        ArchiveRole::Standby if point_ms == 0 => format!(
            "{LATE_STANDBY} has no point yet{details}: check `flotilla restore --follow`, or run \
             `{unfollow}` if you have ended it"
        ),
        ArchiveRole::Standby if is_standby(evidence) => format!(
            "{LATE_STANDBY} is {age} behind{details}: check `flotilla restore --follow`, and the \
             backup of the primary"
        ),
        ArchiveRole::Standby => return None,
    })
}
