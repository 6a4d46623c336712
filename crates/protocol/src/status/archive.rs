//! The last restore points of a continuous backup and of a standby.

use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};

/// What a cluster does with an archive.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ArchiveRole {
    Backup,
    Standby,
}

/// Both times are in Unix time.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct PointStatus {
    /// 0 while a standby waits for its first point.
    pub point_ms: u64,
    /// Without a newer point, the cluster reports a problem after this time.
    pub late_after_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loaded: Option<LoadedPoint>,
}

/// With this, a standby can be promoted even if its archive is lost.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize,
)]
pub struct LoadedPoint {
    /// The ordinal of its file.
    pub file: u64,
    pub keys: u64,
    pub internal_keys: u64,
    /// The highest one of the primary's shards.
    pub position: u64,
}

/// What one `--follow` command has last reported.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct ArchiveStatus {
    pub role: ArchiveRole,
    /// Empty if the command has given none.
    pub name: String,
    #[serde(flatten)]
    pub point: PointStatus,
    /// The time of the last base.
    pub base_ms: Option<u64>,
    /// What the command has failed to do.
    pub warning: Option<String>,
}

/// The records without a name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ArchivePoints {
    /// The last point that is stored in the archive.
    pub backup: Option<PointStatus>,
    /// The last point that is loaded from it.
    pub standby: Option<PointStatus>,
}

impl ArchiveRole {
    pub const ALL: [ArchiveRole; 2] = [ArchiveRole::Backup, ArchiveRole::Standby];

    pub fn as_str(self) -> &'static str {
        match self {
            ArchiveRole::Backup => "backup",
            ArchiveRole::Standby => "standby",
        }
    }
}

impl ArchivePoints {
    pub fn of(self, role: ArchiveRole) -> Option<PointStatus> {
        match role {
            ArchiveRole::Backup => self.backup,
            ArchiveRole::Standby => self.standby,
        }
    }
}

impl ArchiveStatus {
    /// Of its name, and of its warning.
    pub const TEXT_BYTES_MAX: usize = 256;

    pub fn new(role: ArchiveRole, name: String, point: PointStatus) -> ArchiveStatus {
        ArchiveStatus { role, name, point, base_ms: None, warning: None }
    }
}
