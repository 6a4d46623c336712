//! Commands of the control group and their results.

use crate::layout::{MigrationPlan, Stage, Target};
use crate::recovery::Recovery;
use crate::state::{NodeState, Rebalancing, Removal};
use crate::upgrade::Upgrade;
use crate::user::{JoinToken, User};
use crate::verdicts::VerdictChange;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_protocol::access::{Authority, TokenHash};
use flotilla_protocol::databases::Limit;
use flotilla_protocol::request::NodeProfile;
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus, PointStatus};
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{EventClasses, GroupId, NodeId, ReplicaId, ShardId, Space, Timestamp};
use std::num::NonZeroU32;

/// Ends the text of [`Refusal::NodeRemoved`]. A joining node gets its refusal only as text.
pub const WAS_REMOVED: &str = "was removed from the cluster";

const FORMAT: u8 = 3;

/// A change of the control state.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ControlCommand {
    /// Adds a node, or updates the profile of a member.
    AddNode {
        node: NodeId,
        profile: NodeProfile,
        /// A dead node with the same name, removed by the same command.
        replaces: Option<NodeId>,
    },
    /// Moves the replicas of a node to other nodes.
    DrainNode {
        node: NodeId,
    },
    /// Cancels `DrainNode`, `LeaveNode` and `LeaveNodeDegraded`.
    ActivateNode {
        node: NodeId,
    },
    /// Drains a node and then removes it.
    LeaveNode {
        node: NodeId,
    },
    /// Like `LeaveNode`, but groups may keep fewer replicas or lose their failover.
    LeaveNodeDegraded {
        node: NodeId,
    },
    RemoveNode {
        node: NodeId,
        removal: Removal,
    },
    /// Sets the desired members of a group. Nodes that already have a replica keep it, the others
    /// get new replica ids.
    SetGroup {
        group: GroupId,
        /// Refused if the epoch of the group's record is a different one.
        expected_epoch: u64,
        voters: Vec<NodeId>,
        learners: Vec<NodeId>,
        /// One of the voters.
        preferred_leader: Option<NodeId>,
    },
    /// Replaces a damaged, diverged or outdated replica by one with a new id on the same node.
    ReseedReplica {
        group: GroupId,
        replica: ReplicaId,
    },
    /// Lets the nodes delete these replicas. They have left the Raft configuration of their group,
    /// or they are retired and their successors need their disk space.
    ConfirmLeft {
        group: GroupId,
        /// Refused if the epoch of the group's record is a different one.
        expected_epoch: u64,
        replicas: Vec<ReplicaId>,
    },
    /// Plans or cancels a rise of the format level.
    SetUpgrade {
        /// Without effect if the cluster has another plan.
        expected: Option<Upgrade>,
        upgrade: Option<Upgrade>,
    },
    /// Raises the format level of the cluster.
    RaiseFormat {
        level: u32,
    },
    SetRebalancing {
        rebalancing: Rebalancing,
    },
    /// Sets the bytes per second that each node may send of snapshots; 0: no limit.
    SetMoveRate {
        bytes_per_second: u64,
    },
    /// Removes nodes permanently and restarts the groups that lost their quorum.
    Recover(Recovery),
    /// Creates, changes or deletes a user.
    SetUser {
        name: String,
        user: Option<User>,
    },
    /// Adds the cluster's certificate authority if it has none, or the successor if it has one
    /// without a successor.
    AddAuthority {
        authority: Authority,
        is_successor: bool,
    },
    /// Replaces the certificate authority by its successor. The join tokens become invalid, because
    /// they name the authority.
    RetireAuthority,
    AddJoinToken {
        token: JoinToken,
        /// Whether all earlier ones stop working.
        revokes_earlier: bool,
    },
    NoteBackup {
        point: Timestamp,
    },
    StartMigration(MigrationPlan),
    /// Ends a stage of a migration.
    AdvanceMigration {
        number: u64,
        from: Stage,
        /// Of the records of source and target. After a recovery, their reports do not count.
        expected_epochs: [u64; 2],
    },
    /// Removes a shard without slots.
    DropShard {
        shard: ShardId,
    },
    /// Sets the number of shards that an operator has asked for.
    RequestShards {
        total: u32,
    },
    /// Plans a migration that its target has aborted under a new number.
    RestartMigration {
        number: u64,
        expected_epochs: [u64; 2],
    },
    SetKeyspaceEvents {
        classes: EventClasses,
        /// Whether the present classes stay on.
        only_adds: bool,
    },
    /// Records the last point of a continuous backup or a standby; `None`: it has ended.
    NotePoint {
        role: ArchiveRole,
        point: Option<PointStatus>,
    },
    /// Gives a planned split another new shard, on the same nodes.
    RefoundShard {
        number: u64,
        expected_epochs: [u64; 2],
    },
    ChangeVerdicts(VerdictChange),
    PreferLeaders {
        names: Vec<String>,
    },
    /// Like `NotePoint`, for an archive with a name.
    NoteArchive(ArchiveStatus),
    ForgetArchive {
        role: ArchiveRole,
        name: String,
    },
    SetLimit {
        database: Space,
        limit: Option<Limit>,
    },
    SetReplicas {
        count: NonZeroU32,
    },
    SetShards {
        minimum: NonZeroU32,
    },
    /// Like `AddJoinToken`, for so many nodes. Needs `Feature::CountedJoinTokens`, like the next.
    AddCountedJoinToken {
        token: JoinToken,
        revokes_earlier: bool,
        nodes: NonZeroU32,
    },
    /// Like `AddNode`, and spends a use of the token. The node has proven the key of its profile.
    AddCountedNode {
        node: NodeId,
        profile: NodeProfile,
        replaces: Option<NodeId>,
        token: TokenHash,
    },
    /// Like `RaiseFormat`, but waits for no member, and ends any planned upgrade. Only for a level
    /// so low that no node of an earlier release gets a link.
    SkipToFormat {
        level: u32,
    },
    /// Like `SetUser`, for all of them or none. Needs `Feature::UserRules`.
    SetUsers {
        users: Vec<(String, Option<User>)>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ControlAnswer {
    Accepted,
    Unchanged,
    Refused(Refusal),
}

/// Why a command was refused. A refused command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("node {holder} already has this name")]
    NameTaken { holder: NodeId, holder_state: NodeState },
    /// The node to be replaced has another name than the joining node.
    #[error("node {node} does not have this name")]
    NotTheHolder { node: NodeId },
    #[error("unknown node {node}")]
    UnknownNode { node: NodeId },
    #[error("node {node} {WAS_REMOVED}")]
    NodeRemoved { node: NodeId },
    #[error("node {node} still has {count} replicas")]
    StillHoldsReplicas { node: NodeId, count: u64 },
    #[error("node {node} does not support format {level}")]
    FormatNotSupported { node: NodeId, level: u32 },
    #[error("unknown group {group}")]
    UnknownGroup { group: GroupId },
    /// The record changed after the command was planned.
    #[error("the record of {group} has changed to epoch {epoch}")]
    StaleEpoch { group: GroupId, epoch: u64 },
    /// No voters, a duplicate node, or a preferred leader that is not a voter.
    #[error("invalid members of {group}")]
    BadMembers { group: GroupId },
    #[error("the cluster has too many users: delete some first")]
    TooManyUsers,
    #[error(
        "the join token has admitted all nodes that it was made for: create another one with \
         `flotilla cluster join-token`"
    )]
    JoinTokenSpent,
}

impl ControlCommand {
    /// The group, if the command changes only the record of one group.
    pub fn group(&self) -> Option<GroupId> {
        match self {
            ControlCommand::SetGroup { group, .. }
            | ControlCommand::ConfirmLeft { group, .. }
            | ControlCommand::ReseedReplica { group, .. } => Some(*group),
            _ => None,
        }
    }

    /// For the planted bug `OpenWithFewerVoters`.
    pub fn plant_single_voter(&mut self) {
        if let ControlCommand::StartMigration(MigrationPlan {
            target: Target::New { voters, leader, .. },
            ..
        }) = self
        {
            *voters = vec![*leader];
        }
    }

    /// The data of a log entry of the control group.
    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, self)
    }

    /// If a committed entry cannot be decoded, a newer version wrote it and the replica must stop.
    pub fn decode(bytes: Bytes) -> Result<ControlCommand, DecodeError> {
        decode_with_format(FORMAT, "control command", bytes)
    }
}
