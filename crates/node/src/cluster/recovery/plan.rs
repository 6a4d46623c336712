//! Plans a recovery: finds the groups that lost their quorum, and the replica that each one
//! continues with. A pure function of the inventories of the nodes that answer.
//!
//! A group has a quorum if its remaining replicas form one in the configuration of the replica
//! that has applied most. Otherwise the voter with the longest log is chosen, by term, then index,
//! as in an election among the replicas that are left. A damaged voter may have lost entries that
//! it voted for, so it counts no more than a learner. Learners and damaged voters are chosen only
//! if no undamaged voter is left, again by the longest log. Acknowledged writes that no remaining
//! replica has are lost. Which ones is not known. Each of two voters has all of them.

use flotilla_control::{
    ControlState, GroupRecord, HeldReplica, Inventory, RecoveredGroup, Recovery,
};
use flotilla_state_machine::REPLICA_MARGIN_BITS;
use flotilla_types::{
    GroupId, IdMap, IdSet, LogIndex, Member, Membership, NodeId, ReplicaId, Role, Term,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

/// The epoch of a recovered control state exceeds all known ones by this. Lost nodes may have had
/// later control states.
pub(crate) const EPOCH_MARGIN: u64 = 1 << 20;

/// The inventories of the nodes that answer.
pub type Survey = IdMap<NodeId, Inventory>;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryPlan {
    /// Members that do not answer and had a replica in a group that lost its quorum. They are
    /// removed permanently.
    pub gone: IdSet<NodeId>,
    /// Other members that do not answer. No group needs them.
    pub absent: IdSet<NodeId>,
    /// Members that answer another node, but not the one that asks, each with that other node.
    pub reached_elsewhere: IdMap<NodeId, NodeId>,
    /// The number of groups that have a quorum.
    pub whole: usize,
    /// Groups whose recovery is in progress.
    pub under_way: IdSet<GroupId>,
    /// The groups that lost their quorum, in order.
    pub lost: Vec<LostGroup>,
}

/// A group without a quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostGroup {
    pub group: GroupId,
    /// The node on which it continues.
    pub node: NodeId,
    /// The replica that it continues with. `None`: none is left, so it begins empty.
    pub kept: Option<KeptCopy>,
    /// Nodes that had a replica and do not answer.
    pub gone: IdSet<NodeId>,
}

/// The replica that a group continues with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptCopy {
    pub replica: ReplicaId,
    /// The end of its log. The group keeps all of it.
    pub last: (Term, LogIndex),
    /// The last entry that is known to be committed.
    pub commit: LogIndex,
    /// Whether it had a vote. Otherwise it may be further behind.
    pub is_voter: bool,
    /// Whether it is known to have every acknowledged write.
    pub is_complete: bool,
    pub keys: u64,
    /// Bytes of its keys and values.
    pub bytes: u64,
}

/// The latest control state that any node has.
pub fn latest_control(survey: &Survey) -> Option<(NodeId, &ControlState)> {
    let latest =
        survey.iter().max_by_key(|(node, inventory)| (inventory.control.epoch, Reverse(**node)));
    latest.map(|(node, inventory)| (*node, &inventory.control))
}

pub fn plan_recovery(survey: &Survey) -> RecoveryPlan {
    let mut plan = RecoveryPlan::default();
    let Some((latest_at, control)) = latest_control(survey) else { return plan };
    let absent: IdSet<NodeId> =
        control.members().map(|(node, _)| node).filter(|node| !survey.contains_key(node)).collect();
    for (node, inventory) in survey {
        let reached = inventory.reaches.iter().filter(|reached| absent.contains(reached));
        plan.reached_elsewhere.extend(reached.map(|reached| (*reached, *node)));
    }
    let mut replicas: BTreeMap<GroupId, Vec<(NodeId, &HeldReplica)>> = BTreeMap::new();
    for (node, inventory) in survey {
        for replica in &inventory.replicas {
            replicas.entry(replica.key.group).or_default().push((*node, replica));
        }
    }
    let mut homes = nodes_for_empty_groups(survey, control);
    for (group, record) in &control.groups {
        let left = replicas.remove(group).unwrap_or_default();
        if is_in_progress(*group, record, &left, survey) {
            plan.under_way.insert(*group);
            continue;
        }
        let latest = left.iter().max_by_key(|(node, replica)| (replica.applied, Reverse(*node)));
        let membership = latest.map(|(_, replica)| &replica.membership);
        let can_vote = |id: ReplicaId| {
            left.iter().any(|(_, replica)| replica.key.replica == id && replica.can_vote())
        };
        if membership.is_some_and(|membership| membership.is_quorum(|replica, _| can_vote(replica)))
        {
            plan.whole += 1;
            continue;
        }
        let members = membership
            .map_or_default(|membership| membership.members().into_values().collect::<IdSet<_>>());
        let members = members.into_iter().chain(record.all().map(|member| member.node));
        let gone: IdSet<NodeId> = members.filter(|node| absent.contains(node)).collect();
        let kept = choose_replica(&left, membership);
        let node = match kept {
            Some((node, _)) => node,
            None if *group == GroupId::CONTROL => latest_at,
            None => {
                let (node, count) = homes
                    .iter_mut()
                    .min_by_key(|(node, count)| (**count, **node))
                    .expect("a node has answered");
                *count += 1;
                *node
            }
        };
        plan.gone.extend(&gone);
        plan.lost.push(LostGroup { group: *group, node, kept: kept.map(|(_, kept)| kept), gone });
    }
    plan.absent = absent.difference(&plan.gone).copied().collect();
    plan
}

/// The nodes that empty groups are spread over, each with its number of groups so far.
fn nodes_for_empty_groups(survey: &Survey, control: &ControlState) -> IdMap<NodeId, usize> {
    let is_active = |node: &&NodeId| control.is_active(**node);
    let active: IdMap<NodeId, usize> =
        survey.keys().filter(is_active).map(|node| (*node, 0)).collect();
    if active.is_empty() { survey.keys().map(|node| (*node, 0)).collect() } else { active }
}

/// Whether an earlier recovery of the group continues automatically.
fn is_in_progress(
    group: GroupId,
    record: &GroupRecord,
    left: &[(NodeId, &HeldReplica)],
    survey: &Survey,
) -> bool {
    let is_left = |id: ReplicaId| left.iter().any(|(_, replica)| replica.key.replica == id);
    record.recovery.is_some_and(|recovery| {
        let voter = record.voters.iter().find(|member| member.replica == recovery.voter);
        let inventory = voter.and_then(|voter| survey.get(&voter.node));
        let can_begin = recovery.from.is_none_or(is_left);
        !is_left(recovery.voter)
            && inventory.is_some_and(|inventory| can_begin || inventory.under_way.contains(&group))
    })
}

fn choose_replica(
    left: &[(NodeId, &HeldReplica)],
    membership: Option<&Membership>,
) -> Option<(NodeId, KeptCopy)> {
    let is_voter = |replica: &HeldReplica| {
        let has_vote =
            |membership: &Membership| membership.role_of(replica.key.replica) == Some(Role::Voter);
        membership.is_some_and(has_vote) || has_vote(&replica.membership)
    };
    // Without one, a learner may have writes that the voters have forgotten.
    let has_sure_voter = left.iter().any(|(_, replica)| is_voter(replica) && replica.can_vote());
    let rank = |(node, replica): &&(NodeId, &HeldReplica)| {
        (
            has_sure_voter && is_voter(replica) && !replica.is_damaged,
            replica.last,
            !replica.is_damaged,
            Reverse(*node),
        )
    };
    let (node, replica) = left.iter().max_by_key(rank)?;
    let HeldReplica { key, last, commit, keys, bytes, is_complete, .. } = **replica;
    Some((
        *node,
        KeptCopy {
            replica: key.replica,
            last,
            commit,
            is_voter: is_voter(replica),
            is_complete,
            keys,
            bytes,
        },
    ))
}

impl RecoveryPlan {
    /// Identifies the decisions of the plan. Counts, such as the number of keys, can change.
    pub fn id(&self) -> String {
        let mut bytes = Vec::new();
        for node in &self.gone {
            bytes.extend_from_slice(&node.0.to_le_bytes());
        }
        for lost in &self.lost {
            bytes.extend_from_slice(&lost.group.0.to_le_bytes());
            bytes.extend_from_slice(&lost.node.0.to_le_bytes());
            bytes.extend_from_slice(&lost.kept.map_or(0, |kept| kept.replica.0).to_le_bytes());
        }
        format!("{:016x}", xxh3_64(&bytes))
    }

    /// The control group, if it lost its quorum.
    pub fn control(&self) -> Option<&LostGroup> {
        self.lost.iter().find(|lost| lost.group == GroupId::CONTROL)
    }

    /// The plan as a command of the control group.
    pub fn command(&self, survey: &Survey) -> Recovery {
        let Some((_, control)) = latest_control(survey) else { return Recovery::default() };
        let is_control_lost = self.control().is_some();
        let replicas = || survey.values().flat_map(|inventory| &inventory.replicas);
        let seen = replicas().flat_map(|replica| {
            replica.membership.members().into_keys().chain([replica.key.replica])
        });
        let assigned =
            survey.values().map(|inventory| inventory.control.next_replica.saturating_sub(1));
        let highest = seen.map(|replica| replica.0).chain(assigned).max().unwrap_or(0);
        let first = ((highest >> REPLICA_MARGIN_BITS) + 1) << REPLICA_MARGIN_BITS;
        let recovered = |(lost, replica): (&LostGroup, u64)| RecoveredGroup {
            group: lost.group,
            voter: Member { replica: ReplicaId(replica), node: lost.node },
            from: lost.kept.map(|kept| kept.replica),
            // The last epochs of a lost control group are not known.
            expected_epoch: if is_control_lost {
                0
            } else {
                control.groups.get(&lost.group).map_or(0, |record| record.epoch)
            },
        };
        let groups: Vec<RecoveredGroup> = self.lost.iter().zip(first..).map(recovered).collect();
        let known = if is_control_lost { self.known_members(survey, control) } else { Vec::new() };
        let epoch = survey.values().map(|inventory| inventory.control.epoch).max().unwrap_or(0);
        Recovery {
            removed: self.gone.iter().copied().collect(),
            next_replica: first + groups.len() as u64,
            groups,
            known,
            epoch_floor: if is_control_lost { epoch + EPOCH_MARGIN } else { 0 },
        }
    }

    /// The actual members of the groups that still have a quorum.
    fn known_members(&self, survey: &Survey, control: &ControlState) -> Vec<(GroupId, Member)> {
        let mut known = BTreeSet::new();
        for replica in survey.values().flat_map(|inventory| &inventory.replicas) {
            let group = replica.key.group;
            let is_lost = self.lost.iter().any(|lost| lost.group == group);
            if !is_lost && control.groups.contains_key(&group) {
                for (id, node) in replica.membership.members() {
                    known.insert((group, id, node));
                }
            }
        }
        known.into_iter().map(|(group, replica, node)| (group, Member { replica, node })).collect()
    }
}

#[cfg(test)]
mod tests;
