//! Liveness: after the end of the faults, the cluster converges within a time limit. Each group has
//! one leader and its desired members, and all its replicas have applied the same entries.
//!
//! The simulation calls [`problems`] repeatedly. If there are still problems at the time limit,
//! they are the violation.

use super::Violation;
use flotilla_types::{GroupId, IdMap, IdSet, LogIndex, NodeId, ReplicaId, Term};
use std::time::Duration;

pub(crate) const PROPERTY: &str = "convergence";

/// The visible state of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaStatus {
    pub group: GroupId,
    pub replica: ReplicaId,
    pub node: NodeId,
    pub term: Term,
    pub leads: bool,
    pub applied: LogIndex,
    pub commit: LogIndex,
    pub voters: IdSet<NodeId>,
    pub learners: IdSet<NodeId>,
    pub joint: bool,
}

/// The members that a group should have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DesiredMembers {
    pub voters: IdSet<NodeId>,
    pub learners: IdSet<NodeId>,
}

/// Differences from the desired state. Empty if the cluster has converged.
pub fn problems(
    desired: &IdMap<GroupId, DesiredMembers>,
    replicas: &[ReplicaStatus],
) -> Vec<String> {
    find(desired, replicas, true)
}

/// As [`problems`], but replicas may lag.
pub fn placement_problems(
    desired: &IdMap<GroupId, DesiredMembers>,
    replicas: &[ReplicaStatus],
) -> Vec<String> {
    find(desired, replicas, false)
}

fn find(
    desired: &IdMap<GroupId, DesiredMembers>,
    all: &[ReplicaStatus],
    lag_counts: bool,
) -> Vec<String> {
    let mut problems = Vec::new();
    for (group, desired) in desired {
        let replicas: Vec<&ReplicaStatus> = all.iter().filter(|r| r.group == *group).collect();
        let term = replicas.iter().map(|r| r.term).max();
        let leaders: Vec<&&ReplicaStatus> =
            replicas.iter().filter(|r| r.leads && Some(r.term) == term).collect();
        let [leader] = leaders[..] else {
            problems.push(format!("{group} has {} leaders in {term:?}", leaders.len()));
            continue;
        };
        if leader.joint || leader.voters != desired.voters || leader.learners != desired.learners {
            problems.push(format!(
                "{group} has voters {:?}, learners {:?}, joint {}; desired: {desired:?}",
                leader.voters, leader.learners, leader.joint
            ));
        }
        // A replica that has not left the joint configuration may need the votes of old members.
        for replica in replicas.iter().filter(|r| r.joint && !r.leads) {
            problems.push(format!("{group}/{} on {} is joint", replica.replica, replica.node));
        }
        let members: IdSet<NodeId> =
            desired.voters.iter().chain(&desired.learners).copied().collect();
        let present: IdSet<NodeId> = replicas.iter().map(|r| r.node).collect();
        if members != present {
            problems.push(format!("{group} is on {present:?}; desired: {members:?}"));
        }
        for replica in replicas
            .iter()
            .filter(|r| lag_counts && (r.applied != leader.commit || r.term != leader.term))
        {
            let (applied, term) = (replica.applied, replica.term);
            problems.push(format!(
                "{group}/{} on {} is at {applied} in {term}, the leader's commit is {} in {}",
                replica.replica, replica.node, leader.commit, leader.term
            ));
        }
    }
    problems
}

/// The violation of a cluster that has not converged at the time limit.
pub fn violation(problems: &[String], waited: Duration) -> Violation {
    Violation::new(
        PROPERTY,
        format!(
            "not converged {} s after the end of the faults:\n    {}",
            waited.as_secs(),
            problems.join("\n    ")
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: u64, leads: bool, applied: u64) -> ReplicaStatus {
        ReplicaStatus {
            group: GroupId(1),
            replica: ReplicaId(node),
            node: NodeId(node),
            term: Term(3),
            leads,
            applied: LogIndex(applied),
            commit: LogIndex(9),
            voters: [NodeId(1), NodeId(2)].into(),
            learners: IdSet::new(),
            joint: false,
        }
    }

    #[test]
    fn each_difference_is_reported() {
        let desired = IdMap::from([(
            GroupId(1),
            DesiredMembers { voters: [NodeId(1), NodeId(2)].into(), learners: IdSet::new() },
        )]);
        let problems = |replicas: &[ReplicaStatus]| problems(&desired, replicas);
        assert_eq!(problems(&[replica(1, true, 9), replica(2, false, 9)]), Vec::<String>::new());
        assert_eq!(problems(&[replica(1, false, 9), replica(2, false, 9)]).len(), 1, "no leader");
        assert_eq!(problems(&[replica(1, true, 9), replica(2, false, 8)]).len(), 1, "behind");
        assert_eq!(problems(&[replica(1, true, 9)]).len(), 1, "missing");
        assert_eq!(
            problems(&[replica(1, true, 9), replica(2, false, 9), replica(3, false, 9)]).len(),
            1,
            "not removed"
        );
        let joint = |r: ReplicaStatus| ReplicaStatus { joint: true, ..r };
        assert_eq!(problems(&[joint(replica(1, true, 9)), replica(2, false, 9)]).len(), 1, "joint");
        assert_eq!(problems(&[]).len(), 1, "no replicas");
    }
}
