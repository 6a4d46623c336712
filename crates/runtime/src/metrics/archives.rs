//! The last points of continuous backups and of a standby.

use flotilla_control::ControlState;
use flotilla_host::metrics::{Exposition, Sample};
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus};

pub(super) fn write(exposition: &mut Exposition, control: &ControlState) {
    let [backup, standby] = ArchiveRole::ALL.map(|role| control.most_urgent_point(role));
    exposition.samples([
        Sample::gauge(
            "flotilla_continuous_backup_late_timestamp_seconds",
            "When the continuous backup is late unless it stores another point, or 0.",
            backup.map_or(0, |last| last.late_after_ms / 1_000),
        ),
        Sample::gauge(
            "flotilla_standby_point_timestamp_seconds",
            "Last restore point that this standby has loaded, or 0.",
            standby.map_or(0, |last| last.point_ms / 1_000),
        ),
        Sample::gauge(
            "flotilla_standby_late_timestamp_seconds",
            "When this standby is late unless it loads another point, or 0.",
            standby.map_or(0, |last| last.late_after_ms / 1_000),
        ),
    ]);
    let archives = control.archives();
    let mut write_each = |name, help, value: fn(&ArchiveStatus) -> u64| {
        for archive in &archives {
            let labels = &[("archive", &*archive.name), ("role", archive.role.as_str())];
            exposition.sample(&Sample { labels, ..Sample::gauge(name, help, value(archive)) });
        }
    };
    write_each(
        "flotilla_archive_late_timestamp_seconds",
        "When the backup or standby of an archive is late without another point.",
        |archive| archive.point.late_after_ms / 1_000,
    );
    write_each(
        "flotilla_archive_base_timestamp_seconds",
        "Time of the last base of an archive, or 0.",
        |archive| archive.base_ms.unwrap_or(0) / 1_000,
    );
    write_each(
        "flotilla_archive_warning",
        "1 if a base, a check or the retention of an archive has failed.",
        |archive| (archive.role == ArchiveRole::Backup && archive.warning.is_some()).into(),
    );
}
