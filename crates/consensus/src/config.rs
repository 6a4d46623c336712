//! Settings of a Raft group in one process.

use crate::ConsensusError;
use flotilla_types::failure_detection::{ELECTION_TICKS_MAX, ELECTION_TICKS_MIN, HEARTBEAT_TICKS};
use flotilla_types::{PlantedFault, ReplicaId};

/// Settings of one replica. Times are in ticks; the defaults assume ticks of 30 ms. All limits are
/// finite, unlike the library's defaults.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    pub replica: ReplicaId,
    /// Also the time after which a leader without a quorum steps down.
    pub election_ticks_min: usize,
    /// Inclusive.
    pub election_ticks_max: usize,
    /// With a third of the shortest election timeout, two heartbeats may get lost.
    pub heartbeat_ticks: usize,
    /// A leader refuses proposals above this. It always accepts one entry.
    pub uncommitted_bytes_max: u64,
    /// A `Ready` always has at least one committed entry, if there is any.
    pub committed_bytes_per_ready_max: u64,
    /// Bytes of entries in one message. A message may always have one entry.
    pub message_bytes_max: u64,
    /// Messages with entries in flight to one follower, times the limit factor.
    pub inflight_messages_max: usize,
    /// Bytes of entries in flight to one follower. One larger entry may be in flight alone.
    pub inflight_bytes_max: usize,
    /// Whether followers get each new commit index in a message of its own, or with the next append
    /// or heartbeat. Commits of membership changes are always sent immediately.
    pub commit_broadcast: bool,
    /// A bug that the simulation plants to test its checks.
    pub fault: Option<PlantedFault>,
}

impl Default for GroupConfig {
    fn default() -> GroupConfig {
        GroupConfig {
            replica: ReplicaId(0),
            election_ticks_min: ELECTION_TICKS_MIN,
            election_ticks_max: ELECTION_TICKS_MAX,
            heartbeat_ticks: HEARTBEAT_TICKS,
            uncommitted_bytes_max: 32 << 20,
            committed_bytes_per_ready_max: 4 << 20,
            message_bytes_max: 256 << 10,
            inflight_messages_max: 256,
            inflight_bytes_max: 4 << 20,
            commit_broadcast: false,
            fault: None,
        }
    }
}

impl GroupConfig {
    pub(crate) fn has_fault(&self, fault: PlantedFault) -> bool {
        self.fault == Some(fault)
    }

    pub(crate) fn to_raft(&self, applied: u64) -> Result<raft::Config, ConsensusError> {
        if self.election_ticks_min > self.election_ticks_max {
            return Err(ConsensusError::Config(
                "election_ticks_min is greater than election_ticks_max".to_owned(),
            ));
        }
        let config = raft::Config {
            id: self.replica.0,
            election_tick: self.election_ticks_min,
            heartbeat_tick: self.heartbeat_ticks,
            applied,
            max_size_per_msg: self.message_bytes_max,
            max_inflight_msgs: self.inflight_messages_max,
            check_quorum: true,
            pre_vote: true,
            min_election_tick: self.election_ticks_min,
            max_election_tick: self.election_ticks_max + 1,
            // Not LeaseBased: the library has no clock, so its leases serve stale reads.
            read_only_option: raft::ReadOnlyOption::Safe,
            skip_bcast_commit: !self.commit_broadcast,
            // The library also adds entries to an empty append whose position they do not follow.
            // Our encoding derives their indexes from that position, so they would arrive with
            // wrong indexes.
            batch_append: false,
            priority: 0,
            max_uncommitted_size: self.uncommitted_bytes_max,
            max_committed_size_per_ready: self.committed_bytes_per_ready_max,
        };
        config.validate().map_err(|error| ConsensusError::Config(error.to_string()))?;
        Ok(config)
    }
}
