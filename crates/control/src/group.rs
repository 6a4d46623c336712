//! The desired members of one group.

use crate::command::ControlCommand;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{GroupId, Member, NodeId, ReplicaId, Role};

/// The desired members. The group's Raft configuration has the actual ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct GroupRecord {
    /// The epoch of the last change.
    pub epoch: u64,
    /// Sorted by node.
    pub voters: Vec<Member>,
    /// Sorted by node.
    pub learners: Vec<Member>,
    /// No longer desired, but perhaps still in the Raft configuration.
    pub leaving: Vec<Member>,
    /// Like `leaving`, but damaged. These ids never become desired again.
    pub lost: Vec<Member>,
    /// The node that should lead, so that all nodes lead equally many groups.
    pub preferred_leader: Option<NodeId>,
    /// Set by a recovery until the new replica reports.
    pub recovery: Option<GroupRecovery>,
}

/// The restart of a group that lost its quorum (record 0017).
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct GroupRecovery {
    /// The only voter of the restarted group.
    pub voter: ReplicaId,
    /// The replica whose rows it takes over; `None`: all data is lost and it starts empty.
    pub from: Option<ReplicaId>,
}

/// The desired state of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlacementStatus {
    /// It should exist, in this role.
    Desired(Role),
    /// It will be removed, but may still be needed for a quorum. It keeps running and keeps its
    /// data.
    Leaving,
    /// It must never vote again, and its rows may be deleted.
    Removed,
    /// This node's control state does not contain the id, perhaps because it is out of date.
    Unknown,
}

impl GroupRecord {
    /// The desired member on a node.
    pub fn desired_on(&self, node: NodeId) -> Option<(Member, Role)> {
        let voter = self.voters.iter().find(|m| m.node == node).map(|m| (*m, Role::Voter));
        voter.or_else(|| self.learners.iter().find(|m| m.node == node).map(|m| (*m, Role::Learner)))
    }

    /// The desired role of a replica.
    pub fn role_of(&self, replica: ReplicaId) -> Option<Role> {
        if self.voters.iter().any(|m| m.replica == replica) {
            Some(Role::Voter)
        } else if self.learners.iter().any(|m| m.replica == replica) {
            Some(Role::Learner)
        } else {
            None
        }
    }

    /// The desired members: voters, then learners.
    pub fn desired(&self) -> impl Iterator<Item = &Member> {
        self.voters.iter().chain(&self.learners)
    }

    pub fn has_voter_on(&self, node: NodeId) -> bool {
        self.voters.iter().any(|voter| voter.node == node)
    }

    pub fn is_only_on(&self, node: NodeId) -> bool {
        self.voters.iter().all(|voter| voter.node == node)
    }

    /// The members that are no longer desired, but perhaps still in the Raft configuration.
    pub fn going(&self) -> impl Iterator<Item = &Member> {
        self.leaving.iter().chain(&self.lost)
    }

    pub fn all(&self) -> impl Iterator<Item = &Member> {
        self.desired().chain(self.going())
    }

    /// The command that changes only the preferred leader.
    pub fn prefer_leader(&self, group: GroupId, leader: NodeId) -> ControlCommand {
        ControlCommand::SetGroup {
            group,
            expected_epoch: self.epoch,
            voters: self.voters.iter().map(|member| member.node).collect(),
            learners: self.learners.iter().map(|member| member.node).collect(),
            preferred_leader: Some(leader),
        }
    }
}
