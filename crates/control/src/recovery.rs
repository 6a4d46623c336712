//! The command that restarts groups after a lost quorum (record 0017).
//!
//! It removes the failed nodes and chooses one replica of each affected group, which continues
//! under a new id. If the control group lost its quorum too, the command is applied in the store
//! batch that makes its last replica the only voter.

use crate::command::{ControlAnswer, Refusal};
use crate::group::{GroupRecord, GroupRecovery};
use crate::row::RowKey;
use crate::state::{ControlState, NodeState};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{GroupId, Member, NodeId, ReplicaId};

/// Lost control states may have created shards.
const SHARD_MARGIN: u32 = 1_000;

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Recovery {
    /// Members that never come back.
    pub removed: Vec<NodeId>,
    /// The groups that lost their quorum.
    pub groups: Vec<RecoveredGroup>,
    /// Existing replicas of all other groups. If the control state lost its latest commands, it may
    /// not contain them and would treat them as removed.
    pub known: Vec<(GroupId, Member)>,
    /// The new epoch is higher than this.
    pub epoch_floor: u64,
    /// The next replica id afterwards. It is higher than all ids that may have been assigned.
    pub next_replica: u64,
}

/// A group that restarts with one voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RecoveredGroup {
    pub group: GroupId,
    /// The voter, with a new id.
    pub voter: Member,
    /// The replica on the same node whose rows it takes over; `None`: it starts empty.
    pub from: Option<ReplicaId>,
    /// Refused if the epoch of the group's record is a different one; 0: always accepted.
    pub expected_epoch: u64,
}

impl ControlState {
    pub(super) fn apply_recovery(
        &mut self,
        recovery: &Recovery,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        // The last entries of a recovered control group may have dropped shards that the plan still
        // has.
        let mut recovery = recovery.clone();
        recovery.known.retain(|(group, _)| !self.is_dropped(*group));
        recovery.groups.retain(|recovered| !self.is_dropped(recovered.group));
        self.check_recovery(&recovery)?;
        for node in &recovery.removed {
            let record = self.nodes.get_mut(node).expect("checked");
            if record.state != NodeState::Removed {
                record.state = NodeState::Removed;
                rows.push(RowKey::Node(*node));
            }
        }
        for (group, member) in &recovery.known {
            let record = self.groups.get_mut(group).expect("checked");
            if !record.all().any(|known| known.replica == member.replica) {
                record.leaving.push(*member);
                rows.push(RowKey::Group(*group));
            }
        }
        for recovered in &recovery.groups {
            let RecoveredGroup { group, voter, from, .. } = *recovered;
            let record = GroupRecord {
                epoch: 0,
                voters: vec![voter],
                learners: Vec::new(),
                // The node still needs these rows for the new replica.
                leaving: from
                    .map(|replica| Member { replica, node: voter.node })
                    .into_iter()
                    .collect(),
                lost: Vec::new(),
                preferred_leader: Some(voter.node),
                recovery: Some(GroupRecovery { voter: voter.replica, from }),
            };
            self.groups.insert(group, record);
            rows.push(RowKey::Group(group));
        }
        rows.sort_by(Ord::cmp);
        rows.dedup();
        if rows.is_empty() {
            return Ok(ControlAnswer::Unchanged);
        }
        self.next_replica = recovery.next_replica;
        self.epoch = self.epoch.max(recovery.epoch_floor);
        if recovery.groups.iter().any(|recovered| recovered.group == GroupId::CONTROL) {
            self.layout.next_shard += SHARD_MARGIN;
        }
        Ok(ControlAnswer::Accepted)
    }

    fn check_recovery(&self, recovery: &Recovery) -> Result<(), Refusal> {
        if let Some(node) = recovery.removed.iter().find(|node| !self.nodes.contains_key(node)) {
            return Err(Refusal::UnknownNode { node: *node });
        }
        if let Some((group, _)) =
            recovery.known.iter().find(|(group, _)| !self.groups.contains_key(group))
        {
            return Err(Refusal::UnknownGroup { group: *group });
        }
        for RecoveredGroup { group, voter, from: _, expected_epoch } in
            recovery.groups.iter().copied()
        {
            let record = self.groups.get(&group).ok_or(Refusal::UnknownGroup { group })?;
            if expected_epoch != 0 && expected_epoch != record.epoch {
                return Err(Refusal::StaleEpoch { group, epoch: record.epoch });
            }
            let node =
                self.nodes.get(&voter.node).ok_or(Refusal::UnknownNode { node: voter.node })?;
            if node.state == NodeState::Removed || recovery.removed.contains(&voter.node) {
                return Err(Refusal::NodeRemoved { node: voter.node });
            }
            if voter.replica.0 < self.next_replica || voter.replica.0 >= recovery.next_replica {
                return Err(Refusal::BadMembers { group });
            }
        }
        Ok(())
    }
}
