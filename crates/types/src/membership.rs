//! Members of a Raft group and their changes (Raft dissertation, chapter 4). Several changes at
//! once use joint consensus (section 4.3).

use crate::wire::{DecodeError, Reader, Write, decode_with_format, encode_with_format};
use crate::{IdMap, NodeId, ReplicaId};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Bytes, BytesMut};

/// The format of [`MembershipChange`].
const CHANGE_FORMAT: u8 = 2;

#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct Member {
    pub replica: ReplicaId,
    pub node: NodeId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Counts towards quorums and may become leader.
    Voter,
    /// Receives the log but does not count towards quorums.
    Learner,
}

/// The applied configuration of a group. While `outgoing` is not empty, the configuration is joint:
/// each decision needs a majority of `voters` and a majority of `outgoing`.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Membership {
    /// In a joint configuration, the incoming voters.
    pub voters: IdMap<ReplicaId, NodeId>,
    /// In a joint configuration, the outgoing voters; otherwise empty.
    pub outgoing: IdMap<ReplicaId, NodeId>,
    pub learners: IdMap<ReplicaId, NodeId>,
    /// Outgoing voters that become learners at the end of the joint configuration.
    pub learners_next: IdMap<ReplicaId, NodeId>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum MemberStep {
    /// Adds a voter or promotes a learner.
    AddVoter(Member),
    /// Adds a learner or demotes a voter.
    AddLearner(Member),
    Remove(ReplicaId),
}

/// A change of a group's members. Raft applies a single step directly. Several steps use a joint
/// configuration, which the leader ends with a change without steps.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MembershipChange {
    /// Empty: leave the joint configuration.
    pub steps: Vec<MemberStep>,
}

impl Membership {
    /// A configuration without learners.
    pub fn of_voters(members: impl IntoIterator<Item = Member>) -> Membership {
        Membership {
            voters: members.into_iter().map(|m| (m.replica, m.node)).collect(),
            ..Membership::default()
        }
    }

    /// The membership after a change, as Raft applies it.
    #[must_use]
    pub fn after(&self, change: &MembershipChange) -> Membership {
        let mut next = self.clone();
        if change.steps.is_empty() {
            assert!(next.is_joint(), "the group is not in a joint configuration");
            next.outgoing.clear();
            next.learners.extend(std::mem::take(&mut next.learners_next));
            return next;
        }
        assert!(!next.is_joint(), "the group must leave the joint configuration first");
        if change.steps.len() > 1 {
            next.outgoing = next.voters.clone();
        }
        for step in &change.steps {
            match step {
                MemberStep::AddVoter(member) => {
                    next.learners.remove(&member.replica);
                    next.voters.insert(member.replica, member.node);
                }
                MemberStep::AddLearner(member) => {
                    next.voters.remove(&member.replica);
                    let later = next.outgoing.contains_key(&member.replica);
                    if later { &mut next.learners_next } else { &mut next.learners }
                        .insert(member.replica, member.node);
                }
                MemberStep::Remove(replica) => {
                    next.voters.remove(replica);
                    next.learners.remove(replica);
                }
            }
        }
        next
    }

    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether the replica is a member in any role.
    pub fn contains(&self, replica: ReplicaId) -> bool {
        self.node_of(replica).is_some()
    }

    pub fn node_of(&self, replica: ReplicaId) -> Option<NodeId> {
        [&self.voters, &self.outgoing, &self.learners, &self.learners_next]
            .into_iter()
            .find_map(|m| m.get(&replica).copied())
    }

    /// Incoming and outgoing voters are both voters.
    pub fn role_of(&self, replica: ReplicaId) -> Option<Role> {
        if self.voters.contains_key(&replica) || self.outgoing.contains_key(&replica) {
            Some(Role::Voter)
        } else if self.learners.contains_key(&replica) {
            Some(Role::Learner)
        } else {
            None
        }
    }

    /// All members, each once.
    pub fn members(&self) -> IdMap<ReplicaId, NodeId> {
        let mut all = self.voters.clone();
        all.extend(&self.outgoing);
        all.extend(&self.learners);
        all.extend(&self.learners_next);
        all
    }

    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        [&self.voters, &self.outgoing, &self.learners, &self.learners_next]
            .into_iter()
            .find_map(|m| m.iter().find(|(_, n)| **n == node).map(|(r, _)| *r))
    }

    /// Whether the replicas for which `agrees` returns true are a quorum: a majority of each half.
    /// An empty configuration has no quorum.
    pub fn is_quorum(&self, mut agrees: impl FnMut(ReplicaId, NodeId) -> bool) -> bool {
        let mut majority = |half: &IdMap<ReplicaId, NodeId>| {
            let count = half.iter().filter(|(r, n)| agrees(**r, **n)).count();
            count > half.len() / 2
        };
        !self.voters.is_empty()
            && majority(&self.voters)
            && (self.outgoing.is_empty() || majority(&self.outgoing))
    }

    /// Appends the encoding (docs/internals/formats.md, "Membership").
    pub fn encode(&self, out: &mut BytesMut) {
        out.write_value(self);
    }

    pub fn decode(reader: &mut Reader) -> Result<Membership, DecodeError> {
        reader.value("membership")
    }
}

impl MembershipChange {
    /// Ends a joint configuration.
    pub fn leave_joint() -> MembershipChange {
        MembershipChange::default()
    }

    /// The data of a membership entry.
    pub fn encode(&self) -> Bytes {
        encode_with_format(CHANGE_FORMAT, self)
    }

    pub fn decode(bytes: Bytes) -> Result<MembershipChange, DecodeError> {
        decode_with_format(CHANGE_FORMAT, "membership change", bytes)
    }
}
