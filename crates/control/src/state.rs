//! The state machine of the control group.
//!
//! It stores the desired members of each group. A replica that is no longer desired is listed as
//! `leaving` until the leader of its group reports a configuration without it. Only then is it
//! [`PlacementStatus::Removed`], and its node may delete the rows. If a leaving replica becomes
//! desired again, it keeps its id.
//!
//! Nodes report their health, leaders and progress to the control leader (`protocol/report.rs`).
//! These facts change too often to be replicated.

use crate::client_settings::ClientSettings;
use crate::command::{ControlAnswer, ControlCommand, Refusal};
use crate::compact::ShardSetting;
use crate::databases::DatabaseSettings;
use crate::group::{GroupRecord, GroupRecovery, PlacementStatus};
use crate::join_limit::JoinLimit;
use crate::layout::Layout;
use crate::placement::NodeWeight;
use crate::row::RowKey;
use crate::upgrade::Upgrade;
use crate::user::{JoinToken, User};
use crate::verdicts::Verdicts;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::access::Authority;
use flotilla_protocol::request::NodeProfile;
use flotilla_protocol::status::{ArchivePoints, ArchiveStatus};
use flotilla_types::{
    ClusterId, EventClasses, Feature, GroupId, IdMap, IdSet, Member, NodeId, ReplicaId, ReplicaKey,
    Timestamp,
};
use std::collections::BTreeMap;

/// The default limit for snapshots that one node sends.
pub const MOVE_BYTES_PER_SECOND: u64 = 64 << 20;

/// The replicated state. Invariants, kept by [`ControlState::apply`] and checked by the test
/// `commands_keep_invariants`:
/// - each group has a voter, and each slot a shard;
/// - the desired members of a group have different nodes and different ids;
/// - all assigned replica ids are below `next_replica`, and none is assigned twice;
/// - members have different names;
/// - no row has a higher epoch than `epoch`.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ControlState {
    pub cluster: ClusterId,
    /// The number of shards at the start. It never changes, because it defines their slots. Without
    /// a `shard_setting`, it is also the minimum.
    pub shards_min: u32,
    /// The desired replicas of each shard if there are enough nodes.
    pub replicas_desired: u32,
    /// The highest format that nodes may propose and send. Below the lowest supported level, they
    /// use that one.
    pub format_level: u32,
    pub upgrade: Option<Upgrade>,
    /// Increases with each command that changes something.
    pub epoch: u64,
    pub rebalancing: Rebalancing,
    /// The limit for snapshots that one node sends; 0: none.
    pub move_bytes_per_second: u64,
    /// All nodes, including removed ones.
    pub nodes: IdMap<NodeId, NodeRecord>,
    /// All groups, including the control group.
    pub groups: IdMap<GroupId, GroupRecord>,
    pub next_replica: u64,
    pub users: BTreeMap<String, User>,
    /// The first one issues the certificates of the nodes. During a rotation, the second one is its
    /// successor.
    pub authorities: Vec<Authority>,
    /// The oldest first.
    pub join_tokens: Vec<JoinToken>,
    /// The restore point of the last complete backup; 0 if there is none.
    pub last_backup: Timestamp,
    pub layout: Layout,
    /// The setting `notify-keyspace-events`.
    #[borsh(skip)]
    pub keyspace_events: Option<EventClasses>,
    /// Skipped fields are encoded after the others: see `row`.
    #[borsh(skip)]
    pub archive_points: ArchivePoints,
    #[borsh(skip)]
    pub verdicts: Verdicts,
    /// The nodes or zones that should lead the shards, in order.
    #[borsh(skip)]
    pub leader_preference: Vec<String>,
    #[borsh(skip)]
    pub named_archives: Vec<ArchiveStatus>,
    #[borsh(skip)]
    pub databases: DatabaseSettings,
    #[borsh(skip)]
    pub shard_setting: Option<ShardSetting>,
    /// Of those `join_tokens` that admit a limited number of nodes.
    #[borsh(skip)]
    pub join_limits: Vec<JoinLimit>,
    /// They never change. `None` in a cluster that was created below format level 7.
    #[borsh(skip)]
    pub client_settings: Option<ClientSettings>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct NodeRecord {
    /// The epoch of the last change.
    pub epoch: u64,
    pub profile: NodeProfile,
    pub state: NodeState,
}

impl NodeRecord {
    /// The node as placement sees it.
    pub fn weight(&self) -> NodeWeight {
        NodeWeight { zone: self.profile.zone.clone(), weight: self.profile.weight }
    }
}

/// The desired state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum NodeState {
    /// Has its share of the replicas.
    Active,
    /// Its replicas move to other nodes. It stays a member.
    Draining,
    /// Its replicas move to other nodes. Then it is removed.
    Leaving,
    /// Like `Leaving`, but groups may keep fewer replicas or lose their failover.
    LeavingDegraded,
    /// Removed permanently.
    Removed,
}

impl NodeState {
    /// Whether the node is removed once it has no replicas.
    pub fn is_leaving(self) -> bool {
        matches!(self, NodeState::Leaving | NodeState::LeavingDegraded)
    }
}

/// Whether replicas move only to balance the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Rebalancing {
    On,
    /// No new moves start. Moves in progress continue.
    Paused,
}

/// Why a node may be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Removal {
    /// It has no replicas; otherwise the command is refused.
    Drained,
    /// It never comes back. Its replicas are replaced afterwards.
    Dead,
}

/// The result of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    pub answer: ControlAnswer,
    /// The changed rows, which the caller stores.
    pub rows: Vec<RowKey>,
}

impl ControlState {
    /// Whether the format level has the feature.
    pub fn allows(&self, feature: Feature) -> bool {
        feature.is_allowed_at(self.format_level)
    }

    /// The first state of a cluster: one node with the only voter of every group. Replica ids start
    /// at 1, in the order of the groups.
    pub fn genesis(
        cluster: ClusterId,
        node: NodeId,
        profile: NodeProfile,
        shards: u32,
        replicas: u32,
    ) -> ControlState {
        assert!(shards > 0 && replicas > 0, "a cluster needs shards and replicas");
        let format_level = profile.formats.max;
        let epoch = 1;
        let group = |number: u32| {
            let voter = Member { replica: ReplicaId(u64::from(number) + 1), node };
            let record = GroupRecord {
                epoch,
                voters: vec![voter],
                learners: vec![],
                leaving: vec![],
                lost: vec![],
                preferred_leader: Some(node),
                recovery: None,
            };
            (GroupId(number), record)
        };
        ControlState {
            cluster,
            shards_min: shards,
            layout: Layout::even(shards),
            replicas_desired: replicas,
            format_level,
            upgrade: None,
            epoch,
            rebalancing: Rebalancing::On,
            move_bytes_per_second: MOVE_BYTES_PER_SECOND,
            last_backup: Timestamp(0),
            keyspace_events: None,
            archive_points: ArchivePoints::default(),
            verdicts: Verdicts::default(),
            leader_preference: Vec::new(),
            named_archives: Vec::new(),
            databases: DatabaseSettings::default(),
            shard_setting: None,
            join_limits: Vec::new(),
            client_settings: None,
            nodes: IdMap::from([(node, NodeRecord { epoch, profile, state: NodeState::Active })]),
            groups: (0..=shards).map(group).collect(),
            next_replica: u64::from(shards) + 2,
            users: BTreeMap::new(),
            authorities: Vec::new(),
            join_tokens: Vec::new(),
        }
    }

    /// Applies a committed command. A refusal is an ordinary result: all replicas come to the same
    /// one.
    pub fn apply(&mut self, command: &ControlCommand) -> Applied {
        let mut rows = Vec::new();
        let result = match command {
            ControlCommand::AddNode { node, profile, replaces } => {
                self.apply_add_node(*node, profile, *replaces, &mut rows)
            }
            ControlCommand::DrainNode { node } => {
                self.apply_node_state(*node, NodeState::Draining, &mut rows)
            }
            ControlCommand::ActivateNode { node } => {
                self.apply_node_state(*node, NodeState::Active, &mut rows)
            }
            ControlCommand::LeaveNode { node } => {
                self.apply_node_state(*node, NodeState::Leaving, &mut rows)
            }
            ControlCommand::LeaveNodeDegraded { node } => {
                self.apply_node_state(*node, NodeState::LeavingDegraded, &mut rows)
            }
            ControlCommand::RemoveNode { node, removal } => {
                self.apply_remove_node(*node, *removal, &mut rows)
            }
            ControlCommand::SetGroup {
                group,
                expected_epoch,
                voters,
                learners,
                preferred_leader,
            } => self.apply_set_group(
                *group,
                *expected_epoch,
                voters,
                learners,
                *preferred_leader,
                &mut rows,
            ),
            ControlCommand::ReseedReplica { group, replica } => {
                self.apply_reseed(*group, *replica, &mut rows)
            }
            ControlCommand::ConfirmLeft { group, expected_epoch, replicas } => {
                self.apply_confirm_left(*group, *expected_epoch, replicas, &mut rows)
            }
            ControlCommand::SetUpgrade { expected, upgrade } => {
                Ok(self.apply_set_upgrade(*expected, *upgrade, &mut rows))
            }
            ControlCommand::RaiseFormat { level } => self.apply_raise_format(*level, &mut rows),
            ControlCommand::SkipToFormat { level } => Ok(self.apply_format(*level, &mut rows)),
            ControlCommand::SetRebalancing { rebalancing } => {
                Ok(self.apply_rebalancing(*rebalancing, &mut rows))
            }
            ControlCommand::NoteBackup { point } => {
                self.last_backup = *point;
                rows.push(RowKey::Header);
                Ok(ControlAnswer::Accepted)
            }
            ControlCommand::SetKeyspaceEvents { classes, only_adds } => {
                Ok(self.apply_keyspace_events(*classes, *only_adds, &mut rows))
            }
            ControlCommand::NotePoint { role, point } => {
                self.apply_point(*role, *point);
                rows.push(RowKey::Header);
                Ok(ControlAnswer::Accepted)
            }
            ControlCommand::NoteArchive(status) => {
                self.apply_archive(status);
                rows.push(RowKey::Header);
                Ok(ControlAnswer::Accepted)
            }
            ControlCommand::ForgetArchive { role, name } => {
                self.apply_archive_end(*role, name);
                rows.push(RowKey::Header);
                Ok(ControlAnswer::Accepted)
            }
            ControlCommand::SetMoveRate { bytes_per_second } => {
                Ok(self.apply_move_rate(*bytes_per_second, &mut rows))
            }
            ControlCommand::StartMigration(plan) => self.apply_start_migration(plan, &mut rows),
            ControlCommand::AdvanceMigration { number, from, expected_epochs } => {
                Ok(self.apply_advance_migration(*number, *from, *expected_epochs, &mut rows))
            }
            ControlCommand::RestartMigration { number, expected_epochs } => {
                Ok(self.apply_restart_migration(*number, *expected_epochs, &mut rows))
            }
            ControlCommand::RefoundShard { number, expected_epochs } => {
                self.apply_refound_shard(*number, *expected_epochs, &mut rows)
            }
            ControlCommand::ChangeVerdicts(change) => Ok(self.verdicts.apply(*change, &mut rows)),
            ControlCommand::PreferLeaders { names } => Ok(self.apply_preference(names, &mut rows)),
            ControlCommand::SetLimit { database, limit } => {
                Ok(self.apply_limit(*database, *limit, &mut rows))
            }
            ControlCommand::SetReplicas { count } => {
                self.replicas_desired = count.get();
                rows.push(RowKey::Header);
                Ok(ControlAnswer::Accepted)
            }
            ControlCommand::SetShards { minimum } => {
                Ok(self.apply_shard_setting(*minimum, &mut rows))
            }
            ControlCommand::DropShard { shard } => Ok(self.apply_drop_shard(*shard, &mut rows)),
            ControlCommand::RequestShards { total } => {
                self.layout.shards_requested = *total;
                rows.push(RowKey::Header);
                Ok(ControlAnswer::Accepted)
            }
            ControlCommand::Recover(recovery) => self.apply_recovery(recovery, &mut rows),
            ControlCommand::AddAuthority { authority, is_successor } => {
                Ok(self.apply_add_authority(authority, *is_successor, &mut rows))
            }
            ControlCommand::RetireAuthority => Ok(self.apply_retire_authority(&mut rows)),
            ControlCommand::AddJoinToken { token, revokes_earlier } => {
                Ok(self.apply_join_token(*token, *revokes_earlier, &mut rows))
            }
            ControlCommand::AddCountedJoinToken { token, revokes_earlier, nodes } => {
                Ok(self.apply_counted_token(*token, *revokes_earlier, *nodes, &mut rows))
            }
            ControlCommand::AddCountedNode { node, profile, replaces, token } => {
                self.apply_counted_join(*node, profile, *replaces, *token, &mut rows)
            }
            ControlCommand::SetUser { name, user } => {
                self.apply_set_users(&[(name.clone(), user.clone())], &mut rows)
            }
            ControlCommand::SetUsers { users } => self.apply_set_users(users, &mut rows),
        };
        let answer = result.unwrap_or_else(ControlAnswer::Refused);
        if !rows.is_empty() {
            assert!(
                !matches!(answer, ControlAnswer::Unchanged | ControlAnswer::Refused(_)),
                "{command:?} changed {rows:?}, says {answer:?}"
            );
            self.epoch += 1;
            for row in &rows {
                self.stamp(*row);
            }
            if !rows.contains(&RowKey::Header) {
                rows.push(RowKey::Header);
            }
        }
        Applied { answer, rows }
    }

    fn stamp(&mut self, row: RowKey) {
        match row {
            RowKey::Header | RowKey::Users => {}
            RowKey::Node(node) => {
                self.nodes.get_mut(&node).expect("a changed node exists").epoch = self.epoch
            }
            RowKey::Group(group) => {
                // A dropped shard has no record.
                if let Some(record) = self.groups.get_mut(&group) {
                    assert!(!record.voters.is_empty(), "{group} must keep a voter");
                    record.epoch = self.epoch;
                }
            }
        }
    }

    /// The id of the node identifies the request, so a repeated join gets the same result.
    pub(super) fn apply_add_node(
        &mut self,
        node: NodeId,
        profile: &NodeProfile,
        replaces: Option<NodeId>,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        if let Some(record) = self.nodes.get(&node) {
            if record.state == NodeState::Removed {
                return Err(Refusal::NodeRemoved { node });
            }
            self.check_profile(node, profile, None)?;
            if record.profile != *profile {
                self.update_profile(node, profile, rows);
            }
            return Ok(ControlAnswer::Accepted);
        }
        self.check_profile(node, profile, replaces)?;
        if let Some(dead) = replaces
            && let Some(record) = self.nodes.get_mut(&dead)
            && record.state != NodeState::Removed
        {
            record.state = NodeState::Removed;
            rows.push(RowKey::Node(dead));
        }
        self.nodes.insert(
            node,
            NodeRecord { epoch: 0, profile: profile.clone(), state: NodeState::Active },
        );
        rows.push(RowKey::Node(node));
        Ok(ControlAnswer::Accepted)
    }

    fn update_profile(&mut self, node: NodeId, profile: &NodeProfile, rows: &mut Vec<RowKey>) {
        self.nodes.get_mut(&node).expect("looked up by the caller").profile = profile.clone();
        rows.push(RowKey::Node(node));
    }

    /// Checks whether a node may be a member with this profile.
    fn check_profile(
        &self,
        node: NodeId,
        profile: &NodeProfile,
        replaces: Option<NodeId>,
    ) -> Result<(), Refusal> {
        if let Some((holder, record)) = self.node_by_name(&profile.name)
            && holder != node
            && replaces != Some(holder)
        {
            return Err(Refusal::NameTaken { holder, holder_state: record.state });
        }
        if let Some(replaced) = replaces {
            let record =
                self.nodes.get(&replaced).ok_or(Refusal::UnknownNode { node: replaced })?;
            // A logged command that was refused below level 4 must stay refused.
            let has_address = self.format_level >= 4 && record.profile.peer == profile.peer;
            if record.profile.name != profile.name && !has_address {
                return Err(Refusal::NotTheHolder { node: replaced });
            }
        }
        if profile.formats.min > self.format_level || profile.formats.max < self.format_level {
            return Err(Refusal::FormatNotSupported { node, level: self.format_level });
        }
        Ok(())
    }

    fn apply_node_state(
        &mut self,
        node: NodeId,
        state: NodeState,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        if self.member(node)?.state == state {
            return Ok(ControlAnswer::Unchanged);
        }
        self.nodes.get_mut(&node).expect("just found").state = state;
        rows.push(RowKey::Node(node));
        Ok(ControlAnswer::Accepted)
    }

    fn apply_remove_node(
        &mut self,
        node: NodeId,
        removal: Removal,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        let record = self.nodes.get(&node).ok_or(Refusal::UnknownNode { node })?;
        if record.state == NodeState::Removed {
            return Ok(ControlAnswer::Unchanged);
        }
        if removal == Removal::Drained {
            let count = self.replicas_on(node).count() as u64;
            if count > 0 {
                return Err(Refusal::StillHoldsReplicas { node, count });
            }
            // The removal was undone after this command was planned.
            if record.state == NodeState::Active {
                return Ok(ControlAnswer::Unchanged);
            }
        }
        self.nodes.get_mut(&node).expect("just found").state = NodeState::Removed;
        rows.push(RowKey::Node(node));
        Ok(ControlAnswer::Accepted)
    }

    pub(super) fn apply_set_group(
        &mut self,
        group: GroupId,
        expected_epoch: u64,
        voters: &[NodeId],
        learners: &[NodeId],
        preferred_leader: Option<NodeId>,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        let record = self.groups.get(&group).ok_or(Refusal::UnknownGroup { group })?;
        if record.epoch != expected_epoch {
            return Err(Refusal::StaleEpoch { group, epoch: record.epoch });
        }
        let nodes: IdSet<NodeId> = voters.iter().chain(learners).copied().collect();
        let has_duplicate = nodes.len() != voters.len() + learners.len();
        let leader_votes = preferred_leader.is_none_or(|leader| voters.contains(&leader));
        if voters.is_empty() || has_duplicate || !leader_votes {
            return Err(Refusal::BadMembers { group });
        }
        for node in &nodes {
            // A removed node may keep a desired replica until that replica is replaced.
            let state = self.nodes.get(node).ok_or(Refusal::UnknownNode { node: *node })?.state;
            if state == NodeState::Removed && record.desired_on(*node).is_none() {
                return Err(Refusal::NodeRemoved { node: *node });
            }
        }
        let mut next_replica = self.next_replica;
        let mut member_on = |node: NodeId| {
            let kept = record
                .desired_on(node)
                .map(|(m, _)| m)
                .or_else(|| record.leaving.iter().find(|m| m.node == node).copied());
            kept.unwrap_or_else(|| {
                next_replica += 1;
                Member { replica: ReplicaId(next_replica - 1), node }
            })
        };
        let mut desired = |list: &[NodeId]| -> Vec<Member> {
            let sorted: IdSet<NodeId> = list.iter().copied().collect();
            sorted.into_iter().map(&mut member_on).collect()
        };
        let voters = desired(voters);
        let learners = desired(learners);
        let kept: IdSet<ReplicaId> = voters.iter().chain(&learners).map(|m| m.replica).collect();
        let leaving = record
            .desired()
            .chain(&record.leaving)
            .filter(|m| !kept.contains(&m.replica))
            .copied()
            .collect();
        let changed = GroupRecord {
            epoch: record.epoch,
            voters,
            learners,
            leaving,
            lost: record.lost.clone(),
            preferred_leader,
            recovery: record.recovery,
        };
        if changed == *record {
            return Ok(ControlAnswer::Unchanged);
        }
        self.groups.insert(group, changed);
        self.next_replica = next_replica;
        rows.push(RowKey::Group(group));
        Ok(ControlAnswer::Accepted)
    }

    fn apply_reseed(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        let next = ReplicaId(self.next_replica);
        let record = self.groups.get_mut(&group).ok_or(Refusal::UnknownGroup { group })?;
        let Some(member) =
            record.voters.iter_mut().chain(&mut record.learners).find(|m| m.replica == replica)
        else {
            return Ok(ControlAnswer::Unchanged);
        };
        let damaged = *member;
        member.replica = next;
        record.lost.push(damaged);
        self.next_replica += 1;
        rows.push(RowKey::Group(group));
        Ok(ControlAnswer::Accepted)
    }

    fn apply_confirm_left(
        &mut self,
        group: GroupId,
        expected_epoch: u64,
        replicas: &[ReplicaId],
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        let record = self.groups.get_mut(&group).ok_or(Refusal::UnknownGroup { group })?;
        if record.epoch != expected_epoch {
            return Err(Refusal::StaleEpoch { group, epoch: record.epoch });
        }
        // The new replica of the recovery reports, so it exists.
        let was_recovered = record.recovery.take().is_some();
        if !was_recovered && !record.going().any(|m| replicas.contains(&m.replica)) {
            return Ok(ControlAnswer::Unchanged);
        }
        record.leaving.retain(|m| !replicas.contains(&m.replica));
        record.lost.retain(|m| !replicas.contains(&m.replica));
        rows.push(RowKey::Group(group));
        Ok(ControlAnswer::Accepted)
    }

    fn apply_rebalancing(
        &mut self,
        rebalancing: Rebalancing,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        if self.rebalancing == rebalancing {
            return ControlAnswer::Unchanged;
        }
        self.rebalancing = rebalancing;
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    fn apply_keyspace_events(
        &mut self,
        classes: EventClasses,
        only_adds: bool,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        let setting = classes.applied_to(self.keyspace_events, only_adds);
        if setting == self.keyspace_events {
            return ControlAnswer::Unchanged;
        }
        self.keyspace_events = setting;
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    fn apply_move_rate(&mut self, bytes_per_second: u64, rows: &mut Vec<RowKey>) -> ControlAnswer {
        if self.move_bytes_per_second == bytes_per_second {
            return ControlAnswer::Unchanged;
        }
        self.move_bytes_per_second = bytes_per_second;
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    fn member(&self, node: NodeId) -> Result<&NodeRecord, Refusal> {
        match self.nodes.get(&node) {
            None => Err(Refusal::UnknownNode { node }),
            Some(record) if record.state == NodeState::Removed => {
                Err(Refusal::NodeRemoved { node })
            }
            Some(record) => Ok(record),
        }
    }

    /// All nodes that are not removed.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &NodeRecord)> {
        self.nodes.iter().filter(|(_, r)| r.state != NodeState::Removed).map(|(n, r)| (*n, r))
    }

    /// Whether the node is leaving, and has no replicas left.
    pub fn awaits_removal(&self, node: NodeId) -> bool {
        let is_leaving = self.nodes.get(&node).is_some_and(|record| record.state.is_leaving());
        is_leaving && self.replicas_on(node).next().is_none()
    }

    /// Whether the node is a member that is neither draining nor leaving.
    pub fn is_active(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|record| record.state == NodeState::Active)
    }

    pub fn node_by_name(&self, name: &str) -> Option<(NodeId, &NodeRecord)> {
        self.members().find(|(_, record)| record.profile.name == name)
    }

    /// The node's name, or its id if it is unknown.
    pub fn name_of(&self, node: NodeId) -> String {
        self.nodes.get(&node).map_or_else(|| node.to_string(), |record| record.profile.name.clone())
    }

    /// Also finds removed nodes.
    pub fn node_record(&self, node: NodeId) -> Option<&NodeRecord> {
        self.nodes.get(&node)
    }

    /// The nodes that may lead the control group. A leaving voter can lead until the new voters
    /// have caught up.
    pub fn planners(&self) -> IdSet<NodeId> {
        let Some(record) = self.groups.get(&GroupId::CONTROL) else { return IdSet::new() };
        record.voters.iter().chain(record.going()).map(|member| member.node).collect()
    }

    pub fn placement_status(&self, key: ReplicaKey) -> PlacementStatus {
        if let Some(record) = self.groups.get(&key.group) {
            if let Some(role) = record.role_of(key.replica) {
                return PlacementStatus::Desired(role);
            }
            if record.going().any(|member| member.replica == key.replica) {
                return PlacementStatus::Leaving;
            }
        }
        if key.replica.0 < self.next_replica {
            PlacementStatus::Removed
        } else {
            PlacementStatus::Unknown
        }
    }

    pub fn is_desired(&self, key: ReplicaKey) -> bool {
        matches!(self.placement_status(key), PlacementStatus::Desired(_))
    }

    /// Whether the group has another replica in place of this one, or runs without it.
    pub fn is_replaced(&self, key: ReplicaKey) -> bool {
        let is_lost =
            |record: &GroupRecord| record.lost.iter().any(|member| member.replica == key.replica);
        self.placement_status(key) == PlacementStatus::Removed
            || self.groups.get(&key.group).is_some_and(is_lost)
    }

    /// Whether a recovery creates this replica from the rows of an earlier one.
    pub fn is_to_be_recovered(&self, key: ReplicaKey) -> bool {
        self.recovery_of(key.group).is_some_and(|recovery| recovery.voter == key.replica)
    }

    /// The recovery of a group, until its new replica reports.
    pub fn recovery_of(&self, group: GroupId) -> Option<GroupRecovery> {
        self.groups.get(&group)?.recovery
    }

    /// The desired and leaving replicas of a node, in the order of their groups. Iterates over all
    /// groups.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = (ReplicaKey, PlacementStatus)> {
        self.groups.iter().flat_map(move |(group, record)| {
            let here = record.all().filter(move |m| m.node == node);
            here.map(|m| {
                let placement_status = record
                    .role_of(m.replica)
                    .map_or(PlacementStatus::Leaving, PlacementStatus::Desired);
                (ReplicaKey { group: *group, replica: m.replica }, placement_status)
            })
        })
    }
}
