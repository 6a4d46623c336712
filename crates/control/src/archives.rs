//! The records of continuous backups and of a standby.

use crate::ControlState;
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus, PointStatus};
use flotilla_types::Timestamp;

/// A further one replaces the record that has been silent for longest.
const ARCHIVES_MAX: usize = 16;

impl ControlState {
    /// With and without names.
    pub fn archives(&self) -> Vec<ArchiveStatus> {
        let unnamed = ArchiveRole::ALL.into_iter().filter_map(|role| {
            Some(ArchiveStatus::new(role, String::new(), self.archive_points.of(role)?))
        });
        let mut all: Vec<_> = unnamed.chain(self.named_archives.iter().cloned()).collect();
        all.sort_by(|left, right| left.name.cmp(&right.name));
        all
    }

    /// The point of this role that is late first.
    pub fn most_urgent_point(&self, role: ArchiveRole) -> Option<PointStatus> {
        let named = self.named_archives.iter().filter(|own| own.role == role).map(|own| own.point);
        named.chain(self.archive_points.of(role)).min_by_key(|point| point.late_after_ms)
    }

    /// Without a name, the end concerns all archives. A cluster is the standby of only one.
    pub(crate) fn apply_point(&mut self, role: ArchiveRole, point: Option<PointStatus>) {
        if point.is_none() || role == ArchiveRole::Standby {
            self.named_archives.retain(|own| own.role != role);
        }
        match role {
            ArchiveRole::Standby => self.archive_points.standby = point,
            ArchiveRole::Backup => {
                self.archive_points.backup = point;
                if let Some(point) = point {
                    self.last_backup = Timestamp(point.point_ms);
                }
            }
        }
    }

    pub(crate) fn apply_archive_end(&mut self, role: ArchiveRole, name: &str) {
        match (role, name) {
            (ArchiveRole::Backup, "") => self.archive_points.backup = None,
            (ArchiveRole::Standby, "") => self.archive_points.standby = None,
            _ => self.named_archives.retain(|own| own.role != role || own.name != name),
        }
    }

    pub(crate) fn apply_archive(&mut self, status: &ArchiveStatus) {
        let archives = &mut self.named_archives;

        archives.retain(|own| (own.role, &own.name) != (status.role, &status.name));

        if archives.len() == ARCHIVES_MAX {
            archives.remove(0);
        }
        match status.role {
            ArchiveRole::Standby => self.apply_point(status.role, None),
            ArchiveRole::Backup => {
                if status.point.late_after_ms > status.point.point_ms {
                    self.last_backup = Timestamp(status.point.point_ms);
                }
            }
        }
        self.named_archives.push(status.clone());
    }
}
