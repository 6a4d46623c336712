//! Replaces replicas that differ from the others.
//!
//! A group's leader compares hashes of the same log index: digests of all applied entries, and
//! hashes of the stored rows (`scrub`). A replica that differs from a majority of the voters is
//! replaced. Without a majority, the group refuses writes.

use crate::shards::replica::table::Replicas;
use crate::turn::effect::Notice;
use crate::turn::{Context, Turn};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::{GroupId, IdMap, LogIndex, Membership, NodeId, ReplicaId, ReplicaKey};

const DIGESTS_KEPT: usize = 8;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Comparison {
    /// All known hashes are equal.
    Agreed,
    /// Some differ, and more voters must answer to show which ones are right.
    Open,
    /// These differ from a majority.
    Minority(Vec<ReplicaId>),
    /// All voters have answered, and no majority agrees.
    Undecided,
}

/// Replicas that differ from a majority. The caller must have them replaced.
#[derive(Debug)]
pub(crate) struct Diverged {
    /// It has compared the hashes, and may be one of them.
    pub(crate) leader: ReplicaKey,
    pub(crate) index: LogIndex,
    /// Each with its node, unless it has left the group.
    pub(crate) members: Vec<(ReplicaId, Option<NodeId>)>,
}

impl Diverged {
    pub(super) fn includes_leader(&self) -> bool {
        self.members.iter().any(|(id, _)| *id == self.leader.replica)
    }
}

/// Compares hashes of one index.
pub(crate) fn compare(hashes: &IdMap<ReplicaId, u64>, membership: &Membership) -> Comparison {
    let mut values = hashes.values();
    let first = values.next();
    if values.all(|other| Some(other) == first) {
        return Comparison::Agreed;
    }
    // A single voter is a quorum, but of two different replicas, either can be right.
    let is_shared = |hash: &u64| hashes.values().filter(|other| *other == hash).count() > 1;
    let agreed = hashes.values().copied().find(|hash| {
        is_shared(hash) && membership.is_quorum(|id, _| hashes.get(&id) == Some(hash))
    });
    match agreed {
        Some(agreed) => Comparison::Minority(
            hashes.iter().filter(|(_, hash)| **hash != agreed).map(|(id, _)| *id).collect(),
        ),
        None if membership.voters.keys().all(|voter| hashes.contains_key(voter)) => {
            Comparison::Undecided
        }
        None => Comparison::Open,
    }
}

#[must_use]
pub(crate) fn report_digest(
    group: GroupId,
    index: LogIndex,
    hash: u64,
    replicas: &mut Replicas,
    cx: &Context,
    turn: &mut Turn,
) -> Option<Diverged> {
    let replica = replicas.get(&group)?;
    let own = replica.key().replica;
    if replica.is_leader() {
        return handle_digest(group, own, index, hash, replicas, turn);
    }
    if let Some(node) = replica.leader_node().filter(|node| cx.peers.is_linked(*node)) {
        turn.send(node, PeerMessage::Digest { group, replica: own, index, hash });
    }
    None
}

/// Compares the digests of a group led here.
#[must_use]
pub(crate) fn handle_digest(
    group: GroupId,
    from: ReplicaId,
    index: LogIndex,
    hash: u64,
    replicas: &mut Replicas,
    turn: &mut Turn,
) -> Option<Diverged> {
    let replica = replicas.get_mut(&group)?;
    let leader = replica.leader.as_mut()?;
    let is_member = replica.group.membership().role_of(from).is_some();
    if !is_member {
        return None;
    }
    let at = leader.digests.entry(index).or_default();
    at.insert(from, hash);
    let comparison = compare(at, replica.group.membership());
    while leader.digests.len() > DIGESTS_KEPT {
        leader.digests.pop_first();
    }
    handle_comparison(group, index, &comparison, replicas, turn)
}

#[must_use]
pub(crate) fn handle_comparison(
    group: GroupId,
    index: LogIndex,
    comparison: &Comparison,
    replicas: &mut Replicas,
    turn: &mut Turn,
) -> Option<Diverged> {
    let replica = replicas.get_mut(&group)?;
    let minority = match comparison {
        Comparison::Agreed | Comparison::Open => return None,
        Comparison::Undecided => {
            if !replica.is_diverged() {
                replica.note_diverged();
                let line = format!(
                    "{group}: its replicas differ at {index} and no majority agrees; its \
                     writes are refused"
                );
                turn.notify(Notice::error(line).of_group(group));
            }
            return None;
        }
        Comparison::Minority(minority) => minority,
    };
    replica.note_majority_found();
    let membership = replica.group.membership();
    let members = minority.iter().map(|id| (*id, membership.node_of(*id))).collect();
    Some(Diverged { leader: replica.key(), index, members })
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::{Member, NodeId};

    #[test]
    fn only_a_majority_of_voters_decides_which_replica_differs() {
        let members = (1..=3).map(|id| Member { replica: ReplicaId(id), node: NodeId(id) });
        let mut membership = Membership::of_voters(members);
        membership.learners.insert(ReplicaId(4), NodeId(4));
        let compare = |hashes: &[(u64, u64)]| {
            compare(&hashes.iter().map(|(id, hash)| (ReplicaId(*id), *hash)).collect(), &membership)
        };
        assert_eq!(compare(&[(1, 7)]), Comparison::Agreed);
        assert_eq!(compare(&[(1, 7), (2, 7), (3, 7), (4, 7)]), Comparison::Agreed);
        assert_eq!(compare(&[(1, 7), (2, 8)]), Comparison::Open, "one of two, and a third to come");
        assert_eq!(compare(&[(1, 7), (4, 8)]), Comparison::Open, "a learner is no majority");
        assert_eq!(compare(&[(1, 7), (2, 8), (3, 7)]), Comparison::Minority(vec![ReplicaId(2)]));
        assert_eq!(compare(&[(1, 7), (2, 7), (4, 8)]), Comparison::Minority(vec![ReplicaId(4)]));
        assert_eq!(compare(&[(1, 7), (2, 8), (3, 9)]), Comparison::Undecided);
        let mut two = Membership::of_voters([Member { replica: ReplicaId(1), node: NodeId(1) }]);
        two.learners.insert(ReplicaId(2), NodeId(2));
        assert_eq!(
            super::compare(&[(ReplicaId(1), 7), (ReplicaId(2), 8)].into(), &two),
            Comparison::Undecided,
            "either may be damaged"
        );
    }
}
