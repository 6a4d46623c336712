//! Tests of the control state and its rows.

use super::*;
use crate::verdicts::VerdictChange;
use bytes::Bytes;
use flotilla_protocol::report::GroupReport;
use flotilla_protocol::request::{Formats, NodeProfile};
use flotilla_protocol::verdict::{Finding, Symptom};
use flotilla_types::{
    ClusterId, GroupId, IdMap, IdSet, Membership, NodeId, ReplicaId, ReplicaKey, Role, ShardId,
    Slots, Term,
};
use proptest::prelude::*;
use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

/// Its format level is fixed, so that a new level changes no expected byte.
fn profile(name: &str) -> NodeProfile {
    let formats = Formats { min: 1, max: 1 };
    NodeProfile { formats, data_format: 1, ..NodeProfile::new(name, "h:1", "h:2") }
}

fn new_cluster() -> ControlState {
    ControlState::genesis(ClusterId(7), NodeId(1), profile("a"), 4, 3)
}

fn add(node: u64, name: &str, replaces: Option<NodeId>) -> ControlCommand {
    ControlCommand::AddNode { node: NodeId(node), profile: profile(name), replaces }
}

fn set(state: &ControlState, group: u32, voters: &[u64], learners: &[u64]) -> ControlCommand {
    ControlCommand::SetGroup {
        group: GroupId(group),
        expected_epoch: state.groups[&GroupId(group)].epoch,
        voters: voters.iter().map(|n| NodeId(*n)).collect(),
        learners: learners.iter().map(|n| NodeId(*n)).collect(),
        preferred_leader: None,
    }
}

fn key(group: u32, replica: u64) -> ReplicaKey {
    ReplicaKey { group: GroupId(group), replica: ReplicaId(replica) }
}

/// Of a group that has its desired voters.
fn report(state: &ControlState, group: u32) -> GroupReport {
    let record = &state.groups[&GroupId(group)];
    GroupReport {
        record_epoch: record.epoch,
        ..GroupReport::new(NodeId(1), Term(2), Membership::of_voters(record.voters.iter().copied()))
    }
}

#[test]
fn split_waits_for_each_founder_on_a_healthy_node() {
    let mut state = new_cluster();
    let node = NodeId(1);
    let mut observed = Observed {
        groups: [(GroupId(1), report(&state, 1))].into(),
        nodes: [(node, NodeHealth::Up)].into(),
        epoch_min: u64::MAX,
        ..Observed::default()
    };
    let slots = Slots { start: 2048, end: 4096 };
    let plan = Resharding::new(&state, &observed).plan_split(ShardId(0), slots, Rule::Operator);
    state.apply(&ControlCommand::StartMigration(plan.unwrap()));
    let record = &state.layout.migrations[0];
    let founder = record.founders.replica_on(node).unwrap();
    for (lagging, degraded, begins) in
        [(vec![], vec![], true), (vec![founder], vec![], false), (vec![founder], vec![node], true)]
    {
        observed.groups.insert(GroupId(5), GroupReport { lagging, ..report(&state, 5) });
        observed.degraded = degraded.into_iter().collect();
        assert_eq!(Resharding::new(&state, &observed).advance(record).is_some(), begins);
    }
}

#[test]
fn migration_starts_only_if_all_copies_fit_on_the_disk() {
    let mut state = new_cluster();
    let node = NodeId(1);
    let groups = (1..=4)
        .map(|group| (GroupId(group), GroupReport { bytes: 1 << 30, ..report(&state, group) }))
        .collect();
    let observed = Observed {
        groups,
        nodes: [(node, NodeHealth::Up)].into(),
        free_bytes: [(node, 3 << 30)].into(),
        ..Observed::default()
    };
    let split = |state: &ControlState, shard, start, end| {
        Resharding::new(state, &observed).plan_split(
            ShardId(shard),
            Slots { start, end },
            Rule::Operator,
        )
    };
    state.apply(&ControlCommand::StartMigration(
        split(&state, 0, 2048, 4096).expect("one copy fits"),
    ));
    assert!(
        split(&state, 1, 6144, 8192).is_err_and(
            |reason| reason.ends_with("for a copy of shard 1: free 1.2GiB, or add nodes")
        )
    );
}

#[test]
fn node_stays_if_its_removal_was_undone() {
    let mut state = new_cluster();
    state.apply(&add(2, "b", None));
    state.apply(&ControlCommand::RemoveNode { node: NodeId(2), removal: Removal::Drained });
    assert_ne!(state.nodes[&NodeId(2)].state, NodeState::Removed);
}

/// Other releases compute the same hashes.
#[test]
fn changes_keep_their_encoding() {
    let mut state = new_cluster();
    let commands = [
        ControlCommand::DrainNode { node: NodeId(1) },
        ControlCommand::ReseedReplica { group: GroupId(1), replica: ReplicaId(2) },
    ];
    let changes = commands.map(|command| {
        let rows = state.apply(&command).rows;
        state.change_of(command, &rows).expect("it changes a row")
    });
    let message = ControlChanges { epoch: state.epoch, changes: changes.into() };
    let bytes = message.encode();
    let expected = [
        "01 0300000000000000 02000000",
        "0100000000000000 01 0100000000000000 7409d7123fcc5394",
        "0200000000000000 07 01000000 0200000000000000 ba821c5952617fba",
    ];
    assert_eq!(format!("{bytes:x}"), expected.concat().replace(' ', ""));
    assert_eq!(ControlChanges::decode(bytes), Ok(message));
}

#[test]
fn repeated_join_succeeds_and_taken_name_is_refused() {
    let mut state = new_cluster();
    let first = state.apply(&add(2, "b", None));
    assert_eq!(first.answer, ControlAnswer::Accepted);
    assert_eq!(first.rows, [RowKey::Node(NodeId(2)), RowKey::Header]);
    let epoch = state.epoch;
    let again = state.apply(&add(2, "b", None));
    assert_eq!((again.answer, again.rows.len(), state.epoch), (first.answer, 0, epoch));
    let taken = Refusal::NameTaken { holder: NodeId(2), holder_state: NodeState::Active };
    assert_eq!(state.apply(&add(3, "b", None)).answer, ControlAnswer::Refused(taken));
}

#[test]
fn move_to_abandoned_node_is_reversed() {
    let mut state = new_cluster();
    for (node, name) in [(2, "b"), (3, "c"), (4, "d")] {
        state.apply(&add(node, name, None));
    }
    state.apply(&set(&state.clone(), 1, &[1, 2, 3], &[]));
    let present = Membership::of_voters(state.groups[&GroupId(1)].voters.iter().copied());
    state.apply(&set(&state.clone(), 1, &[1, 2, 4], &[]));
    let report = GroupReport { membership: present, ..report(&state, 1) };
    let limits = PlanLimits::default();
    let mut observed = Observed { groups: [(GroupId(1), report)].into(), ..Observed::default() };
    observed.nodes.extend([1, 2, 3].map(|node| (NodeId(node), NodeHealth::Up)));
    let for_time = limits.replace_after.expect("the default has a limit");
    observed.nodes.insert(NodeId(4), NodeHealth::Down { for_time: for_time / 2 });
    assert_eq!(plan(&state, &observed, &limits), [], "the node may return");
    observed.nodes.insert(NodeId(4), NodeHealth::Down { for_time });
    assert_eq!(plan(&state, &observed, &limits), [set(&state, 1, &[1, 2, 3], &[])]);
}

#[test]
fn full_node_does_not_block_moves_to_others() {
    let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile("a"), 30, 1);
    state.apply(&add(2, "b", None));
    state.apply(&add(3, "c", None));
    let groups = state.groups.keys().map(|group| (*group, report(&state, group.0))).collect();
    let nodes = [1, 2, 3].map(|node| (NodeId(node), NodeHealth::Up)).into();
    let observed = Observed { groups, nodes, full: [NodeId(2)].into(), ..Observed::default() };
    let target = |command| match command {
        ControlCommand::SetGroup { group, voters, .. } if group != GroupId::CONTROL => voters,
        _ => Vec::new(),
    };
    assert_eq!(
        plan(&state, &observed, &PlanLimits::default())
            .into_iter()
            .flat_map(target)
            .collect::<IdSet<_>>(),
        [NodeId(3)].into()
    );
}

/// Plans for a shard with these voters, which moves to `desired`. Node 4 is full, and node 3 is
/// draining if `drains`.
fn plan_beside_full_node(nodes: u64, desired: &[u64], drains: bool) -> Option<Vec<u64>> {
    let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile("n1"), 1, 3);
    for node in 2..=nodes {
        // The placement prefers the full node.
        let profile = NodeProfile {
            weight: if node == 4 { 1_000 } else { 100 },
            ..profile(&format!("n{node}"))
        };
        state.apply(&ControlCommand::AddNode { node: NodeId(node), profile, replaces: None });
    }
    state.apply(&set(&state, 1, &[1, 2, 3], &[]));
    let membership = report(&state, 1).membership;
    state.apply(&set(&state, 1, desired, &[]));
    if drains {
        state.apply(&ControlCommand::DrainNode { node: NodeId(3) });
    }
    let groups = [(GroupId(1), GroupReport { membership, ..report(&state, 1) })].into();
    let nodes = (1..=nodes).map(|node| (NodeId(node), NodeHealth::Up)).collect();
    let observed = Observed { groups, nodes, full: [NodeId(4)].into(), ..Observed::default() };
    plan(&state, &observed, &PlanLimits::default()).into_iter().find_map(|command| match command {
        ControlCommand::SetGroup { voters, .. } => Some(voters.iter().map(|node| node.0).collect()),
        _ => None,
    })
}

#[test]
fn repairs_and_moves_do_not_wait_for_a_full_node() {
    assert_eq!(plan_beside_full_node(5, &[1, 2, 3], true), Some(vec![1, 2, 5]), "a repair");
    assert_eq!(
        plan_beside_full_node(5, &[1, 2, 4], true),
        Some(vec![1, 2, 5]),
        "a repair in progress"
    );
    assert_eq!(
        plan_beside_full_node(5, &[1, 2, 4], false),
        Some(vec![1, 2, 3]),
        "a move for balance is reversed"
    );
    assert_eq!(plan_beside_full_node(4, &[1, 2, 4], true), None, "no other node is left");
}

#[test]
fn spare_copies_stay_while_a_remaining_one_is_unfit() {
    for (voters, learners) in [(&[1, 2, 3][..], &[][..]), (&[1], &[2])] {
        let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile("n1"), 1, 3);
        let nodes = Vec::from_iter(voters.iter().chain(learners).copied().map(NodeId));
        for node in &nodes[1..] {
            state.apply(&add(node.0, &format!("n{}", node.0), None));
        }
        state.apply(&set(&state, 1, voters, learners));
        state.replicas_desired = 1;
        let mut report = report(&state, 1);
        let learners = state.groups[&GroupId(1)].learners.iter();
        report.membership.learners = learners.map(|member| (member.replica, member.node)).collect();
        let fit = Observed {
            groups: [(GroupId(1), report)].into(),
            nodes: nodes.iter().map(|node| (*node, NodeHealth::Up)).collect(),
            ..Observed::default()
        };
        let last_copy = |state: &ControlState, observed: &Observed| {
            let commands = plan(state, observed, &PlanLimits::default());
            commands.into_iter().find_map(|command| match command {
                ControlCommand::SetGroup { voters, learners, .. }
                    if voters.len() + learners.len() == 1 =>
                {
                    Some(voters[0])
                }
                _ => None,
            })
        };
        let node = last_copy(&state, &fit).expect("the others are spare");
        for unfit in [
            Observed { unsure: [(GroupId(1), node)].into(), ..fit.clone() },
            Observed { degraded: [node].into(), ..fit.clone() },
            Observed { full: [node].into(), ..fit.clone() },
        ] {
            assert_eq!(last_copy(&state, &unfit), None);
        }
        let (own, others) = Default::default();
        let finding = Finding { symptom: Symptom::Outages, own, others };
        state.verdicts.apply(VerdictChange::Give(node, finding), &mut Vec::new());
        assert_eq!(last_copy(&state, &fit), None);
    }
}

#[test]
fn recovery_stays_on_a_full_node() {
    let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile("a"), 1, 1);
    state.apply(&add(2, "b", None));
    state.apply(&add(3, "c", None));
    let groups = [(GroupId(1), report(&state, 1))].into();
    let voter = flotilla_types::Member { replica: ReplicaId(90), node: NodeId(2) };
    let recovered = RecoveredGroup { group: GroupId(1), voter, from: None, expected_epoch: 0 };
    let recovery = Recovery {
        removed: vec![NodeId(1)],
        groups: vec![recovered],
        next_replica: 99,
        ..Recovery::default()
    };
    assert_eq!(state.apply(&ControlCommand::Recover(recovery)).answer, ControlAnswer::Accepted);
    let nodes = [2, 3].map(|node| (NodeId(node), NodeHealth::Up)).into();
    let observed = Observed { groups, nodes, full: [NodeId(2)].into(), ..Observed::default() };
    let commands = plan(&state, &observed, &PlanLimits::default());
    assert!(
        !commands
            .iter()
            .any(|command| matches!(command, ControlCommand::SetGroup { group: GroupId(1), .. })),
        "{commands:?}"
    );
}

/// Grows a cluster from one node, whose replicas of the first `damaged` shards cannot send
/// snapshots. Returns the number of groups with all replicas, and the number of shards that the
/// first node should lead.
fn grow(nodes: u64, damaged: u32) -> (usize, usize) {
    let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile("n1"), 63, 3);
    for node in 2..=nodes {
        state.apply(&add(node, &format!("n{node}"), None));
    }
    let of_voters = |record: &GroupRecord| Membership::of_voters(record.voters.iter().copied());
    let mut actual: IdMap<GroupId, Membership> =
        state.groups.iter().map(|(group, record)| (*group, of_voters(record))).collect();
    let damaged_replicas = (1..=damaged)
        .map(|shard| key(shard, state.groups[&GroupId(shard)].voters[0].replica.0))
        .collect();
    let mut observed = Observed { damaged: damaged_replicas, ..Observed::default() };
    observed.nodes.extend((1..=nodes).map(|node| (NodeId(node), NodeHealth::Up)));
    for _ in 0..200 {
        let report = |group: &GroupId| GroupReport {
            membership: actual[group].clone(),
            ..report(&state, group.0)
        };
        observed.groups = state.groups.keys().map(|group| (*group, report(group))).collect();
        plan(&state, &observed, &PlanLimits::default())
            .iter()
            .for_each(|command| drop(state.apply(command)));
        for (group, record) in
            state.groups.iter().filter(|(group, _)| !(1..=damaged).contains(&group.0))
        {
            let learners =
                record.learners.iter().map(|member| (member.replica, member.node)).collect();
            actual.insert(*group, Membership { learners, ..of_voters(record) });
        }
    }
    let copied =
        actual.values().filter(|membership| membership.members().len() as u64 == nodes).count();
    let shards = state.groups.iter().filter(|(group, _)| **group != GroupId::CONTROL);
    (copied, shards.filter(|(_, record)| record.preferred_leader == Some(NodeId(1))).count())
}

#[test]
fn damaged_shards_do_not_block_others() {
    assert_eq!(grow(2, 4).0, 64 - 4);
    assert_eq!(grow(3, 0), (64, 21));
    let (copied, led_by_first) = grow(3, 1);
    assert_eq!(copied, 63);
    assert!(led_by_first <= 22, "{led_by_first} of 63 shards");
}

#[test]
fn leaving_leader_transfers_leadership_to_healthy_voter() {
    let mut state = new_cluster();
    for (node, name) in [(2, "b"), (3, "c"), (4, "d")] {
        state.apply(&add(node, name, None));
    }
    state.apply(&set(&state.clone(), 1, &[1, 2, 3], &[]));
    let present = Membership::of_voters(state.groups[&GroupId(1)].voters.iter().copied());
    state.apply(&set(&state.clone(), 1, &[2, 3, 4], &[]));
    let record = &state.groups[&GroupId(1)];
    let replica_on = |node: u64| {
        record.desired_on(NodeId(node)).map(|(member, _)| member.replica).expect("it is desired")
    };
    let learners = [(replica_on(4), NodeId(4))].into();
    let present = Membership { learners, ..present };
    let leader = present.replica_on(NodeId(1)).expect("it leads");
    let next = |degraded: u64| {
        next_step(record, &present, leader, |_| true, |node| node != NodeId(degraded), false)
    };
    assert_eq!(next(0), Some(Step::TransferLeadership(replica_on(2))));
    assert_eq!(next(2), Some(Step::TransferLeadership(replica_on(3))));
    let step = next_step(record, &present, leader, |_| true, |node| node == NodeId(4), false);
    assert_matches!(
        step,
        Some(Step::Propose(_)),
        "the new voter must be able to take over: {step:?}"
    );
    let step = next_step(record, &present, leader, |_| true, |_| false, false);
    assert_matches!(
        step,
        Some(Step::TransferLeadership(_)),
        "a joint configuration could not end: {step:?}"
    );
}

/// Otherwise the leader on the old node gets no reports and considers all nodes dead.
#[test]
fn nodes_report_to_old_and_new_voters_while_control_group_moves() {
    let mut state = new_cluster();
    state.apply(&add(2, "b", None));
    state.apply(&set(&state.clone(), 0, &[2], &[]));
    assert_eq!(state.planners(), [NodeId(1), NodeId(2)].into());
    let expected_epoch = state.groups[&GroupId::CONTROL].epoch;
    let left = state.groups[&GroupId::CONTROL].leaving[0].replica;
    state.apply(&ControlCommand::ConfirmLeft {
        group: GroupId::CONTROL,
        expected_epoch,
        replicas: vec![left],
    });
    assert_eq!(state.planners(), [NodeId(2)].into());
}

#[test]
fn replaced_node_is_removed_permanently_and_frees_its_name() {
    let mut state = new_cluster();
    state.apply(&add(2, "b", None));
    assert_eq!(
        state.apply(&add(3, "c", Some(NodeId(2)))).answer,
        ControlAnswer::Refused(Refusal::NotTheHolder { node: NodeId(2) })
    );
    assert_eq!(state.apply(&add(3, "b", Some(NodeId(2)))).answer, ControlAnswer::Accepted);
    assert_eq!(
        state.apply(&add(3, "b", Some(NodeId(2)))).answer,
        ControlAnswer::Accepted,
        "repeated"
    );
    assert_eq!(state.nodes[&NodeId(2)].state, NodeState::Removed);
    assert_eq!(
        state.apply(&add(2, "x", None)).answer,
        ControlAnswer::Refused(Refusal::NodeRemoved { node: NodeId(2) })
    );
}

#[test]
fn replica_keeps_id_until_removal_is_confirmed() {
    let mut state = new_cluster();
    state.apply(&add(2, "b", None));
    state.apply(&set(&state.clone(), 1, &[1, 2], &[]));
    assert_eq!(state.placement_status(key(1, 6)), PlacementStatus::Desired(Role::Voter));
    assert_eq!(state.placement_status(key(1, 7)), PlacementStatus::Unknown);
    state.apply(&set(&state.clone(), 1, &[1], &[]));
    assert_eq!(state.placement_status(key(1, 6)), PlacementStatus::Leaving);
    // The removal was not confirmed, so the replica may still exist and keeps its id.
    state.apply(&set(&state.clone(), 1, &[1], &[2]));
    assert_eq!(state.placement_status(key(1, 6)), PlacementStatus::Desired(Role::Learner));
    state.apply(&set(&state.clone(), 1, &[1], &[]));
    let expected_epoch = state.groups[&GroupId(1)].epoch;
    state.apply(&ControlCommand::ConfirmLeft {
        group: GroupId(1),
        expected_epoch,
        replicas: vec![ReplicaId(6)],
    });
    assert_eq!(state.placement_status(key(1, 6)), PlacementStatus::Removed);
    state.apply(&set(&state.clone(), 1, &[1, 2], &[]));
    assert_eq!(
        state.groups[&GroupId(1)].desired_on(NodeId(2)).map(|(m, _)| m.replica),
        Some(ReplicaId(7))
    );
}

#[test]
fn damaged_replica_gets_new_id_on_same_node() {
    let mut state = new_cluster();
    state.apply(&add(2, "b", None));
    state.apply(&set(&state.clone(), 1, &[1, 2], &[]));
    state.apply(&ControlCommand::ReseedReplica { group: GroupId(1), replica: ReplicaId(6) });
    assert_eq!(
        (state.placement_status(key(1, 6)), state.placement_status(key(1, 7))),
        (PlacementStatus::Leaving, PlacementStatus::Desired(Role::Voter))
    );
    state.apply(&set(&state.clone(), 1, &[1], &[]));
    let expected_epoch = state.groups[&GroupId(1)].epoch;
    state.apply(&ControlCommand::ConfirmLeft {
        group: GroupId(1),
        expected_epoch,
        replicas: vec![ReplicaId(7)],
    });
    state.apply(&set(&state.clone(), 1, &[1, 2], &[]));
    assert_eq!(state.placement_status(key(1, 6)), PlacementStatus::Leaving);
    assert_eq!(state.placement_status(key(1, 8)), PlacementStatus::Desired(Role::Voter));
}

#[test]
fn refused_command_changes_nothing() {
    let mut state = new_cluster();
    state.apply(&add(2, "b", None));
    let refused = [
        ControlCommand::SetGroup {
            group: GroupId(1),
            expected_epoch: 0,
            voters: vec![NodeId(1)],
            learners: vec![],
            preferred_leader: None,
        },
        set(&state, 1, &[], &[1]),
        set(&state, 1, &[1, 1], &[]),
        set(&state, 1, &[1], &[1]),
        set(&state, 1, &[1, 9], &[]),
        ControlCommand::DrainNode { node: NodeId(9) },
        ControlCommand::LeaveNodeDegraded { node: NodeId(9) },
        ControlCommand::RemoveNode { node: NodeId(1), removal: Removal::Drained },
        ControlCommand::RaiseFormat { level: 2 },
    ];
    let before = state.clone();
    for command in refused {
        let applied = state.apply(&command);
        assert_matches!(applied.answer, ControlAnswer::Refused(_), "{command:?}: {applied:?}");
        assert!(applied.rows.is_empty());
        assert_eq!(state, before);
    }
}

#[test]
fn row_keys_round_trip_and_keep_their_order() {
    let keys = [
        RowKey::Header,
        RowKey::Node(NodeId(1)),
        RowKey::Node(NodeId(256)),
        RowKey::Group(GroupId(0)),
        RowKey::Group(GroupId(256)),
    ];
    assert!(keys.is_sorted() && keys.iter().map(|k| k.encode()).is_sorted());
    for key in keys {
        assert_eq!(RowKey::decode(&key.encode()), Ok(key));
    }
    assert!(
        RowKey::decode(&[1, 2]).is_err()
            && RowKey::decode(&[]).is_err()
            && RowKey::decode(&[9]).is_err()
    );
}

/// After an intended change, raise the format of the type and correct the hash.
#[test]
fn changed_encoding_needs_new_format() {
    let recover = ControlCommand::Recover(Recovery::default());
    let state = new_cluster().encode();
    let layout_bytes = borsh::to_vec(&new_cluster().layout).expect("a short layout").len();
    assert_eq!(ControlState::decode(state.clone()), Ok(new_cluster()));
    // The hash is older than the last two fields.
    let earlier = state.slice(..state.len() - layout_bytes - 8);
    let encoded = [earlier, add(2, "b", Some(NodeId(1))).encode(), recover.encode()].concat();
    assert_eq!(xxhash_rust::xxh3::xxh3_64(&encoded), 15_641_558_078_524_235_623);
}

fn some_profile() -> impl Strategy<Value = NodeProfile> {
    (0..4u8, any::<bool>(), 0..3u8, 0..3u32).prop_map(|(name, addresses, zone, weight)| {
        NodeProfile {
            http: if addresses { "h:1".to_owned() } else { String::new() },
            resp: (!addresses).then(|| "r:1".to_owned()),
            zone: format!("z{zone}"),
            weight,
            formats: Formats { min: 1, max: 1 + u32::from(zone) },
            ..profile(&format!("n{name}"))
        }
    })
}

fn some_command() -> impl Strategy<Value = ControlCommand> {
    let node = || (1..7u64).prop_map(NodeId);
    let group = || (0..6u32).prop_map(GroupId);
    let nodes = || prop::collection::vec((1..7u64).prop_map(NodeId), 0..4);
    let add = (node(), some_profile(), prop::option::of(node()))
        .prop_map(|(node, profile, replaces)| ControlCommand::AddNode { node, profile, replaces });
    let removal = prop_oneof![Just(Removal::Dead), Just(Removal::Drained)];
    let remove =
        (node(), removal).prop_map(|(node, removal)| ControlCommand::RemoveNode { node, removal });
    // The test replaces it by the current one.
    let expected_epoch = 0;
    let set = (group(), nodes(), nodes(), prop::option::of(node())).prop_map(
        move |(group, voters, learners, preferred_leader)| ControlCommand::SetGroup {
            group,
            expected_epoch,
            voters,
            learners,
            preferred_leader,
        },
    );
    let replica = || (1..20u64).prop_map(ReplicaId);
    let reseed = (group(), replica())
        .prop_map(|(group, replica)| ControlCommand::ReseedReplica { group, replica });
    let confirm =
        (group(), prop::collection::vec(replica(), 0..9)).prop_map(move |(group, replicas)| {
            ControlCommand::ConfirmLeft { group, expected_epoch, replicas }
        });
    let rebalancing = prop_oneof![Just(Rebalancing::On), Just(Rebalancing::Paused)];
    prop_oneof![
        3 => add,
        1 => node().prop_map(|node| ControlCommand::DrainNode { node }),
        1 => node().prop_map(|node| ControlCommand::LeaveNodeDegraded { node }),
        1 => node().prop_map(|node| ControlCommand::ActivateNode { node }),
        1 => remove,
        8 => set,
        2 => reseed,
        4 => confirm,
        1 => (0..4u32).prop_map(|level| ControlCommand::RaiseFormat { level }),
        1 => rebalancing.prop_map(|rebalancing| ControlCommand::SetRebalancing { rebalancing }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks for all commands: the changed rows are complete, replica ids are unique, and removed
    /// replicas never return. Each change can be replayed on a copy.
    #[test]
    fn commands_keep_invariants(mut commands in prop::collection::vec(some_command(), 0..60)) {
        let mut state = new_cluster();
        let mut store: BTreeMap<RowKey, Bytes> =
            state.row_keys().map(|k| (k, state.encode_row(k).expect("listed"))).collect();
        let mut assigned: IdMap<ReplicaId, (GroupId, NodeId)> = IdMap::new();
        let mut removed: IdSet<ReplicaKey> = IdSet::new();
        for command in &mut commands {
            if let ControlCommand::SetGroup { group, expected_epoch, .. }
            | ControlCommand::ConfirmLeft { group, expected_epoch, .. } = command
            {
                *expected_epoch = state.groups.get(group).map_or(0, |g| g.epoch);
            }
            prop_assert_eq!(ControlCommand::decode(command.encode()), Ok(command.clone()));
            let mut copy = state.clone();
            let applied = state.apply(command);
            if let Some(change) = state.change_of(command.clone(), &applied.rows) {
                if command.group().is_some() {
                    let wrong = ControlChange { hash: !change.hash, ..change.clone() };
                    prop_assert!(!copy.replay_on_groups(&[wrong]));
                }
                copy = copy.after(&[change]).expect("the hash matches");
            }
            prop_assert_eq!(&copy, &state);
            for row in applied.rows {
                store.insert(row, state.encode_row(row).expect("a changed row exists"));
            }
            prop_assert_eq!(&ControlState::from_rows(store.clone()).expect("valid rows"), &state);
            let names: BTreeSet<_> = state.members().map(|(_, node)| &node.profile.name).collect();
            prop_assert_eq!(names.len(), state.members().count());
            let shards = state.groups.keys().filter_map(|group| group.shard());
            let ranges = shards.filter_map(|shard| state.layout.slots.slots_of(shard));
            let slots: usize = ranges.map(|slots| (slots.start..slots.end).len()).sum();
            prop_assert_eq!(slots, flotilla_types::SLOT_COUNT as usize);
            for (group, record) in &state.groups {
                prop_assert!(!record.voters.is_empty());
                prop_assert!(record.epoch <= state.epoch);
                prop_assert!(record.all().all(|member| member.replica.0 < state.next_replica));
                let desired: IdSet<NodeId> = record.desired().map(|m| m.node).collect();
                prop_assert_eq!(desired.len(), record.desired().count());
                for member in record.all() {
                    let place = *assigned.entry(member.replica).or_insert((*group, member.node));
                    prop_assert_eq!(place, (*group, member.node));
                }
            }
            for (replica, (group, _)) in &assigned {
                let key = ReplicaKey { group: *group, replica: *replica };
                if state.placement_status(key) == PlacementStatus::Removed {
                    removed.insert(key);
                }
            }
            for key in &removed {
                prop_assert_eq!(state.placement_status(*key), PlacementStatus::Removed);
            }
        }
        prop_assert_eq!(ControlState::decode(state.encode()).expect("valid bytes"), state);
    }

    #[test]
    fn decoding_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
        let bytes = Bytes::from(bytes);
        let _ = ControlCommand::decode(bytes.clone());
        let _ = ControlChanges::decode(bytes.clone());
        let _ = ControlState::decode(bytes);
    }
}
