//! The state of one replica.

use flotilla_consensus::RaftRole;
use flotilla_protocol::ownership::Ownership;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::{GroupId, LogIndex, Membership, ReplicaId, Term};

/// One replica, for the checks of the simulation.
#[derive(Clone, Debug)]
pub struct GroupView {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub role: RaftRole,
    pub term: Term,
    pub leader: Option<ReplicaId>,
    pub applied: LogIndex,
    pub commit: LogIndex,
    /// Where its current rows are.
    pub row_prefix: RowPrefix,
    pub membership: Membership,
    /// Transactions with locks.
    pub prepared: usize,
    /// Committed transactions whose rows are not deleted yet.
    pub committed: usize,
    pub ownership: Ownership,
}
