use super::*;
use flotilla_state_machine::ReplicaState;
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{LogOptions, RaftLog};
use flotilla_types::{LogIndex, Member, Membership, ReplicaId, Term};
use std::assert_matches;
use std::sync::Arc;

const CLUSTER: ClusterId = ClusterId(9);
const CREATE: NewNode = NewNode::CreateCluster { shards: 4, replicas: 3 };
const JOIN: NewNode = NewNode::JoinCluster { replace: false };

fn profile(name: &str) -> NodeProfile {
    NodeProfile::new(name, "127.0.0.1:1", "127.0.0.1:2")
}

fn options(node: u64, new_node: NewNode) -> BootOptions {
    BootOptions { name: None, profile: profile(""), new_ids: (NodeId(node), CLUSTER), new_node }
}

/// A cluster with four shards. All replicas are on node 1.
fn control() -> ControlState {
    ControlState::genesis(CLUSTER, NodeId(1), profile("n1"), 4, 3)
}

/// The disks of a machine, and the steps of its starts.
#[derive(Default)]
struct TestDisks {
    log: SimulatedDisk,
    has_store: bool,
    /// The result of each attempt to open the store; an empty store if the list is empty.
    stores: Vec<Result<StoredStates, String>>,
    steps: Vec<&'static str>,
}

impl TestDisks {
    fn open_log(&self) -> (RaftLog<SimulatedDisk>, Recovered) {
        RaftLog::open(self.log.clone(), LogOptions::default()).expect("the disk works")
    }

    fn write_log(&self, batch: &LogBatch) {
        let (mut log, _) = self.open_log();
        log.append(batch).and_then(|()| log.sync()).expect("the disk works");
    }

    /// Starts, but ends after `steps_max` steps.
    fn start(
        &mut self,
        options: BootOptions,
        steps_max: usize,
    ) -> Result<Option<NodeData>, BootError> {
        let mut boot = Boot::new(options, self.open_log().1, self.has_store);
        self.steps.clear();
        while self.steps.len() < steps_max {
            let step = boot.next_step()?;
            self.steps.push(match &step {
                BootStep::WriteLog(_) => "write log",
                BootStep::Join(_) => "join",
                BootStep::OpenStore => "open store",
                BootStep::OpenDamagedStore => "open damaged store",
                BootStep::AskMembers(..) => "ask members",
                BootStep::DiscardStore { .. } => "discard store",
                BootStep::Run(_) => "run",
            });
            match step {
                BootStep::WriteLog(batch) => {
                    self.write_log(&batch);
                    boot.log_opened(self.open_log().1);
                }
                BootStep::Join(_) => boot.join_accepted(control()),
                BootStep::OpenStore | BootStep::OpenDamagedStore => {
                    self.has_store = true;
                    match if self.stores.is_empty() {
                        Ok(StoredStates::new())
                    } else {
                        self.stores.remove(0)
                    } {
                        Ok(states) => boot.store_opened(states),
                        Err(damage) => boot.store_damaged(damage),
                    }
                }
                BootStep::AskMembers(..) => boot.members_answered(true),
                BootStep::DiscardStore { .. } => {
                    self.has_store = false;
                    boot.store_discarded();
                }
                BootStep::Run(data) => return Ok(Some(*data)),
            }
        }
        Ok(None)
    }

    fn run(&mut self, options: BootOptions) -> Result<NodeData, BootError> {
        self.start(options, usize::MAX).map(|data| data.expect("nothing interrupts it"))
    }
}

fn replica(group: u32) -> ReplicaKey {
    ReplicaKey { group: GroupId(group), replica: ReplicaId(1) }
}

/// The state of a replica with data and these voters.
fn stored(nodes: &[u64]) -> ReplicaState {
    let voters = nodes
        .iter()
        .enumerate()
        .map(|(index, node)| Member { replica: ReplicaId(index as u64 + 1), node: NodeId(*node) });
    ReplicaState {
        applied: (LogIndex(50), Term(3)),
        ..ReplicaState::new(Membership::of_voters(voters))
    }
}

/// A member whose log was purged: only the store has the data of its one replica.
fn purged(node: u64) -> Recovered {
    let identity = joined(Identity::new(NodeId(node), "n".to_owned()), &control()).0;
    let replicas = [(
        replica(1),
        RecoveredReplica { start: (LogIndex(40), Term(2)), ..RecoveredReplica::default() },
    )]
    .into();
    Recovered { identity: Some(identity.encode()), replicas, ..Recovered::default() }
}

/// The steps after the store failed its verification.
fn after_damage(
    recovered: Recovered,
    reopened: Result<StoredStates, String>,
) -> Result<BootStep, BootError> {
    let mut boot = Boot::new(options(0, JOIN), recovered, true);
    assert_eq!(boot.next_step(), Ok(BootStep::OpenStore));
    boot.store_damaged("a block".to_owned());
    assert_eq!(boot.next_step(), Ok(BootStep::OpenDamagedStore));
    match reopened {
        Ok(states) => boot.store_opened(states),
        Err(damage) => boot.store_damaged(damage),
    }
    boot.next_step()
}

#[test]
fn identity_round_trips() {
    let fresh = Identity::new(NodeId(7), "n1".to_owned());
    let first = ControlState::genesis(CLUSTER, fresh.node, profile("n1"), 4, 3);
    let (created, batch) = genesis(fresh.clone(), first);
    assert_eq!(batch.records.len(), 1 + 5, "the identity, the control group and four shards");
    let (member, _) = joined(fresh.clone(), &control());
    for identity in [fresh, created, member] {
        assert_eq!(Identity::decode(identity.encode()), Ok(identity));
    }
}

#[test]
fn first_node_creates_cluster_and_restarts() {
    let mut disks = TestDisks::default();
    let data = disks.run(options(1, CREATE)).expect("it starts");
    assert_eq!(disks.steps, ["write log", "write log", "open store", "run"]);
    assert_eq!(
        (data.start, data.identity.node, data.recovered.replicas.len()),
        (StartKind::CreatedCluster, NodeId(1), 5)
    );
    let again = disks.run(options(2, CREATE)).expect("it starts");
    assert_eq!(disks.steps, ["open store", "run"]);
    assert_eq!((again.start, again.identity), (StartKind::Restarted, data.identity));
}

/// Damage to the batch that creates the cluster must not hide the identity.
#[test]
fn identity_has_a_batch_before_new_cluster() {
    let mut disks = TestDisks::default();
    disks.start(options(1, CREATE), 1).expect("no step fails");
    let recovered = disks.open_log().1;
    assert_eq!(
        recovered.identity,
        Some(Identity::new(NodeId(1), "node-000001".to_owned()).encode())
    );
    assert!(recovered.replicas.is_empty());
    assert_eq!(disks.run(options(2, CREATE)).expect("it starts").identity.node, NodeId(1));
}

#[test]
fn interrupted_join_continues_with_same_id() {
    for steps_max in 0..=5 {
        let mut disks = TestDisks::default();
        disks.start(options(2, JOIN), steps_max).expect("no step fails");
        let expected = ["write log", "join", "write log", "open store", "run"];
        assert_eq!(disks.steps, expected[..steps_max]);
        let data = disks.run(options(3, JOIN)).expect("it starts");
        let id_is_known = steps_max > 0;
        assert_eq!(
            data.identity.node,
            NodeId(if id_is_known { 2 } else { 3 }),
            "after {steps_max} steps"
        );
        assert_eq!(data.identity.cluster, Some(CLUSTER));
        assert_eq!(
            data.start,
            if steps_max < 3 { StartKind::JoinedCluster } else { StartKind::Restarted }
        );
    }
}

#[test]
fn name_can_change_only_before_join() {
    let mut disks = TestDisks::default();
    let named = |name: &str| BootOptions { name: Some(name.to_owned()), ..options(2, JOIN) };
    disks.start(named("a"), 2).expect("no step fails");
    assert_eq!(disks.run(named("b")).expect("it starts").identity.name, "b");
    assert_eq!(disks.steps, ["write log", "join", "write log", "open store", "run"]);
    assert_eq!(
        disks.run(named("c")),
        Err(BootError::OtherName { recorded: "b".to_owned(), given: "c".to_owned() })
    );
    assert_eq!(disks.run(options(2, JOIN)).expect("it starts").identity.name, "b");
}

#[test]
fn damaged_store_is_discarded_if_log_or_other_nodes_have_its_data() {
    let mut disks = TestDisks::default();
    disks.run(options(1, CREATE)).expect("it starts");
    disks.stores = vec![Err("a block".to_owned()), Err("a list".to_owned())];
    disks.run(options(1, CREATE)).expect("the log can rebuild all replicas");
    assert_eq!(
        disks.steps,
        ["open store", "open damaged store", "discard store", "open store", "run"]
    );

    let discard = BootStep::DiscardStore { damage: "a block".to_owned() };
    let states = [(replica(1), Ok(stored(&[1, 2, 3])))].into();
    assert_matches!(after_damage(purged(1), Ok(states)), Ok(BootStep::AskMembers(..)));
    assert_eq!(
        after_damage(purged(2), Err("a list".to_owned())),
        Ok(discard),
        "node 1 has all voters"
    );
}

#[test]
fn damaged_store_with_last_replica_stays_in_use_or_prevents_start() {
    // Node 2 is a desired voter but has no data yet.
    for voters in [&[1][..], &[1, 2]] {
        let states: StoredStates = [(replica(1), Ok(stored(voters)))].into();
        let Ok(BootStep::Run(data)) = after_damage(purged(1), Ok(states.clone())) else {
            panic!("it runs")
        };
        assert_eq!((data.stored, data.store_damage), (states, Some("a block".to_owned())));
    }
    let damage = "a block".to_owned();
    assert_eq!(
        after_damage(purged(1), Err("a list".to_owned())),
        Err(BootError::LastReplicaDamaged { damage })
    );
}

#[test]
fn damaged_store_may_have_replicas_that_log_lost() {
    let recovered =
        Recovered { replicas: Default::default(), may_hide_replicas: true, ..purged(1) };
    let states: StoredStates = [(replica(1), Ok(stored(&[1])))].into();
    assert_matches!(after_damage(recovered.clone(), Ok(states)), Ok(BootStep::Run(_)));
    assert_matches!(
        after_damage(recovered, Err("a list".to_owned())),
        Err(BootError::LastReplicaDamaged { .. })
    );
}

#[test]
fn hidden_cluster_is_read_from_store() {
    let mut disks = TestDisks { has_store: true, ..TestDisks::default() };
    assert_eq!(disks.run(options(1, CREATE)), Err(BootError::NoLog));
    disks.write_log(&new_identity(&Identity::new(NodeId(1), "n1".to_owned())));
    assert_eq!(disks.run(options(1, CREATE)), Err(BootError::UnknownCluster));
    assert_eq!(disks.steps, ["open store"]);
    let state = ReplicaState { control: Some(Arc::new(control())), ..stored(&[1]) };
    disks.stores =
        vec![Ok([(ReplicaKey { group: GroupId::CONTROL, ..replica(0) }, Ok(state))].into())];
    let data = disks.run(options(1, CREATE)).expect("it starts");
    assert_eq!(disks.steps, ["open store", "write log", "run"]);
    assert_eq!(
        (data.start, data.identity.cluster, data.stored.len()),
        (StartKind::Restarted, Some(CLUSTER), 1)
    );
}
