//! Requests of operators and their results.

use super::access::{Authority, Rights, TokenHash};
use super::status::{ArchiveRole, ArchiveStatus, PointStatus};
use crate::databases::Limit;
use crate::user::UserChange;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{EventClasses, Feature, ShardId, Space, Timestamp};
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::num::NonZeroU32;

/// An even number of replicas survives no more failures than one less.
pub const REPLICA_COUNTS: [u32; 4] = [1, 3, 5, 7];

/// The process of a removed node ends with this message.
pub const REMOVED: &str = "this node was removed from the cluster: delete its data directory";

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct AdminRequest {
    pub action: AdminAction,
    /// Only report what would happen.
    pub dry_run: bool,
    /// The operator's token, if the node requires one. The control leader checks it again.
    pub token: Option<TokenHash>,
}

/// A change that an operator requests. It names the desired state, so it is safe to repeat.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum AdminAction {
    /// Remove a node.
    Remove {
        node: String,
        mode: RemovalMode,
    },
    /// Move all replicas away from a node, which stays a member.
    Drain {
        node: String,
    },
    /// Cancel a drain or a removal in progress.
    Undrain {
        node: String,
    },
    /// Let another node lead a shard.
    MoveLeader {
        shard: u32,
        /// The node's name; `None`: any other node that can lead it.
        to: Option<String>,
    },
    /// Continue groups that lost their quorum permanently with the replicas that are left. Any node
    /// accepts it.
    Recover {
        /// The id of the plan that the operator has reviewed.
        plan: Option<String>,
    },
    /// Change how replicas are rebalanced. `None` leaves a setting unchanged.
    SetRebalancing {
        /// Whether rebalancing is paused.
        paused: Option<bool>,
        /// Bytes per second that each node sends of moving replicas; 0: no limit.
        bytes_per_second: Option<u64>,
    },
    CreateUser {
        name: String,
        rights: Rights,
        credentials: Credentials,
    },
    /// Give a user another token.
    RotateToken {
        name: String,
        credentials: Credentials,
        /// Whether the previous token stops working now, not after a day.
        is_urgent: bool,
    },
    DeleteUser {
        name: String,
    },
    /// Add a certificate authority. Nodes send it for the first one, operators for its successor.
    AddAuthority {
        authority: Authority,
        is_successor: bool,
    },
    /// Give up the earlier release now, or only with the next request.
    FinishUpgrade {
        is_held: bool,
    },
    /// Replace the certificate authority by its successor.
    RetireAuthority,
    CreateJoinToken {
        token: TokenHash,
        /// `None`: it never expires.
        lifetime_ms: Option<u64>,
        /// Whether all earlier ones stop working.
        revokes_earlier: bool,
    },
    /// Record that a backup is complete.
    NoteBackup {
        point: Timestamp,
    },
    /// Let a new shard begin at this slot; `None`: in the middle. To see the progress, repeat the
    /// request with the chosen slot.
    Split {
        shard: u32,
        slot: Option<u16>,
    },
    /// Move the smaller one of two neighbors into the other.
    Merge {
        shards: [u32; 2],
    },
    /// Keep at least this many shards.
    RequestShards {
        total: u32,
    },
    /// Set `notify-keyspace-events`.
    SetKeyspaceEvents {
        classes: EventClasses,
        /// Whether the present classes stay on.
        only_adds: bool,
    },
    /// Record the last point of a continuous backup or a standby; `None`: it has ended.
    NotePoint {
        role: ArchiveRole,
        point: Option<PointStatus>,
    },
    /// Switch verdicts on or off.
    AvoidSlowNodes {
        is_on: bool,
    },
    /// Choose the nodes or zones that lead, in order.
    PreferLeaders {
        /// Without any, leaders are spread.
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
        /// The database is empty, or the operator accepts that a cache evicts its keys.
        is_cache_allowed: bool,
    },
    /// Replace the rights of a user. It keeps its credentials, and the rules that `rights` lacks.
    UpdateUser {
        name: String,
        rights: Rights,
    },
    /// Give each shard this many replicas.
    SetReplicas {
        count: u32,
        /// The operator accepts that the cluster survives fewer failures.
        may_lower: bool,
    },
    /// Change the minimum number of shards.
    SetShards {
        minimum: u32,
    },
    /// Like `CreateJoinToken`, for so many nodes. Needs `Feature::CountedJoinTokens`.
    CreateCountedJoinToken {
        token: TokenHash,
        lifetime_ms: Option<u64>,
        revokes_earlier: bool,
        nodes: NonZeroU32,
    },
    /// Make all changes or none. `NameTaken` if a user is not as its change expects.
    ChangeUsers {
        changes: Vec<UserChange>,
    },
}

impl AdminAction {
    /// The feature that it needs, if the previous release could not read it.
    pub fn feature(&self) -> Option<Feature> {
        match self {
            AdminAction::CreateCountedJoinToken { .. } => Some(Feature::CountedJoinTokens),
            AdminAction::ChangeUsers { .. } => Some(Feature::UserRules),
            AdminAction::CreateUser { rights, .. } | AdminAction::UpdateUser { rights, .. } => {
                rights.has_rules().then_some(Feature::UserRules)
            }
            _ => None,
        }
    }
}

/// The progress of a change of the number of replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReplicasTask {
    pub replicas_wanted: u32,
    /// What each shard gets for now. It is less if the cluster has too few nodes.
    pub replicas_possible: u32,
    /// Groups that do not have their replicas yet, including the control group.
    pub groups_left: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Only for a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<Vec<PlannedChange>>,
}

/// How a user proves who it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Credentials {
    Token(TokenHash),
    /// The hash of the public key in a client certificate.
    Certificate(TokenHash),
}

impl Credentials {
    pub fn hash(self) -> TokenHash {
        let (Credentials::Token(hash) | Credentials::Certificate(hash)) = self;
        hash
    }
}

/// The losses that an operator accepts when removing a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum RemovalMode {
    /// None: the node is drained first, and no group loses its failover.
    Safe,
    /// The node is drained first, but groups may keep fewer replicas than desired and lose their
    /// failover.
    AllowDegraded,
    /// The node is dead and never comes back. It is removed immediately.
    Force,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct AdminReply {
    pub status: AdminStatus,
    /// A JSON object with `Done` and `InProgress`, otherwise a message.
    pub body: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum AdminStatus {
    /// The desired state is reached. For a dry run: the request would be accepted.
    Done,
    /// Repeat the request to see the progress.
    InProgress,
    UnknownNode,
    UnknownShard,
    UnknownUser,
    NameTaken,
    /// The change would lose data, a quorum or failover.
    Unsafe,
}

/// The progress of a drain or a removal.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeTask {
    pub node: String,
    /// active, draining, removing or removed.
    pub state: Cow<'static, str>,
    /// Replicas on the node, including the control group's.
    pub replicas_left: u64,
    pub bytes_left: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Only for a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plan: Option<Vec<PlannedChange>>,
}

/// The move of a group's replicas.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PlannedChange {
    /// Null: the control group.
    pub shard: Option<ShardId>,
    pub from: Vec<String>,
    pub to: Vec<String>,
    pub bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LeaderTask {
    pub shard: ShardId,
    pub leader: Option<String>,
    pub to: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RebalancingTask {
    pub paused: bool,
    pub bytes_per_second: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    pub source: ShardId,
    pub target: ShardId,
    /// The first and the last slot that moves.
    pub slots: [u16; 2],
    /// nodes, size, load, merge or operator.
    pub rule: Cow<'static, str>,
    /// planned, copying, switching or cleaning.
    pub phase: Cow<'static, str>,
    pub bytes_done: u64,
    /// An estimate.
    pub bytes_total: u64,
    /// Until the copy is complete.
    pub eta_ms: Option<u64>,
    /// What it waits for; null if it is making progress.
    pub waits_for: Option<String>,
}

/// The progress of a split or a merge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReshardTask {
    pub shards_total: u32,
    /// The number of shards afterwards.
    pub shards_planned: u32,
    /// The minimum that is stored now, also in a dry run.
    #[serde(default)]
    pub shards_min: u32,
    /// Those of the request that have not ended.
    pub migrations: Vec<MigrationStatus>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The plan and the progress of a recovery (docs/reference/http-api.md,
/// "POST /v1/cluster/recover").
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecoveryTask {
    /// The id that the operator passes to carry the plan out.
    pub plan: String,
    /// Members that would be removed permanently.
    #[serde(rename = "gone")]
    pub removed: Vec<String>,
    /// Other members that do not answer. No group needs them.
    #[serde(rename = "absent")]
    pub unreachable: Vec<String>,
    /// The number of groups that have a quorum.
    #[serde(rename = "whole")]
    pub healthy: usize,
    /// Groups whose recovery is in progress. Null: the control group.
    #[serde(rename = "under_way")]
    pub in_progress: Vec<Option<ShardId>>,
    pub lost: Vec<LostGroupStatus>,
}

/// A group without a quorum.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LostGroupStatus {
    /// Null: the control group.
    pub shard: Option<ShardId>,
    /// The node on which the group continues.
    pub node: String,
    /// The replica that it continues with. Null: none is left, so it begins empty.
    #[serde(rename = "keeps")]
    pub replica: Option<KeptReplicaStatus>,
    /// Members that had a replica and do not answer.
    #[serde(rename = "gone")]
    pub lost_nodes: Vec<String>,
    /// It is the new shard of a split, and has never owned a key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub new: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeptReplicaStatus {
    /// Whether the replica had a vote. Otherwise it may be further behind.
    pub voter: bool,
    /// Whether it is known to have every acknowledged write, as one of two voters.
    #[serde(default)]
    pub complete: bool,
    pub keys: u64,
    pub bytes: u64,
    /// The end of its log. The group keeps all of it.
    pub term: u64,
    pub index: u64,
    /// The last entry that is known to be committed.
    pub agreed: u64,
}
