//! The planner and the rules of a compact cluster, with made-up reports.

use crate::verdicts::VerdictChange;
use crate::{
    ControlCommand, ControlState, Inventory, NodeHealth, Observed, PlanLimits, Removal, Resharder,
    Resharding, ShardRules, plan,
};
use flotilla_protocol::probes::Micros;
use flotilla_protocol::report::{GroupReport, Median};
use flotilla_protocol::request::NodeProfile;
use flotilla_protocol::verdict::{Finding, Symptom};
use flotilla_types::{ClusterId, Instant, Membership, NodeId, SLOT_COUNT, ShardId, Term};
use std::assert_matches;
use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::time::Duration;

const GIB: u64 = 1 << 30;
const HOURS: u64 = 6 * 3_600;

/// Its groups follow each command at once. Data is spread evenly over the slots.
struct Cluster {
    state: ControlState,
    observed: Observed,
    resharder: Resharder,
    now: Instant,
    bytes: u64,
    /// Of the first shard. The others have a hundredth of it.
    load: u64,
}

fn profile(node: u64) -> NodeProfile {
    let zone = format!("z{}", node.min(2));
    NodeProfile { zone, ..NodeProfile::new(&format!("n{node}"), "", &format!("h:{node}")) }
}

impl Cluster {
    fn new(nodes: u64, shards: u32) -> Cluster {
        let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile(1), shards, 3);
        state.adopt_first_shards();
        let mut cluster = Cluster {
            state,
            observed: Observed { epoch_min: u64::MAX, ..Observed::default() },
            resharder: Resharder::default(),
            now: Instant::ZERO,
            bytes: 0,
            load: 100_000,
        };
        for node in 1..=nodes {
            cluster.join(node, None);
        }
        cluster.run(0);
        cluster
    }

    fn join(&mut self, node: u64, replaces: Option<u64>) {
        let replaces = replaces.map(NodeId);
        let profile = NodeProfile { name: self.name_for(node, replaces), ..profile(node) };
        self.state.apply(&ControlCommand::AddNode { node: NodeId(node), profile, replaces });
        self.observed.nodes.insert(NodeId(node), NodeHealth::Up);
    }

    fn name_for(&self, node: u64, replaces: Option<NodeId>) -> String {
        replaces.map_or_else(|| profile(node).name, |old| self.state.name_of(old))
    }

    fn stop(&mut self, node: u64) {
        self.observed.nodes.insert(NodeId(node), NodeHealth::Down { for_time: Duration::MAX });
    }

    fn set_shards(&mut self, minimum: u32) {
        let minimum = NonZeroU32::new(minimum).unwrap();
        self.state.apply(&ControlCommand::SetShards { minimum });
    }

    fn set_replicas(&mut self, count: u32) {
        self.state.apply(&ControlCommand::SetReplicas { count: NonZeroU32::new(count).unwrap() });
    }

    fn report(&mut self) {
        let layout = &self.state.layout;
        self.observed.groups.clear();
        for (group, record) in &self.state.groups {
            let voters = record.voters.iter().map(|voter| voter.node);
            let mut candidates = record.preferred_leader.into_iter().chain(voters);
            let Some(leader) = candidates.find(|node| self.observed.is_up(*node)) else { continue };
            let learners = record.learners.iter().map(|one| (one.replica, one.node)).collect();
            let voters = Membership::of_voters(record.voters.iter().copied());
            let mut report = GroupReport::new(leader, Term(1), Membership { learners, ..voters });
            report.record_epoch = record.epoch;
            report.slots.finished = u64::MAX;
            if let Some(slots) = group.shard().and_then(|shard| layout.slots.slots_of(shard)) {
                report.bytes = self.bytes * u64::from(slots.width()) / u64::from(SLOT_COUNT);
                report.load = Some(if slots.start == 0 { self.load } else { self.load / 100 });
                let slot = slots.start.midpoint(slots.end);
                report.slots.by_size = Some(Median { slot, percent_below: 50, percent: 0 });
                report.slots.by_load = report.slots.by_size;
            }
            self.observed.groups.insert(*group, report);
        }
    }

    /// Plans a hundred times within these seconds. Returns the number of shards, and their leaders.
    fn run(&mut self, seconds: u64) -> (u32, Vec<u64>) {
        for _ in 0..100 {
            self.now = self.now + Duration::from_millis(seconds * 10);
            self.report();
            let limits = PlanLimits { splits_first: true, ..PlanLimits::default() };
            let mut commands = plan(&self.state, &self.observed, &limits);
            let rules = Some(ShardRules::default());
            commands.extend(self.resharder.plan(&self.state, &self.observed, rules, self.now));
            for command in commands {
                self.state.apply(&command);
            }
        }
        let slots = &self.state.layout.slots;
        let leader = |(shard, _): (ShardId, _)| self.state.groups[&shard.group()].preferred_leader;
        let leaders: BTreeSet<u64> = slots.iter().map(|one| leader(one).unwrap().0).collect();
        (slots.shard_count(), leaders.into_iter().collect())
    }

    /// Three nodes and four shards, which n1 leads.
    fn grown() -> Cluster {
        let mut cluster = Cluster::new(3, 1);
        cluster.bytes = 3 * GIB;
        assert_eq!(cluster.run(HOURS), (4, vec![1]));
        cluster
    }
}

#[test]
fn compact_cluster_splits_only_for_size_and_merges_whatever_the_load() {
    for nodes in 1..=3 {
        let mut cluster = Cluster::new(nodes, 1);
        assert_eq!(cluster.run(HOURS), (1, vec![1]));
        cluster.bytes = 3 * GIB;
        assert_eq!(cluster.run(HOURS), (4, vec![1]));
        cluster.bytes = GIB * 3 / 4;
        assert_eq!(cluster.run(3_500), (4, vec![1]));
        assert_eq!(cluster.run(HOURS), (2, vec![1]), "one shard would have over half of the limit");
    }
}

#[test]
fn more_members_than_replicas_spread_the_cluster() {
    let mut cluster = Cluster::new(3, 1);
    cluster.load = 0;
    cluster.join(4, None);
    assert_eq!(cluster.run(119), (1, vec![1]));
    assert_eq!(cluster.state.replicas_on(NodeId(4)).count(), 0, "moves wait for the splits");
    assert_eq!(Resharding::new(&cluster.state, &cluster.observed).shards_planned(), 8);
    assert_eq!(cluster.run(10), (8, vec![1, 2, 3, 4]));
    cluster.stop(4);
    assert_eq!(cluster.run(HOURS), (8, vec![1, 2, 3]), "a member that is down counts");
    cluster.state.apply(&ControlCommand::RemoveNode { node: NodeId(4), removal: Removal::Dead });
    assert_matches!(cluster.run(1), (8, leaders) if leaders.len() == 1);
    assert_eq!(cluster.run(HOURS).0, 1);
}

#[test]
fn number_of_replicas_decides_in_both_directions() {
    let mut cluster = Cluster::new(5, 1);
    cluster.load = 0;
    assert_eq!(cluster.run(1).0, 16);
    cluster.set_replicas(5);
    assert_matches!(cluster.run(HOURS), (1, leaders) if leaders.len() == 1);
    cluster.set_replicas(3);
    assert_eq!(cluster.run(1), (16, vec![1, 2, 3, 4, 5]));
}

#[test]
fn replacement_of_a_dead_node_causes_no_split() {
    for replaces in [Some(1), None] {
        let mut cluster = Cluster::grown();
        cluster.stop(1);
        assert_eq!(cluster.run(1), (4, vec![2]));
        cluster.join(4, replaces);
        assert_eq!(cluster.run(HOURS).0, 4);
        assert_eq!(cluster.state.is_compact(), replaces.is_some());
    }
}

#[test]
fn replacement_of_a_running_node_causes_no_split() {
    let mut cluster = Cluster::new(3, 1);
    for (old, new) in [(2, 4), (3, 5)] {
        cluster.join(new, None);
        assert_eq!(cluster.run(100).0, 1);
        cluster.state.apply(&ControlCommand::LeaveNode { node: NodeId(old) });
        assert_eq!(cluster.run(1_000), (1, vec![1]));
        assert!(cluster.state.is_compact());
    }
    cluster.join(6, None);
    cluster.state.apply(&ControlCommand::RequestShards { total: 4 });
    assert!(cluster.run(1).0 >= 4, "the splits of an operator do not wait");
}

#[test]
fn set_shards_merges_at_once_and_spreads_evenly() {
    let mut cluster = Cluster::new(3, 6);
    cluster.load = 0;
    assert_eq!(cluster.run(HOURS), (6, vec![1, 2, 3]));
    cluster.set_shards(1);
    let due = |cluster: &Cluster| {
        Resharding::new(&cluster.state, &cluster.observed).merges_due(ShardRules::default())
    };
    assert_eq!(due(&cluster), 5);
    assert_eq!(cluster.run(1).0, 1);
    assert_eq!((due(&cluster), cluster.state.shards_min), (0, 6));
    assert_eq!(cluster.state.groups.len(), 7, "emptied shards stay for an hour");
    let (shard, slots) = cluster.state.layout.slots.iter().next().unwrap();
    let assigned = cluster.state.assignment(shard.group()).map(|one| one.slots);
    assert_eq!(assigned, Some(slots), "a recovery must not give it its first slots");

    cluster.set_shards(6);
    assert_eq!(cluster.run(1), (6, vec![1, 2, 3]));
    let mut widths = cluster.state.layout.slots.iter().map(|(_, slots)| slots.width());
    assert!(widths.all(|width| width.abs_diff(SLOT_COUNT / 6) <= 1));
}

#[test]
fn cluster_of_an_earlier_release_keeps_its_rules_until_set_shards() {
    let mut cluster = Cluster::new(3, 1);
    cluster.state.shard_setting = None;
    cluster.load = 0;
    cluster.bytes = 3 * GIB;
    assert_eq!(cluster.run(HOURS), (4, vec![1, 2, 3]));
    cluster.set_shards(1);
    assert_matches!(cluster.run(1), (4, leaders) if leaders.len() == 1);
}

#[test]
fn successor_keeps_the_leaders_when_the_old_node_recovers() {
    let mut cluster = Cluster::grown();
    cluster.stop(1);
    assert_eq!(cluster.run(1), (4, vec![2]));
    cluster.observed.nodes.insert(NodeId(1), NodeHealth::Up);
    assert_eq!(cluster.run(1), (4, vec![2]));

    let finding = Finding { symptom: Symptom::SlowSyncs, own: Micros(9), others: Micros(1) };
    for change in [VerdictChange::Give(NodeId(2), finding), VerdictChange::Lift(NodeId(2))] {
        cluster.state.apply(&ControlCommand::ChangeVerdicts(change));
        assert_eq!(cluster.run(1), (4, vec![1]));
    }
    cluster.observed.degraded = [1, 2, 3].map(NodeId).into();
    assert_eq!(cluster.run(1), (4, vec![1]), "no node is fitter");
}

#[test]
fn chosen_node_is_one_that_the_operator_prefers() {
    let mut cluster = Cluster::grown();
    let prefer = |cluster: &mut Cluster, names: &[&str]| {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        cluster.state.apply(&ControlCommand::PreferLeaders { names });
        cluster.run(1).1
    };
    assert_eq!(prefer(&mut cluster, &["z2"]), [2]);
    cluster.stop(2);
    assert_eq!(cluster.run(1).1, [3]);
    cluster.observed.nodes.insert(NodeId(2), NodeHealth::Up);
    assert_eq!(cluster.run(1).1, [3]);
    assert_eq!(cluster.state.leader_preference, ["z2"]);
    assert_eq!(prefer(&mut cluster, &["n2"]), [2]);
    assert_eq!(prefer(&mut cluster, &[]), [2]);
}

/// Later releases must read these bytes.
#[test]
fn setting_keeps_its_bytes() {
    let plain = ControlState::genesis(ClusterId(1), NodeId(1), profile(1), 6, 3);
    let mut state = plain.clone();
    state.apply(&ControlCommand::decode(b"\x03\x21\x01\0\0\0"[..].into()).unwrap());
    let plain = ControlState { epoch: state.epoch, ..plain };
    let setting = b"\x01\0\0\0\x06\0\0\0";
    assert_eq!(state.encode(), [b"\x07", &plain.encode()[1..], &[0; 24], setting].concat());
    assert_eq!(ControlState::decode(state.encode()).unwrap(), state);
    let rows = state.row_keys().map(|key| (key, state.encode_row(key).unwrap()));
    assert_eq!(ControlState::from_rows(rows).unwrap(), state);

    let [plain, inventory] = [plain, state].map(|control| Inventory {
        control,
        reaches: vec![],
        under_way: vec![],
        replicas: vec![],
    });
    let sent = [b"\x06", &plain.encode()[1..], &[0; 28], setting].concat();
    assert_eq!(inventory.encode(), sent);
    assert_eq!(Inventory::decode(sent.into()).unwrap(), inventory);
}
