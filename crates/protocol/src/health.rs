//! The health of the cluster, as clients see it.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Begins the problem of a late backup. Problems travel as text, and `flotilla doctor` of any
/// release recognizes this one, so it must not change.
pub const LATE_BACKUP: &str = "the continuous backup";
/// The same for a late standby.
pub const LATE_STANDBY: &str = "the standby";
/// Follows the node and the missing bytes in the problem of a copy that does not fit.
pub const SPACE_FOR_COPY: &str = "of disk space for a copy of";

/// Whether an operator has to act.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HealthLevel {
    /// All shards serve, and nothing has failed.
    Ok,
    /// Something has failed or is not known, but no shard is known to be down.
    Degraded,
    /// Some shards do not serve.
    Down,
}

/// The health of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// Whether an operator has to act.
    pub level: HealthLevel,
    /// Every shard keeps serving after the loss of any this many nodes.
    pub can_lose_nodes: usize,
    /// The zones whose loss would now stop a shard or the control group. Empty if all nodes are in
    /// one zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub critical_zones: Vec<String>,
    /// One line with the size of the cluster and the facts above.
    pub summary: String,
    /// What has failed, each with the next step.
    pub problems: Vec<String>,
    /// Pairs of members that run but do not reach each other, by name.
    pub unreachable: Vec<[String; 2]>,
    /// Shards that do not have all their replicas yet, for whatever reason.
    pub shards_incomplete: usize,
}

impl fmt::Display for HealthLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            HealthLevel::Ok => "ok",
            HealthLevel::Degraded => "degraded",
            HealthLevel::Down => "down",
        })
    }
}

/// One line for the level and the summary, and one per problem.
impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.level, self.summary)?;
        self.problems.iter().try_for_each(|problem| write!(f, "\n- {problem}"))
    }
}
