//! Verdicts on small clusters, and a comparison with a model that removes nodes in every possible
//! way.

use super::*;
use flotilla_control::{ControlCommand, ControlState, NodeHealth, Observed, PlanLimits, preview};
use flotilla_protocol::message::DegradedReason;
use flotilla_protocol::request::NodeProfile;
use flotilla_protocol::status::{ArchiveRole, ArchiveStatus, PointStatus};
use flotilla_types::{ClusterId, IdMap, IdSet, Member, ShardId, Timestamp};
use proptest::prelude::*;

const LONG: Duration = Duration::from_secs(40);

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn members(nodes: &[u64]) -> IdMap<ReplicaId, NodeId> {
    nodes.iter().map(|node| (ReplicaId(*node), NodeId(*node))).collect()
}

fn voters(nodes: &[u64]) -> GroupEvidence {
    let members =
        nodes.iter().map(|node| Member { replica: ReplicaId(*node), node: NodeId(*node) });
    GroupEvidence { membership: Some(Membership::of_voters(members)), ..GroupEvidence::default() }
}

/// Nodes 1 to `count`, all well, with these groups; the first one is the control group.
fn cluster(count: u64, groups: &[&[u64]]) -> Evidence {
    let node = |id: u64| {
        let node = NodeEvidence {
            sickness: None,
            zone: String::new(),
            name: format!("n{id}"),
            unreachable_for: None,
            degraded: None,
            runs_twice: false,
            has_stranger: false,
            takes_replicas: true,
            has_replicas: groups.iter().any(|group| group.contains(&id)),
            links: (1..=count)
                .filter(|other| *other != id)
                .map(|other| (NodeId(other), None))
                .collect(),
        };
        (NodeId(id), node)
    };
    Evidence {
        seen_by: NodeId(1),
        control_has_leader: true,
        replicas_desired: 3,
        has_second_voter: false,
        has_all_writes: false,
        has_removed_nodes: false,
        has_shrunk: false,
        unfounded: Default::default(),
        time: Timestamp(0),
        archives: Vec::new(),
        nodes: (1..=count).map(node).collect(),
        groups: (0..).map(GroupId).zip(groups.iter().map(|group| voters(group))).collect(),
    }
}

fn node(evidence: &mut Evidence, id: u64) -> &mut NodeEvidence {
    evidence.nodes.get_mut(&NodeId(id)).expect("a member")
}

fn group(evidence: &mut Evidence, id: u32) -> &mut GroupEvidence {
    evidence.groups.get_mut(&GroupId(id)).expect("a group")
}

fn lose(evidence: &mut Evidence, id: u64, time: Duration) {
    node(evidence, id).unreachable_for = Some(time);
    node(evidence, id).links.clear();
    for other in evidence.nodes.values_mut() {
        if let Some(link) = other.links.get_mut(&NodeId(id)) {
            *link = Some(time);
        }
    }
}

fn cut(evidence: &mut Evidence, a: u64, b: u64, time: Duration) {
    node(evidence, a).links.insert(NodeId(b), Some(time));
    node(evidence, b).links.insert(NodeId(a), Some(time));
}

#[track_caller]
fn expect(evidence: &Evidence, level: HealthLevel, can_lose_nodes: usize, texts: &[&str]) {
    let health = assess(evidence);
    assert_eq!((health.level, health.can_lose_nodes), (level, can_lose_nodes), "{health:#?}");
    let said = [&health.summary]
        .into_iter()
        .chain(&health.problems)
        .map(String::as_str)
        .collect::<Vec<_>>()
        .join("\n");
    for text in texts {
        assert!(said.contains(text), "no {text:?} in {health:#?}");
    }
}

const THREE: &[&[u64]] = &[&[1, 2, 3], &[1, 2, 3]];

#[test]
fn copy_that_does_not_fit_names_its_missing_bytes_instead_of_another_node() {
    use flotilla_protocol::copies::{OldRows, WaitingCopy};
    let mut evidence = cluster(3, THREE);
    group(&mut evidence, 1).lagging.insert(ReplicaId(3));
    group(&mut evidence, 1).lagging_for = Duration::from_secs(60);
    expect(
        &evidence,
        HealthLevel::Degraded,
        0,
        &["2 of 3 replicas: the missing replicas catch up"],
    );
    // The node has not reported a copy yet.
    node(&mut evidence, 3).degraded = Some(DegradedReason::DiskFull);
    expect(&evidence, HealthLevel::Degraded, 0, &["2 of 3 replicas: free disk space on n3"]);
    for (old_mib, advice) in [(119, "free that much space"), (120, "it deletes its old rows")] {
        let old_rows = Some(OldRows { replica: ReplicaId(3), bytes: old_mib << 20 });
        let copy = WaitingCopy { group: GroupId(1), missing_bytes: 120 << 20, old_rows };
        group(&mut evidence, 1).waiting_copies.insert(NodeId(3), copy);
        let problem =
            format!("n3 lacks 120MiB of disk space for a copy of {}: {advice}", GroupId(1));
        expect(&evidence, HealthLevel::Degraded, 0, &[&problem, "once their copies fit"]);
    }
}

#[test]
fn healthy_clusters_have_no_problems() {
    expect(&cluster(3, THREE), HealthLevel::Ok, 1, &["3 nodes, 1 shard: can lose any 1 node"]);
    expect(
        &cluster(1, &[&[1], &[1]]),
        HealthLevel::Ok,
        0,
        &["1 node, 1 shard: cannot lose it; start two more with --join"],
    );
    let five =
        Evidence { replicas_desired: 5, ..cluster(5, &[&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]]) };
    expect(&five, HealthLevel::Ok, 2, &["can lose any 2 nodes"]);
}

#[test]
fn lost_node_counts_at_once() {
    let mut evidence = cluster(3, THREE);
    lose(&mut evidence, 3, Duration::from_millis(10));
    expect(
        &evidence,
        HealthLevel::Degraded,
        0,
        &["cannot lose another node", "n3 does not answer", "1 shard has 2 of 3 replicas"],
    );
    lose(&mut evidence, 3, LONG);
    expect(&evidence, HealthLevel::Degraded, 0, &["n3 has been down for 40 s: start it again"]);
}

#[test]
fn two_frozen_nodes_of_three_are_no_quorum() {
    let mut evidence = cluster(3, THREE);
    lose(&mut evidence, 2, seconds(1));
    lose(&mut evidence, 3, seconds(1));
    expect(
        &evidence,
        HealthLevel::Down,
        0,
        &["1 of 1 shards do not serve", "1 shard (s0) does not serve"],
    );
    assert!(
        !assess(&evidence).problems.iter().any(|problem| problem.contains("of 3 replicas")),
        "it is enough to say that it is down"
    );
}

#[test]
fn replicas_of_removed_nodes_are_missing() {
    // Node 4 was removed, and its replicas are not replaced yet.
    let evidence = cluster(3, &[&[1, 2, 3], &[1, 2, 3], &[1, 2, 4]]);
    expect(&evidence, HealthLevel::Degraded, 0, &["1 shard has 2 of 3 replicas"]);
    // The new replica is there, and does not vote yet.
    let mut replacing = evidence.clone();
    group(&mut replacing, 2).membership.as_mut().expect("known").learners = members(&[3]);
    expect(&replacing, HealthLevel::Degraded, 0, &["1 shard is replacing a lost replica"]);
    // Its voter has left the configuration, and the next one is not added yet.
    let evidence = cluster(3, &[&[1, 2, 3], &[1, 2, 3], &[1, 2]]);
    expect(&evidence, HealthLevel::Degraded, 0, &["1 shard has 2 of 3 replicas"]);
}

#[test]
fn growing_is_no_problem() {
    let mut evidence = cluster(3, &[&[1], &[1], &[1]]);
    expect(&evidence, HealthLevel::Ok, 0, &["n2, n3 are joining"]);
    // A new node connects within some seconds.
    lose(&mut evidence, 3, seconds(5));
    expect(&evidence, HealthLevel::Ok, 0, &["n2, n3 are joining"]);
    lose(&mut evidence, 3, LONG);
    expect(&evidence, HealthLevel::Degraded, 0, &["n3 has been down for 40 s"]);
    // A learner does not count, and a joint configuration needs both majorities.
    let mut evidence = cluster(3, &[&[1, 2, 3], &[1, 2, 3], &[1]]);
    group(&mut evidence, 2).membership.as_mut().expect("known").learners = members(&[2, 3]);
    expect(&evidence, HealthLevel::Ok, 0, &["cannot lose a node until all replicas are copied"]);
    let membership =
        Membership { outgoing: members(&[1]), ..voters(&[1, 2, 3]).membership.expect("known") };
    group(&mut evidence, 2).membership = Some(membership);
    expect(&evidence, HealthLevel::Ok, 0, &[]);
    assert_eq!(assess(&evidence).shards_incomplete, 1);
}

fn with_second_voter(count: u64, groups: &[&[u64]]) -> Evidence {
    Evidence { has_second_voter: true, ..cluster(count, groups) }
}

const TWO: &[&[u64]] = &[&[1, 2], &[1, 2]];

#[test]
fn cluster_is_not_ok_while_writes_may_be_on_one_of_several_disks() {
    expect(&with_second_voter(1, &[&[1], &[1]]), HealthLevel::Ok, 0, &[]);
    expect(&with_second_voter(2, TWO), HealthLevel::Ok, 0, &["each write waits for both nodes"]);
    expect(&with_second_voter(3, TWO), HealthLevel::Ok, 0, &["until all replicas are copied"]);
    let problem = "acknowledged writes of s0 may be on one disk only";
    for nodes in [2, 3] {
        let mut evidence = with_second_voter(nodes, &[&[1, 2], &[1]]);
        expect(&evidence, HealthLevel::Degraded, 0, &[problem, "a second node has caught up"]);
        (2..=nodes).for_each(|id| node(&mut evidence, id).takes_replicas = false);
        expect(&evidence, HealthLevel::Degraded, 0, &[problem, "--undo"]);
    }
    // A new leader has not heard the other voter yet.
    let mut evidence = with_second_voter(2, TWO);
    group(&mut evidence, 1).lagging.insert(ReplicaId(2));
    expect(&evidence, HealthLevel::Ok, 0, &[]);
    // The second voter lacks the last writes from before its promotion.
    group(&mut evidence, 1).is_changing = true;
    expect(&evidence, HealthLevel::Degraded, 0, &[problem]);
    assert_eq!(assess(&evidence).shards_incomplete, 1);
}

#[test]
fn one_of_two_voters_names_the_way_to_continue() {
    let mut evidence = with_second_voter(2, TWO);
    group(&mut evidence, 1).damaged_on.insert(NodeId(2));
    expect(&evidence, HealthLevel::Degraded, 0, &["recover` continues with the intact one"]);
    let mut evidence = with_second_voter(2, TWO);
    lose(&mut evidence, 2, LONG);
    expect(&evidence, HealthLevel::Down, 0, &["if they are lost, see `flotilla cluster recover`"]);
    evidence.has_all_writes = true;
    expect(&evidence, HealthLevel::Down, 0, &["keeps all acknowledged writes"]);
}

#[test]
fn cluster_that_lost_nodes_is_degraded() {
    let mut evidence = cluster(1, &[&[1], &[1]]);
    evidence.has_shrunk = true;
    expect(
        &evidence,
        HealthLevel::Degraded,
        0,
        &["each shard needs 3 nodes, and the cluster has 1: start 2 more with --join"],
    );
    let replaced = Evidence { has_removed_nodes: true, has_shrunk: true, ..cluster(3, THREE) };
    expect(&replaced, HealthLevel::Ok, 1, &[]);
}

#[test]
fn broken_link_is_named_with_the_next_step() {
    let mut evidence = cluster(3, THREE);
    cut(&mut evidence, 2, 3, Duration::from_millis(100));
    // Without node 1 the other two are no quorum. But the link may be back in a moment.
    expect(&evidence, HealthLevel::Ok, 0, &["cannot lose a node at this moment"]);
    cut(&mut evidence, 2, 3, LONG);
    expect(
        &evidence,
        HealthLevel::Degraded,
        0,
        &["n2 and n3 cannot reach each other: check the firewall, and that --advertise-peer"],
    );
    assert_eq!(assess(&evidence).unreachable, [["n2".to_owned(), "n3".to_owned()]]);
    // The judging node itself does not reach node 3, which runs.
    let mut evidence = cluster(3, THREE);
    cut(&mut evidence, 1, 3, LONG);
    node(&mut evidence, 3).unreachable_for = Some(LONG);
    node(&mut evidence, 3).links.clear();
    expect(&evidence, HealthLevel::Degraded, 0, &["n1 and n3 cannot reach each other"]);
}

#[test]
fn replica_without_the_data_does_not_count() {
    let mut evidence = cluster(3, THREE);
    group(&mut evidence, 1).lagging = IdSet::from([ReplicaId(3)]);
    expect(&evidence, HealthLevel::Ok, 0, &[]);
    group(&mut evidence, 1).lagging_for = LONG;
    expect(&evidence, HealthLevel::Degraded, 0, &["1 shard has 2 of 3 replicas"]);
}

#[test]
fn new_leader_that_has_not_heard_the_others_is_no_outage() {
    let mut evidence = cluster(3, THREE);
    lose(&mut evidence, 3, LONG);
    group(&mut evidence, 1).lagging = IdSet::from([ReplicaId(2), ReplicaId(3)]);
    expect(&evidence, HealthLevel::Degraded, 0, &["n3 has been down"]);
    group(&mut evidence, 1).lagging_for = LONG;
    expect(&evidence, HealthLevel::Down, 0, &["1 of 1 shards do not serve"]);
}

#[test]
fn shard_without_leader_is_down_after_an_election() {
    let mut evidence = cluster(3, THREE);
    group(&mut evidence, 1).leaderless_for = Some(Duration::from_millis(300));
    expect(&evidence, HealthLevel::Ok, 1, &[]);
    group(&mut evidence, 1).leaderless_for = Some(LONG);
    expect(&evidence, HealthLevel::Down, 0, &["1 of 1 shards do not serve"]);
    let mut evidence = cluster(3, THREE);
    group(&mut evidence, 1).is_undecided = true;
    expect(&evidence, HealthLevel::Down, 0, &["the replicas of s0 differ and no majority agrees"]);
}

#[test]
fn unknown_counts_as_failed() {
    let mut evidence = cluster(3, THREE);
    group(&mut evidence, 1).membership = None;
    expect(&evidence, HealthLevel::Degraded, 0, &["n1 does not know the state of 1 shard (s0)"]);
    let mut evidence = cluster(3, THREE);
    group(&mut evidence, 0).membership = None;
    expect(&evidence, HealthLevel::Degraded, 0, &["not know the state of the control group"]);
    evidence.control_has_leader = false;
    expect(
        &evidence,
        HealthLevel::Degraded,
        0,
        &["the control group has no leader that n1 reaches"],
    );
}

#[test]
fn damage_is_named_with_the_step_that_helps() {
    for (mut evidence, next) in [
        (cluster(3, THREE), "replaced automatically"),
        (cluster(1, &[&[1], &[1]]), "export --skip-damaged"),
    ] {
        group(&mut evidence, 1).damaged_on.insert(NodeId(1));
        expect(&evidence, HealthLevel::Degraded, 0, &["n1 has damaged replicas (s0)", next]);
        group(&mut evidence, 1).leaderless_for = Some(LONG);
        expect(&evidence, HealthLevel::Down, 0, &["are damaged; `flotilla cluster recover`"]);
    }
}

#[test]
fn unsure_replica_is_not_a_healthy_voter() {
    for (waits_for, next) in [(vec![], "catch up"), (vec![NodeId(3)], "an answer from n3")] {
        let mut evidence = cluster(3, THREE);
        group(&mut evidence, 1).unsure_on.insert(NodeId(2), waits_for);
        expect(&evidence, HealthLevel::Degraded, 0, &["on n2 (s0) may have lost writes", next]);
        assert_eq!(assess(&evidence).shards_incomplete, 1);
    }
}

#[test]
fn shards_on_full_disks_still_serve() {
    for mut evidence in [cluster(1, &[&[1], &[1]]), cluster(3, THREE)] {
        for node in evidence.nodes.values_mut() {
            node.degraded = Some(DegradedReason::DiskFull);
        }
        expect(
            &evidence,
            HealthLevel::Degraded,
            0,
            &["n1 has a full disk", "(s0) may refuse puts"],
        );
        let text = assess(&evidence).to_string();
        assert!(!text.contains("not serve") && !text.contains("are down"), "{text}");
    }
}

#[test]
fn node_that_leaves_or_cannot_write_does_not_count() {
    for degraded in [
        DegradedReason::ShuttingDown,
        DegradedReason::DiskFull,
        DegradedReason::SlowDisk,
        DegradedReason::MergeBacklog,
        DegradedReason::StuckStore,
    ] {
        let mut evidence = cluster(3, THREE);
        node(&mut evidence, 2).degraded = Some(degraded);
        expect(&evidence, HealthLevel::Degraded, 0, &[&format!("n2 {}", degraded.in_words())]);
    }
    assert_eq!(names(&[ShardId(0).group(), ShardId(7).group()]), "s0, s7");
}

/// The largest number of nodes such that, whichever are removed, each group has a voter that
/// reaches majorities of voters with the data, itself included.
fn model(evidence: &Evidence) -> usize {
    let ids: Vec<NodeId> = evidence.nodes.keys().copied().collect();
    let serves_without = |removed: &IdSet<NodeId>| {
        evidence.groups.values().all(|group| {
            let membership = group.membership.as_ref().expect("generated");
            let works = |replica: &ReplicaId, node: &NodeId| {
                !removed.contains(node)
                    && !group.lagging.contains(replica)
                    && evidence.nodes.get(node).is_some_and(|n| n.unreachable_for.is_none())
            };
            let halves = [&membership.voters, &membership.outgoing];
            let mut candidates =
                halves.into_iter().flatten().filter(|(replica, node)| works(replica, node));
            candidates.any(|(_, leader)| {
                let linked =
                    |node: &NodeId| node == leader || evidence.nodes[leader].links[node].is_none();
                halves.into_iter().filter(|half| !half.is_empty()).all(|half| {
                    2 * half
                        .iter()
                        .filter(|(replica, node)| works(replica, node) && linked(node))
                        .count()
                        > half.len()
                })
            })
        })
    };
    let sets = (0..1_u32 << ids.len()).map(|bits| {
        (0..ids.len())
            .filter(|bit| bits & (1 << bit) != 0)
            .map(|bit| ids[bit])
            .collect::<IdSet<_>>()
    });
    let fatal = sets.filter(|removed| !serves_without(removed)).map(|removed| removed.len()).min();
    fatal.map_or(ids.len(), |count| count.saturating_sub(1))
}

prop_compose! {
    /// Five nodes with some down, some links broken, and groups in any configuration.
    fn any_cluster()(
        down in prop::collection::vec(prop::bool::weighted(0.15), 5),
        broken in prop::collection::vec((1..=5_u64, 1..=5_u64), 0..4),
        groups in prop::collection::vec(
            (
                any_members(),
                prop::option::weighted(0.3, any_members()),
                prop::collection::btree_set(1..=5_u64, 0..2),
            ),
            1..4,
        ),
    ) -> Evidence {
        let mut evidence = cluster(5, &[]);
        for (a, b) in broken.into_iter().filter(|(a, b)| a != b) {
            cut(&mut evidence, a, b, LONG);
        }
        for (id, _) in (1..).zip(down).filter(|(_, down)| *down) {
            node(&mut evidence, id).unreachable_for = Some(LONG);
        }
        evidence.groups = (0..).map(GroupId).zip(groups).map(|(id, (voters, outgoing, lagging))| {
            let outgoing = outgoing.unwrap_or_default();
            let membership = Membership { voters, outgoing, ..Membership::default() };
            let lagging = lagging.into_iter().map(ReplicaId).collect();
            (id, GroupEvidence { membership: Some(membership), lagging, ..Default::default() })
        }).collect();
        evidence
    }
}

fn any_members() -> impl Strategy<Value = IdMap<ReplicaId, NodeId>> {
    prop::collection::btree_set(1..=5_u64, 1..=5)
        .prop_map(|nodes| members(&nodes.into_iter().collect::<Vec<_>>()))
}

proptest! {
    #[test]
    fn can_lose_as_many_nodes_as_the_model(evidence in any_cluster()) {
        prop_assert_eq!(assess(&evidence).can_lose_nodes, model(&evidence));
    }
}

#[test]
fn standby_and_continuous_backup_are_healthy_until_they_are_late() {
    let point = PointStatus { point_ms: 1, late_after_ms: 30_000, loaded: None };
    let mut primary = cluster(3, THREE);
    primary.archives.push(ArchiveStatus::new(ArchiveRole::Backup, String::new(), point));
    expect(&primary, HealthLevel::Ok, 1, &[]);
    primary.time = Timestamp(40_001);
    expect(&primary, HealthLevel::Degraded, 1, &["no restore point for the last 40 s"]);

    let mut standby = cluster(3, THREE);
    standby.groups.get_mut(&GroupId(1)).unwrap().is_restoring = true;
    expect(&standby, HealthLevel::Down, 1, &["a restore is incomplete"]);
    standby.archives.push(ArchiveStatus::new(ArchiveRole::Standby, String::new(), point));
    expect(&standby, HealthLevel::Ok, 1, &["standby of 3 nodes"]);
    standby.time = Timestamp(40_001);
    expect(&standby, HealthLevel::Degraded, 1, &["the standby is 40 s behind"]);
}

/// The voters of each group, after the nodes 1, 2 and so on have joined in these zones.
fn planned_voters(zones: &[&str], shards: u32, replicas: u32) -> Vec<Vec<u64>> {
    let profile = |id: u64| NodeProfile {
        zone: zones[id as usize - 1].to_owned(),
        ..NodeProfile::new(&format!("n{id}"), "", "h:1")
    };
    let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile(1), shards, replicas);
    let mut observed = Observed::default();
    for id in 1..=zones.len() as u64 {
        state.apply(&ControlCommand::AddNode {
            node: NodeId(id),
            profile: profile(id),
            replaces: None,
        });
        observed.nodes.insert(NodeId(id), NodeHealth::Up);
    }
    for change in preview(&state, &observed, &PlanLimits::default()) {
        let record = &state.groups[&change.group];
        let kept = record.desired().map(|one| one.node).filter(|node| !change.loses.contains(node));
        state.apply(&ControlCommand::SetGroup {
            group: change.group,
            expected_epoch: record.epoch,
            voters: kept.chain(change.gains).collect(),
            learners: Vec::new(),
            preferred_leader: None,
        });
    }
    assert_eq!(preview(&state, &observed, &PlanLimits::default()), [], "{zones:?} keeps moving");
    state
        .groups
        .values()
        .map(|record| record.voters.iter().map(|one| one.node.0).collect())
        .collect()
}

#[test]
fn in_all_layouts_the_status_names_the_critical_zones_and_the_control_group_adds_none() {
    const ZONES: [&str; 4] = ["a", "b", "c", "d"];
    // Each digit is the number of nodes in one zone.
    for digits in (1_000..10_000).map(|number: u32| number.to_string()) {
        let sizes = digits.bytes().map(|digit| usize::from(digit - b'0'));
        let zones = Vec::from_iter(sizes.zip(ZONES).flat_map(|(size, zone)| vec![zone; size]));
        if !(3..=9).contains(&zones.len()) || digits.trim_end_matches('0').contains('0') {
            continue;
        }
        let odd_groups = [(1, 3), (12, 3), (6, 5), (6, 7)].into_iter();
        for (shards, replicas) in odd_groups.filter(|(_, replicas)| *replicas <= zones.len()) {
            let groups = planned_voters(&zones, shards, replicas as u32);
            let stopping = |groups: &[Vec<u64>]| {
                let stops = |zone, voters: &Vec<u64>| {
                    let left = voters.iter().filter(|id| zones[**id as usize - 1] != zone);
                    2 * left.count() <= voters.len()
                };
                Vec::from_iter(
                    ZONES
                        .into_iter()
                        .filter(|zone| groups.iter().any(|voters| stops(*zone, voters))),
                )
            };
            assert_eq!(stopping(&groups), stopping(&groups[1..]), "{digits}: {groups:?}");

            let mut evidence =
                cluster(zones.len() as u64, &Vec::from_iter(groups.iter().map(Vec::as_slice)));
            for (node, zone) in evidence.nodes.values_mut().zip(&zones) {
                node.zone = zone.to_string();
            }
            let health = assess(&evidence);
            let expected = if zones.contains(&"b") { stopping(&groups) } else { Vec::new() };
            assert_eq!(health.critical_zones, expected, "{digits}: {groups:?}");
            assert_eq!(health.summary.contains("but not zone"), !expected.is_empty());
            assert_eq!((health.level, health.can_lose_nodes), (HealthLevel::Ok, replicas / 2));
        }
    }
}
