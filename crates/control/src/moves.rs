//! The moves in progress, for the status document. They follow from the control state and the
//! latest reports.

use crate::group::GroupRecord;
use crate::observed::Observed;
use crate::planner::joining;
use crate::state::ControlState;
use flotilla_types::{GroupId, IdSet, Membership, NodeId};
use std::fmt;

/// A replica that moves between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    pub group: GroupId,
    /// `None`: the group gets an additional replica.
    pub from: Option<NodeId>,
    /// `None`: the group loses a replica.
    pub to: Option<NodeId>,
    pub phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The group's leader has not reported, or the target node is down.
    Waiting,
    /// The target node is not a member yet.
    Adding,
    /// The target node is a learner.
    CatchingUp,
    /// The configuration is joint.
    Switching,
    /// The old replica is still a member, or its removal is not confirmed yet.
    Removing,
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Phase::Waiting => "waiting",
            Phase::Adding => "adding",
            Phase::CatchingUp => "catching-up",
            Phase::Switching => "switching",
            Phase::Removing => "removing",
        })
    }
}

/// All moves, in the order of the groups.
pub fn moves(state: &ControlState, observed: &Observed) -> Vec<Move> {
    let nothing = Membership::default();
    let mut all = Vec::new();
    for (group, record) in &state.groups {
        let report = observed.groups.get(group).map(|r| &r.membership);
        let coming: IdSet<NodeId> =
            report.map_or_default(|actual| joining(record, actual).collect());
        // A replica that is replaced on its own node does not move.
        let going: IdSet<NodeId> = record
            .going()
            .map(|m| m.node)
            .filter(|node| record.desired_on(*node).is_none())
            .collect();
        let mut to = coming.into_iter();
        let mut from = going.into_iter();
        loop {
            let from = from.next();
            let to = to.next();
            if from.is_none() && to.is_none() {
                break;
            }
            let phase = phase(record, report.unwrap_or(&nothing), to, observed);
            all.push(Move { group: *group, from, to, phase });
        }
    }
    all
}

fn phase(
    record: &GroupRecord,
    actual: &Membership,
    to: Option<NodeId>,
    observed: &Observed,
) -> Phase {
    let is_down = |node: NodeId| !observed.is_up(node);
    if actual.voters.is_empty() || to.is_some_and(is_down) {
        Phase::Waiting
    } else if actual.is_joint() {
        Phase::Switching
    } else if let Some(target) = to {
        let replica = record.desired_on(target).map(|(m, _)| m.replica);
        if replica.is_some_and(|r| actual.contains(r)) { Phase::CatchingUp } else { Phase::Adding }
    } else {
        Phase::Removing
    }
}
