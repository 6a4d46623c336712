//! Restarts a group with its last replica (decision 17).

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_control::{ControlCommand, ControlState, NodeState, RecoveredGroup, Recovery};
use flotilla_node::boot::check;
use flotilla_node::boot::{self, Identity};
use flotilla_node::{Node, NodeConfig, Now, StoreJob};
use flotilla_protocol::migration::{Migration, MigrationStep};
use flotilla_protocol::ownership::Assignment;
use flotilla_protocol::request::NodeProfile;
use flotilla_protocol::transaction::ShardWrite;
use flotilla_protocol::watch::Position;
use flotilla_state_machine::maintenance::check::RowCheck;
use flotilla_state_machine::read::key;
use flotilla_state_machine::{
    Applier, GENESIS_START, GroupApply, MutationBatch, NextControlState, RecoveryJob, ReplicaState,
    SnapshotReader, StateMachineFaults,
};
use flotilla_storage::log::{LogRecord, Recovered, RecoveredReplica};
use flotilla_storage::store::layout::{self, CHUNK_BYTES, RowPrefix};
use flotilla_storage::store::{SimulatedStore, StateStore};
use flotilla_types::{
    ClusterId, Entry, EntryKind, GroupId, HardState, Instant, Key, LogIndex, Member, Membership,
    Mutation, NodeId, ReplicaId, ReplicaKey, Rng, ShardId, Slots, Term, Timestamp, VERSION_MARGIN,
    Version,
};
use std::sync::Arc;

const NODE: NodeId = NodeId(9);

fn replica(group: u32, id: u64) -> ReplicaKey {
    ReplicaKey { group: GroupId(group), replica: ReplicaId(id) }
}

fn key(number: u64) -> Key {
    Key::new(format!("key{number}")).unwrap()
}

fn value(number: u64) -> Bytes {
    Bytes::from(vec![number as u8; if number.is_multiple_of(2) { 5 } else { CHUNK_BYTES + 1 }])
}

fn put(index: u64) -> Entry {
    let mut batch = MutationBatch::default();
    batch.push(&Mutation::put(key(index), value(index)));
    Entry {
        index: LogIndex(index),
        term: Term(2),
        kind: EntryKind::Normal,
        data: batch.finish(Timestamp(index)),
    }
}

fn job(from: Option<ReplicaKey>, to: ReplicaKey, entries: Vec<Entry>) -> RecoveryJob {
    RecoveryJob {
        assignment: None,
        to,
        node: NODE,
        from,
        entries,
        control: None,
        now: Default::default(),
    }
}

fn open(store: SimulatedStore) -> Applier<SimulatedStore> {
    Applier::open(store, StateMachineFaults::default()).unwrap().0
}

/// A store in which `of`, one of three voters, has applied entries 1 to `count`.
fn applied(of: ReplicaKey, count: u64) -> Applier<SimulatedStore> {
    let mut applier = open(SimulatedStore::new());
    let members = [(of.replica, NODE), (ReplicaId(77), NodeId(7)), (ReplicaId(78), NodeId(8))];
    let three = Membership::of_voters(members.map(|(replica, node)| Member { replica, node }));
    applier.create(of, ReplicaState::new(three)).unwrap();
    let entries = (1..=count).map(put).collect();
    applier
        .apply(vec![GroupApply { replica: of, entries, memberships: vec![], needs_answers: false }])
        .unwrap();
    applier
}

fn holds(
    store: &SimulatedStore,
    of: ReplicaKey,
    state: &ReplicaState,
    keys: impl IntoIterator<Item = u64>,
) {
    for number in keys {
        let found = key::get(store, of, state.row_prefix(of), &key(number)).unwrap();
        assert_eq!(found.map(|(_, value)| value), Some(value(number)), "key {number}");
    }
    let mut check = RowCheck::default();
    for (key, value) in store.rows() {
        check.take(&key, &value, &mut |replica, what| panic!("{replica:?}: {what}"));
    }
    check.finish(&mut |replica, what| panic!("{replica:?}: {what}"));
}

fn rows_under(store: &SimulatedStore, under: ReplicaKey, generation: u32) -> usize {
    store
        .rows()
        .into_iter()
        .filter(|(key, _)| key.starts_with(&layout::data_prefix(under, generation)))
        .count()
}

#[test]
fn last_replica_becomes_only_voter_with_its_whole_log() {
    let (old, new) = (replica(1, 5), replica(1, 1 << 20));
    let mut applier = applied(old, 6);
    let before = applier.state(old).unwrap().clone();
    // The first entry is already applied.
    let state = applier.recover(job(Some(old), new, (6..=8).map(put).collect())).unwrap().unwrap();
    assert_eq!(applier.store().unpersisted(), 0, "the new replica is durable");
    assert_eq!(state.applied, (LogIndex(8), Term(2)));
    assert_eq!(
        state.membership,
        Membership::of_voters([Member { replica: new.replica, node: NODE }])
    );
    assert!(state.version >= Version(before.version.0 + VERSION_MARGIN), "{}", state.version);
    assert_eq!(
        (state.keys, state.row_prefix(new)),
        (8, RowPrefix { under: old, generation: 1 }),
        "the rows do not move"
    );
    holds(applier.store(), new, &state, 1..=8);
    assert!(!key::is_current(applier.store(), old, 1, &Key::new("k").unwrap()).unwrap());

    // Repeating it changes nothing, also after a restart.
    assert_eq!(applier.recover(job(Some(old), new, Vec::new())).unwrap().unwrap(), state);
    let store = applier.store().clone();
    let (mut applier, states) = Applier::open(store, StateMachineFaults::default()).unwrap();
    assert_eq!(states.into_iter().collect::<Vec<_>>(), [(new, state.clone())]);
    while applier.sweep(100).unwrap() {}

    // It writes more, and then the group loses its quorum again.
    let entries = vec![put(9)];
    applier
        .apply(vec![GroupApply {
            replica: new,
            entries,
            memberships: vec![],
            needs_answers: false,
        }])
        .unwrap();
    let newer = replica(1, 2 << 20);
    let state = applier.recover(job(Some(new), newer, Vec::new())).unwrap().unwrap();
    holds(applier.store(), newer, &state, 1..=9);

    // A snapshot does not contain the location of the rows.
    let mut reader = SnapshotReader::open(applier.store().view().unwrap(), newer).unwrap().unwrap();
    let copy = replica(1, (2 << 20) + 1);
    let mut target = open(SimulatedStore::new());
    target.create(copy, ReplicaState::new(Membership::default())).unwrap();
    target.begin_install(copy, 2).unwrap();
    while let Some(chunk) = reader.next_chunk(100_000).unwrap() {
        target.install_rows(copy, 2, chunk).unwrap();
    }
    let sent = ReplicaState::decode(reader.state().encode()).unwrap();
    let installed = target.finish_install(copy, 2, sent).unwrap();
    holds(target.store(), copy, &installed, 1..=9);

    // The rows are deleted with the last replica that uses them.
    assert!(rows_under(applier.store(), old, 1) > 0);
    applier.destroy(newer).unwrap();
    while applier.sweep(3).unwrap() {}
    assert_eq!(applier.store().rows(), []);
}

#[test]
fn replica_with_damaged_row_continues_without_later_writes() {
    let (old, new) = (replica(1, 5), replica(1, 1 << 20));
    let mut applier = applied(old, 6);
    let row = applier
        .store()
        .rows()
        .into_iter()
        .find(|(row, _)| row.windows(4).any(|name| name == b"key2"))
        .unwrap()
        .0;
    applier.store().tamper(&row, Some(Bytes::from_static(b"damaged")));
    let again = |index: u64| Entry { index: LogIndex(index), ..put(2) };
    let write = GroupApply {
        replica: old,
        entries: vec![put(7), again(8)],
        memberships: vec![],
        needs_answers: false,
    };
    let applied = applier.apply(vec![write]).unwrap();
    assert!(applied[0].stopped.is_some(), "the write needs the row");
    let state = applier.recover(job(Some(old), new, vec![again(8), put(9)])).unwrap().unwrap();
    assert_eq!((state.applied.0, state.keys), (LogIndex(7), 7));
    assert_eq!(
        key::get(applier.store(), new, state.row_prefix(new), &key(7))
            .unwrap()
            .map(|(_, value)| value),
        Some(value(7))
    );
}

#[test]
fn shard_without_replicas_restarts_empty_with_higher_versions() {
    let mut applier = open(SimulatedStore::new());
    let new = replica(2, 3 << 20);
    let state = applier.recover(job(None, new, Vec::new())).unwrap().unwrap();
    assert_eq!((state.applied, state.keys, state.filed_under), (GENESIS_START, 0, None));
    assert!(state.version >= Version(3 * VERSION_MARGIN), "the third recovery");
    holds(applier.store(), new, &state, []);
}

#[test]
fn versions_continue_above_those_of_a_restore_that_the_replica_missed() {
    let (old, now) = (replica(1, 5), Timestamp(1_800_000_000_000));
    let state = applied(old, 1)
        .recover(RecoveryJob { now, ..job(Some(old), replica(1, 1 << 20), Vec::new()) })
        .unwrap()
        .unwrap();
    assert!(state.version.0 > now.0 * 1_000, "{}", state.version);
}

#[test]
fn target_keeps_its_copy_if_the_source_restarts_empty() {
    let migration =
        Migration { number: 5, source: ShardId(0), target: ShardId(1), slots: Slots::ALL };
    let assignment = Some(Assignment { slots: Slots::ALL, epoch: 9, migration: Some(migration) });
    let source = open(SimulatedStore::new())
        .recover(RecoveryJob { assignment, ..job(None, replica(1, 1 << 20), Vec::new()) });
    assert!(!source.unwrap().unwrap().ownership.has_changes_after(Position(7), migration));
}

#[test]
fn source_takes_released_slots_back_with_unused_versions() {
    let (old, new) = (replica(1, 1), replica(1, 1 << 20));
    let migration =
        Migration { number: 5, source: ShardId(0), target: ShardId(1), slots: Slots::ALL };
    let entry = |index, step| {
        let mut batch = MutationBatch::default();
        batch.push_step(&ShardWrite::Migrate(step));
        Entry { data: batch.finish(Timestamp(index)), ..put(index) }
    };
    let release =
        MigrationStep::Release { number: 5, size: Default::default(), position: Position(0) };
    let entries =
        vec![entry(2, MigrationStep::Begin { migration, owned: Slots::ALL }), entry(3, release)];
    let (mut applier, assignment) = (
        applied(old, 1),
        Some(Assignment { slots: Slots::ALL, epoch: 9, migration: Some(migration) }),
    );
    let state = applier
        .recover(RecoveryJob { assignment, ..job(Some(old), new, entries) })
        .unwrap()
        .unwrap();
    assert!(state.ownership.is_recovered && !state.ownership.owns(&key(1)));

    let version = Version(1 << 50);
    let entries = vec![entry(4, MigrationStep::Undo { number: 5, owned: Slots::ALL, version })];
    let undone = applier
        .apply(vec![GroupApply {
            replica: new,
            entries,
            memberships: vec![],
            needs_answers: false,
        }])
        .unwrap();
    assert!(undone[0].ownership.owns(&key(1)) && undone[0].changes.is_none(), "watches start over");
    assert_eq!(applier.state(new).unwrap().version, version);
}

fn profile(name: &str) -> NodeProfile {
    NodeProfile::new(name, "", &format!("{name}:1"))
}

/// The node crashed after the store created the new replica, but before the log did.
#[test]
fn restart_completes_recovery_after_crash() {
    let control = ControlState::genesis(ClusterId(1), NODE, profile("n9"), 1, 3);
    let (identity, _) = boot::genesis(Identity::new(NODE, "n9".to_owned()), control);
    let (old, new) = (replica(1, 2), replica(1, 1 << 20));
    let mut applier = applied(old, 6);
    let state = applier.recover(job(Some(old), new, vec![put(7)])).unwrap().unwrap();
    let in_log = |term: u64, entries: Vec<Entry>| RecoveredReplica {
        hard_state: HardState { term: Term(term), vote: Some(ReplicaId(77)), commit: LogIndex(1) },
        start: if entries.is_empty() { GENESIS_START } else { (LogIndex(0), Term(0)) },
        first_state: ReplicaState {
            applied: GENESIS_START,
            ..ReplicaState::new(Membership::default())
        }
        .encode_with_control(),
        entries,
        ..RecoveredReplica::default()
    };
    let recovered = Recovered {
        identity: Some(identity.encode()),
        replicas: [
            (replica(0, 1), in_log(1, Vec::new())),
            (old, in_log(5, (1..=7).map(put).collect())),
        ]
        .into(),
        ..Recovered::default()
    };
    assert_eq!(
        check::compare(&recovered, &[(new, Ok(state.clone()))].into()),
        [],
        "the check of the data directory accepts it"
    );
    let now = Now { instant: Instant::ZERO, wall: Timestamp(1) };
    let mut node = Node::start(
        NodeConfig::default(),
        identity,
        recovered,
        [(new, Ok(state.clone()))].into(),
        Rng::new(1),
        now,
    )
    .unwrap();
    let view = node.inspect().find(|view| view.group == new.group).unwrap();
    assert_eq!(
        (view.replica, view.applied, view.row_prefix),
        (new.replica, LogIndex(7), state.row_prefix(new))
    );
    assert!(view.term > Term(5), "above the old one's term: {}", view.term);
    let effects = node.flush(now);
    let records = effects.log.unwrap().batch.records;
    assert!(
        records.contains(&LogRecord::Created {
            replica: new,
            start: state.applied,
            state: Bytes::new()
        }) && records.contains(&LogRecord::Tombstone { replica: old })
    );
    let destroyed =
        |job: &StoreJob| matches!(job, StoreJob::Destroy { replica } if *replica == new);
    assert!(!effects.store.iter().any(destroyed), "the new replica stays");
}

#[test]
fn control_group_applies_its_recovery_in_the_same_batch() {
    let (old, new) = (replica(0, 1), replica(0, 1 << 20));
    let mut control = ControlState::genesis(ClusterId(1), NODE, profile("n9"), 2, 3);
    control.apply(&ControlCommand::AddNode {
        node: NodeId(7),
        profile: profile("n7"),
        replaces: None,
    });
    let mut applier = open(SimulatedStore::new());
    let members = Membership::of_voters([
        Member { replica: old.replica, node: NODE },
        Member { replica: ReplicaId(50), node: NodeId(7) },
    ]);
    let state = ReplicaState {
        control: Some(Arc::new(control.clone())),
        applied: GENESIS_START,
        ..ReplicaState::new(members)
    };
    applier.create(old, state).unwrap();
    // Entries at the end of the log that were never committed.
    let add = ControlCommand::AddNode { node: NodeId(8), profile: profile("n8"), replaces: None };
    let tail =
        Entry { index: LogIndex(2), term: Term(2), kind: EntryKind::Normal, data: add.encode() };
    let recovery = Recovery {
        removed: vec![NodeId(7)],
        groups: vec![RecoveredGroup {
            group: GroupId::CONTROL,
            voter: Member { replica: new.replica, node: NODE },
            from: Some(old.replica),
            expected_epoch: 0,
        }],
        known: Vec::new(),
        epoch_floor: 1000,
        next_replica: (1 << 20) + 1,
    };
    let recovery_job = |command: Recovery, copy: Option<ControlState>| RecoveryJob {
        control: Some(NextControlState {
            copy: copy.map(Arc::new),
            command: ControlCommand::Recover(command),
        }),
        ..job(Some(old), new, vec![tail.clone()])
    };
    let after = applier
        .recover(recovery_job(recovery.clone(), Some(control.clone())))
        .unwrap()
        .unwrap()
        .control
        .unwrap();
    assert_eq!(after.nodes[&NodeId(7)].state, NodeState::Removed);
    assert_eq!(after.nodes[&NodeId(8)].state, NodeState::Active, "the rest of its log is applied");
    assert!(after.epoch > 1000 && after.groups[&GroupId::CONTROL].voters[0].replica == new.replica);
    let store = applier.store().clone();
    let (_, states) = Applier::open(store, StateMachineFaults::default()).unwrap();
    assert_eq!(states[&new].control.as_deref(), Some(&*after), "the new state is stored");

    let before_recovery = || {
        let (mut applier, members) = (
            open(SimulatedStore::new()),
            Membership::of_voters([Member { replica: old.replica, node: NODE }]),
        );
        let state = ReplicaState {
            control: Some(Arc::new(control.clone())),
            applied: GENESIS_START,
            ..ReplicaState::new(members)
        };
        applier.create(old, state).unwrap();
        applier
    };
    // An earlier recovery, which took the same replica id, was never committed.
    let shard = RecoveredGroup { group: GroupId(1), from: None, ..recovery.groups[0] };
    let earlier = ControlCommand::Recover(Recovery {
        groups: vec![shard],
        epoch_floor: 0,
        ..recovery.clone()
    });
    let entries = vec![
        Entry { data: earlier.encode(), ..tail.clone() },
        Entry { index: LogIndex(3), ..tail.clone() },
    ];
    let state = before_recovery()
        .recover(RecoveryJob { entries, ..recovery_job(recovery.clone(), None) })
        .unwrap()
        .unwrap();
    assert_eq!(
        (state.applied.0, state.control),
        (LogIndex(3), Some(after)),
        "the later entry is kept"
    );

    // A refused command changes nothing.
    let mut applier = before_recovery();
    let rows = applier.store().rows();
    let refused = applier
        .recover(recovery_job(Recovery { removed: vec![NodeId(3)], ..recovery }, None))
        .unwrap();
    assert!(refused.as_ref().is_err_and(|why| why.contains("unknown node")), "{refused:?}");
    assert_eq!(applier.store().rows(), rows);
}

#[test]
fn source_keeps_its_slots_while_the_target_has_fewer_voters() {
    let migration =
        Migration { number: 5, source: ShardId(0), target: ShardId(1), slots: Slots::ALL };
    let release = |target_voters| MigrationStep::CheckedRelease {
        number: 5,
        size: Default::default(),
        position: Position(0),
        target_voters,
    };
    let source = replica(1, 1);
    let mut applier = applied(source, 1);
    let begin = MigrationStep::Begin { migration, owned: Slots::ALL };
    for (index, step, is_owner) in [(2, begin, true), (3, release(2), true), (4, release(3), false)]
    {
        let mut batch = MutationBatch::default();
        batch.push_step(&ShardWrite::Migrate(step));
        let entries = vec![Entry { data: batch.finish(Timestamp(index)), ..put(index) }];
        let job =
            GroupApply { replica: source, entries, memberships: vec![], needs_answers: false };
        let outcomes = applier.apply(vec![job]).unwrap();
        assert_eq!(outcomes[0].ownership.owns(&key(1)), is_owner, "entry {index}");
    }
}
