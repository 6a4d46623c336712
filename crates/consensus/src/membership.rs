//! Converts memberships and their changes to and from the library's types.
//!
//! The library knows only replica ids; [`Membership`] also contains their nodes. A change with one
//! step is a simple change. Several steps are an explicit joint change, and a change without steps
//! ends the joint configuration. `auto_leave` is not used: it is lost if the leader changes before
//! it applies the joint entry (see `commit_apply` in raft-rs).

use flotilla_types::{IdMap, Member, MemberStep, Membership, MembershipChange, NodeId, ReplicaId};
use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};

pub(crate) fn to_conf_state(membership: &Membership) -> ConfState {
    let ids = |half: &IdMap<ReplicaId, NodeId>| half.keys().map(|r| r.0).collect::<Vec<_>>();
    ConfState {
        voters: ids(&membership.voters),
        learners: ids(&membership.learners),
        voters_outgoing: ids(&membership.outgoing),
        learners_next: ids(&membership.learners_next),
        ..Default::default()
    }
}

pub(crate) fn to_conf_change(change: &MembershipChange) -> ConfChangeV2 {
    let single = |step: &MemberStep| {
        let (kind, replica) = match *step {
            MemberStep::AddVoter(member) => (ConfChangeType::AddNode, member.replica),
            MemberStep::AddLearner(member) => (ConfChangeType::AddLearnerNode, member.replica),
            MemberStep::Remove(replica) => (ConfChangeType::RemoveNode, replica),
        };
        ConfChangeSingle { change_type: kind, node_id: replica.0, ..Default::default() }
    };
    let transition = if change.steps.len() > 1 {
        ConfChangeTransition::Explicit
    } else {
        ConfChangeTransition::Auto
    };
    ConfChangeV2 {
        transition,
        changes: change.steps.iter().map(single).collect::<Vec<_>>().into(),
        ..Default::default()
    }
}

/// The membership after `change` was applied to `old`. `state` is the resulting configuration of
/// the library.
pub(crate) fn after(old: &Membership, change: &MembershipChange, state: &ConfState) -> Membership {
    let mut nodes = old.members();
    for step in &change.steps {
        if let MemberStep::AddVoter(Member { replica, node })
        | MemberStep::AddLearner(Member { replica, node }) = *step
        {
            // A replica never moves to another node, so its first node stays.
            nodes.entry(replica).or_insert(node);
        }
    }
    let half = |ids: &[u64]| {
        let with_node = |id: &u64| {
            (
                ReplicaId(*id),
                *nodes
                    .get(&ReplicaId(*id))
                    .expect("the change that adds a replica contains its node"),
            )
        };
        ids.iter().map(with_node).collect()
    };
    Membership {
        voters: half(&state.voters),
        outgoing: half(&state.voters_outgoing),
        learners: half(&state.learners),
        learners_next: half(&state.learners_next),
    }
}

/// Why a membership is invalid, if it is. The library panics on some invalid ones.
pub(crate) fn invalid_reason(membership: &Membership) -> Option<&'static str> {
    let Membership { voters, outgoing, learners, learners_next } = membership;
    let meets = |a: &IdMap<ReplicaId, NodeId>, b: &IdMap<ReplicaId, NodeId>| {
        a.keys().any(|r| b.contains_key(r))
    };
    if voters.is_empty() {
        Some("no voters")
    } else if membership.members().contains_key(&ReplicaId(0)) {
        Some("replica id 0")
    } else if meets(learners, voters) || meets(learners, outgoing) || meets(learners, learners_next)
    {
        Some("a learner has another role too")
    } else if meets(learners_next, voters) {
        Some("an incoming voter is a future learner")
    } else if !learners_next.keys().all(|r| outgoing.contains_key(r)) {
        Some("a future learner is not an outgoing voter")
    } else {
        None
    }
}
