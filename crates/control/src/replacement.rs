//! Chooses the damaged replicas to replace.

use crate::{ControlCommand, ControlState, Observed};
use flotilla_types::{Membership, ReplicaKey, Role};

/// The commands that replace reported damaged replicas, if their groups continue without them.
pub fn replace_damaged(control: &ControlState, observed: &Observed) -> Vec<ControlCommand> {
    let is_due =
        |key: &&ReplicaKey| control.is_desired(**key) && is_replaceable(**key, control, observed);
    observed
        .damaged
        .iter()
        .filter(is_due)
        .map(|key| ControlCommand::ReseedReplica { group: key.group, replica: key.replica })
        .collect()
}

/// Whether a damaged replica can be replaced: its group continues with voters that have the data.
/// These are applied voters on nodes that are up, not unsure, lagging, damaged or replaced
/// themselves. They must be a quorum of the applied configuration. If the damaged replica is a
/// voter or can become one soon, they must also be a quorum of the desired voters.
fn is_replaceable(key: ReplicaKey, control: &ControlState, observed: &Observed) -> bool {
    let Some(record) = control.groups.get(&key.group) else { return false };
    let Some(report) = observed.groups.get(&key.group) else { return false };
    let has_data = |replica, node| {
        let other = ReplicaKey { replica, ..key };
        replica != key.replica
            && observed.can_vote(key.group, node)
            && report.membership.role_of(replica) == Some(Role::Voter)
            && !report.lagging.contains(&replica)
            && !observed.damaged.contains(&other)
            && !control.is_replaced(other)
    };
    let leader = report.membership.replica_on(report.leader);
    let may_vote = report.membership.role_of(key.replica) == Some(Role::Voter)
        || !report.lagging.contains(&key.replica);
    report.record_epoch == record.epoch
        && leader.is_some_and(|leader| has_data(leader, report.leader))
        && report.membership.is_quorum(has_data)
        && (!may_vote || Membership::of_voters(record.voters.iter().copied()).is_quorum(has_data))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::report::GroupReport;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_types::{ClusterId, GroupId, Member, NodeId, ReplicaId, Term};

    const SHARD: GroupId = GroupId(1);

    fn voters(nodes: &[u64]) -> Vec<Member> {
        nodes.iter().map(|node| Member { replica: ReplicaId(*node), node: NodeId(*node) }).collect()
    }

    /// Whether the replica on node 1 can be replaced. Node 2 leads the group, voters on nodes 1 to
    /// 3 are desired.
    fn replaceable(applied: Membership, up: &[u64], damaged: &[u64], replaced: &[u64]) -> bool {
        replaceable_of(1, 2, applied, up, damaged, replaced)
    }

    fn replaceable_of(
        replica: u64,
        leader: u64,
        applied: Membership,
        up: &[u64],
        damaged: &[u64],
        replaced: &[u64],
    ) -> bool {
        let mut control =
            ControlState::genesis(ClusterId(1), NodeId(1), NodeProfile::new("n", "", "h:1"), 1, 3);
        let record = control.groups.get_mut(&SHARD).expect("genesis creates it");
        record.voters = voters(&[1, 2, 3]);
        record.lost = voters(replaced);
        let report = GroupReport {
            slots: Default::default(),
            leader: NodeId(leader),
            term: Term(2),
            membership: applied,
            change_pending: false,
            record_epoch: record.epoch,
            bytes: 0,
            load: None,
            lagging: if replica == 1 { vec![] } else { vec![ReplicaId(replica)] },
            scrub: Default::default(),
            sending: None,
            is_restoring: false,
        };
        let nodes = up.iter().map(|node| (NodeId(*node), crate::NodeHealth::Up)).collect();
        let key = |id: &u64| ReplicaKey { group: SHARD, replica: ReplicaId(*id) };
        let observed = Observed {
            nodes,
            groups: [(SHARD, report)].into(),
            damaged: damaged.iter().map(key).collect(),
            ..Observed::default()
        };
        is_replaceable(key(&replica), &control, &observed)
    }

    #[test]
    fn replacement_requires_an_undamaged_quorum_of_the_applied_voters() {
        let three = || Membership::of_voters(voters(&[1, 2, 3]));
        assert!(replaceable(three(), &[1, 2, 3], &[1], &[]));
        assert!(!replaceable(three(), &[1, 2], &[1], &[]), "node 3 is down");
        assert!(!replaceable(three(), &[1, 2, 3], &[1, 3], &[]), "two of three are damaged");
        assert!(
            !replaceable(three(), &[1, 2, 3], &[1], &[3]),
            "the replacement of 3 still copies the data"
        );
        let learners = [(ReplicaId(2), NodeId(2)), (ReplicaId(3), NodeId(3))].into();
        let growing = Membership { learners, ..Membership::of_voters(voters(&[1])) };
        assert!(
            !replaceable(growing.clone(), &[1, 2, 3], &[1], &[]),
            "learners still copy the data"
        );
        assert!(
            replaceable_of(2, 1, growing, &[1, 2, 3], &[2], &[]),
            "a learner that does not answer is not needed"
        );
        let joint = Membership { outgoing: [(ReplicaId(1), NodeId(1))].into(), ..three() };
        assert!(!replaceable(joint, &[1, 2, 3], &[1], &[]), "the outgoing half needs it");
    }
}
