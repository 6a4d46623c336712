//! Compares the state machine with a simple model, on the simulated store with crashes and on the
//! real one.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_control::{ControlAnswer, ControlCommand, ControlState};
use flotilla_protocol::request::{NodeProfile, Reply};
use flotilla_protocol::transaction::{Part, ShardWrite};
use flotilla_state_machine::apply::earlier::in_format;
use flotilla_state_machine::read::key;
use flotilla_state_machine::{
    Applier, ApplyError, ChunkError, DIGEST_EVERY, ENTRY_KEYS_MAX, GroupApplied, GroupApply,
    InstallError, MutationBatch, RETENTION_MS, ReplicaState, SnapshotReader, StateMachineFaults,
    StopReason,
};
use flotilla_storage::store::layout::{
    CHUNK_BYTES, GENERATION_PREFIX_BYTES, INLINE_VALUE_BYTES_MAX, RowKind, RowPrefix,
};
use flotilla_storage::store::simulated::{InjectedFault, SimulatedView};
use flotilla_storage::store::{
    EngineOptions, EngineStore, RecentStore, SimulatedStore, StateStore, StoreError, WriteBatch,
};
use flotilla_types::wire::DecodeError;
use flotilla_types::{
    Change, ClusterId, Condition, Entry, EntryKind, GroupId, IdMap, Key, LogIndex, Match, Member,
    Membership, Mutation, MutationResult, NodeId, Operation, ReplicaId, ReplicaKey, RequestId, Rng,
    Term, Timestamp, Transaction, Ttl, Version, WriteRefusal,
};
use proptest::prelude::*;
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const NO_FAULTS: StateMachineFaults = StateMachineFaults { planted: None };
const SIZES: [usize; 6] =
    [0, 5, INLINE_VALUE_BYTES_MAX, INLINE_VALUE_BYTES_MAX + 1, CHUNK_BYTES + 1, 3 * CHUNK_BYTES];

#[derive(Clone, Debug)]
struct Op {
    key: u8,
    change: Edit,
    condition: Condition,
}

#[derive(Clone, Copy, Debug)]
enum Edit {
    /// An index into [`SIZES`].
    Put(usize),
    Delete,
    Increment(i64),
}

/// A simple model of a shard.
#[derive(Clone, Default, PartialEq, Debug)]
struct Model {
    keys: BTreeMap<Key, (Version, Bytes)>,
    version: u64,
}

fn replica(group: u32, id: u64) -> ReplicaKey {
    ReplicaKey { group: GroupId(group), replica: ReplicaId(id) }
}

/// The rows of a replica that never installed a snapshot.
fn first_row_prefix(under: ReplicaKey) -> RowPrefix {
    RowPrefix { under, generation: 1 }
}

fn key(number: u8) -> Key {
    Key::new(format!("key{number}")).unwrap()
}

/// The bytes depend on the entry that writes them.
fn value(size: usize, index: u64) -> Bytes {
    (0..size).map(|at| (at as u64 * 7 + index) as u8).collect()
}

fn normal(index: u64, data: Bytes) -> Entry {
    Entry { index: LogIndex(index), term: Term(1 + index / 10), kind: EntryKind::Normal, data }
}

fn entry(index: u64, ops: &[Op]) -> Entry {
    let mutation = |op: &Op| {
        let change = match op.change {
            Edit::Put(size) => Change::Put { value: value(SIZES[size], index), ttl: None },
            Edit::Delete => Change::Delete,
            Edit::Increment(by) => Change::Increment { by },
        };
        Mutation { condition: op.condition.clone(), ..Mutation::new(key(op.key), change) }
    };
    at(index, index * 100, ops.iter().map(mutation))
}

/// `size` is an index into [`SIZES`].
fn put(index: u64, number: u8, size: usize) -> Entry {
    entry(
        index,
        &[Op { key: number, change: Edit::Put(size % SIZES.len()), condition: Condition::ALWAYS }],
    )
}

fn job(replica: ReplicaKey, entries: &[Entry]) -> Vec<GroupApply> {
    vec![GroupApply {
        replica,
        entries: entries.to_vec(),
        memberships: vec![],
        needs_answers: true,
    }]
}

/// Makes all applied entries durable, and returns their indexes.
fn persist<S: StateStore>(applier: &Applier<S>) -> IdMap<ReplicaKey, LogIndex> {
    applier.store().persist().unwrap();
    applier.applied().unwrap()
}

fn membership() -> Membership {
    Membership::of_voters([Member { replica: ReplicaId(1), node: NodeId(9) }])
}

/// Opens a store and creates one replica.
fn fresh<S: StateStore>(store: S, replica: ReplicaKey) -> Applier<S> {
    let (mut applier, _) = Applier::open(store, NO_FAULTS).unwrap();
    applier.create(replica, ReplicaState::new(membership())).unwrap();
    applier
}

fn apply_one<S: StateStore>(
    applier: &mut Applier<S>,
    replica: ReplicaKey,
    entries: &[Entry],
) -> GroupApplied {
    applier.apply(job(replica, entries)).unwrap().remove(0)
}

impl Model {
    fn apply(&mut self, index: u64, ops: &[Op]) -> Vec<MutationResult> {
        ops.iter().map(|op| self.apply_op(index, op)).collect()
    }

    fn apply_op(&mut self, index: u64, op: &Op) -> MutationResult {
        let key = key(op.key);
        let present = self.keys.get(&key).map(|(version, _)| *version);
        if !op.condition.holds(present) {
            return MutationResult::ConditionFailed { present };
        }
        match op.change {
            Edit::Put(size) => {
                self.version += 1;
                self.keys.insert(key, (Version(self.version), value(SIZES[size], index)));
                MutationResult::Put { version: Version(self.version), created: present.is_none() }
            }
            Edit::Delete => {
                self.version += u64::from(present.is_some());
                self.keys.remove(&key);
                MutationResult::Deleted { deleted: present.is_some() }
            }
            Edit::Increment(by) => {
                let before = self
                    .keys
                    .get(&key)
                    .map_or("0".into(), |(_, value)| String::from_utf8_lossy(value).into_owned());
                let Ok(before) = before.parse::<i64>() else {
                    return MutationResult::Refused(WriteRefusal::NotAnInteger);
                };
                let Some(value) = before.checked_add(by) else {
                    return MutationResult::Refused(WriteRefusal::Overflow);
                };
                self.version += 1;
                self.keys.insert(key, (Version(self.version), value.to_string().into()));
                MutationResult::Incremented { value, version: Version(self.version) }
            }
        }
    }

    fn of(entries: &[Vec<Op>]) -> Model {
        let mut model = Model::default();
        for (at, ops) in entries.iter().enumerate() {
            model.apply(at as u64 + 1, ops);
        }
        model
    }

    /// The number of rows: one per key, and the chunks of long values.
    fn rows(&self) -> usize {
        let chunks = |v: &Bytes| {
            if v.len() > INLINE_VALUE_BYTES_MAX { v.len().div_ceil(CHUNK_BYTES) } else { 0 }
        };
        self.keys.values().map(|(_, v)| 1 + chunks(v)).sum()
    }

    fn check<S: StateStore>(&self, store: &S, replica: ReplicaKey, state: &ReplicaState) {
        for number in 0..8 {
            let key = key(number);
            let expected = self.keys.get(&key).cloned();
            assert_eq!(
                key::get(store, replica, state.row_prefix(replica), &key).unwrap(),
                expected,
                "{key}"
            );
        }
        assert_eq!(state.version, Version(self.version));
        assert_eq!(state.keys, self.keys.len() as u64);
        assert_eq!(
            state.bytes,
            self.keys.iter().map(|(k, (_, v))| (k.as_bytes().len() + v.len()) as u64).sum::<u64>()
        );
    }
}

/// Without the notes of recent removals.
fn data_rows(store: &SimulatedStore) -> usize {
    store.rows().iter().filter(|(key, _)| key[0] == 1 && !is_removal(key)).count()
}

fn is_removal(row_key: &[u8]) -> bool {
    row_key[0] == 1 && row_key[GENERATION_PREFIX_BYTES] == RowKind::Removals as u8
}

fn any_match() -> impl Strategy<Value = Option<Match>> {
    prop_oneof![
        4 => Just(None),
        1 => Just(Some(Match::Any)),
        1 => proptest::collection::vec((1..20u64).prop_map(Version), 0..4)
            .prop_map(|v| Some(Match::Versions(v))),
    ]
}

fn any_op() -> impl Strategy<Value = Op> {
    let condition = (any_match(), any_match())
        .prop_map(|(if_match, if_none_match)| Condition { if_match, if_none_match });
    let increment =
        || prop_oneof![3 => -5..5i64, 1 => Just(i64::MAX - 3)].prop_map(Edit::Increment);
    let change = prop_oneof![
        6 => (0..SIZES.len()).prop_map(Edit::Put),
        2 => Just(Edit::Delete),
        1 => increment(),
    ];
    // The last two keys are usually counters.
    let counter = prop_oneof![1 => change.clone(), 1 => Just(Edit::Delete), 6 => increment()];
    let any = prop_oneof![3 => (0..3u8, change), 2 => (3..5u8, counter)];
    (any, condition).prop_map(|((key, change), condition)| Op { key, change, condition })
}

fn any_entries() -> impl Strategy<Value = Vec<Vec<Op>>> {
    proptest::collection::vec(proptest::collection::vec(any_op(), 0..4), 1..20)
}

fn entries_of(ops: &[Vec<Op>]) -> Vec<Entry> {
    ops.iter().enumerate().map(|(at, ops)| entry(at as u64 + 1, ops)).collect()
}

/// Applies the entries in jobs of random length and checks each result.
fn apply_in_jobs<S: StateStore>(
    applier: &mut Applier<S>,
    replica: ReplicaKey,
    ops: &[Vec<Op>],
    rng: &mut Rng,
) {
    let entries = entries_of(ops);
    let applied = |applier: &Applier<S>| applier.state(replica).unwrap().applied.0.0 as usize;
    while applied(applier) < entries.len() {
        let from = applied(applier);
        let to = rng.between(from as u64 + 1, entries.len() as u64) as usize;
        // Some entries are repeated.
        let again = rng.below(from as u64 + 1) as usize;
        let result = apply_one(applier, replica, &entries[again..to]);
        let mut model = Model::of(&ops[..from]);
        let expected: Vec<_> = (from..to)
            .map(|at| {
                (
                    LogIndex(at as u64 + 1),
                    entries[at].term,
                    model.apply(at as u64 + 1, &ops[at]).into_iter().map(Reply::Written).collect(),
                )
            })
            .collect();
        assert_eq!(result.answers, expected);
        assert_eq!(result.applied.0, LogIndex(to as u64));
        model.check(applier.store(), replica, applier.state(replica).unwrap());
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 60,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn replicas_match_model_after_any_jobs_and_crashes(ops in any_entries(), seed: u64) {
        let (a, mut rng) = (replica(3, 1), Rng::new(seed));
        let mut applier = fresh(SimulatedStore::new(), a);
        persist(&applier);
        for _ in 0..3 {
            let end = rng.below(ops.len() as u64 + 1) as usize;
            apply_in_jobs(&mut applier, a, &ops[..end], &mut rng);
            if rng.chance(1, 3) {
                let durable = persist(&applier);
                prop_assert_eq!(durable[&a], applier.state(a).unwrap().applied.0);
            }
            let crashed = applier.store().crash(&mut rng);
            let (reopened, states) = Applier::open(crashed, NO_FAULTS).unwrap();
            let survived = states[&a].applied.0.0 as usize;
            Model::of(&ops[..survived]).check(reopened.store(), a, &states[&a]);
            applier = reopened;
        }
        apply_in_jobs(&mut applier, a, &ops, &mut rng);
        let model = Model::of(&ops);
        prop_assert_eq!(data_rows(applier.store()), model.rows(), "no unused chunks");

        // Another replica applies everything in one job and gets the same state and digest.
        let b = replica(3, 2);
        let mut other = fresh(SimulatedStore::new(), b);
        apply_one(&mut other, b, &entries_of(&ops));
        prop_assert_eq!(other.state(b), applier.state(a));
    }

    #[test]
    fn installed_snapshot_equals_its_source_and_crash_leaves_all_or_nothing(
        before in any_entries(), more in any_entries(), bytes_max in 100..200_000usize,
    ) {
        let (a, b) = (replica(3, 1), replica(3, 2));
        let ops = [before.clone(), more].concat();
        let mut source = fresh(SimulatedStore::new(), a);
        apply_one(&mut source, a, &entries_of(&ops));
        let later = [put(ops.len() as u64 + 1, 7, 9)];
        let (snapshot, chunks) = read_snapshot(&mut source, a, bytes_max, &later);
        let (old, new) = (Model::of(&before), Model::of(&ops));

        let watched = Watched::default();
        let mut target = fresh(watched.clone(), b);
        apply_one(&mut target, b, &entries_of(&before));
        persist(&target);
        let old_state = target.state(b).unwrap().clone();
        watched.crashes.lock().unwrap().clear();

        let generation = old_state.generation_highest + 1;
        target.begin_install(b, generation).unwrap();
        for chunk in chunks {
            target.install_rows(b, generation, chunk).unwrap();
        }
        let installed = target.finish_install(b, generation, snapshot.clone()).unwrap();
        prop_assert_eq!(comparable(&installed), comparable(&snapshot));
        new.check(&watched, b, &installed);
        prop_assert_eq!(watched.store.unpersisted(), 0, "the new generation is durable");
        while target.sweep(3).unwrap() {}

        let mut switched = 0;
        for crashed in watched.crashes.lock().unwrap().drain(..) {
            let (mut reopened, states) = Applier::open(crashed.clone(), NO_FAULTS).unwrap();
            let state = &states[&b];
            let model = if state.generation == generation { &new } else { &old };
            switched += usize::from(state.generation == generation);
            let is_installed = state.generation == generation;
            let applied = if is_installed { snapshot.applied } else { old_state.applied };
            prop_assert_eq!(state.applied, applied);
            model.check(&crashed, b, state);
            while reopened.sweep(7).unwrap() {}
            prop_assert_eq!(data_rows(&crashed), model.rows(), "the other generation was deleted");
        }
        prop_assert!(switched > 0);
    }
}

/// Records the store that a crash after each batch would leave.
#[derive(Clone, Default)]
struct Watched {
    store: SimulatedStore,
    crashes: Arc<Mutex<Vec<SimulatedStore>>>,
}

impl StateStore for Watched {
    type View = SimulatedView;
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        self.store.get(key)
    }
    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.store.write(batch)?;
        self.crashes.lock().unwrap().push(self.store.survivor(self.store.unpersisted()));
        Ok(())
    }
    fn persist(&self) -> Result<(), StoreError> {
        self.store.persist()
    }
    fn view(&self) -> Result<SimulatedView, StoreError> {
        self.store.view()
    }
    fn disk_bytes(&self) -> u64 {
        self.store.disk_bytes()
    }
}

/// Reads the state and the chunks of a snapshot. `later` is applied after the view is opened and
/// must not be part of it.
fn read_snapshot<S: StateStore>(
    applier: &mut Applier<S>,
    replica: ReplicaKey,
    bytes_max: usize,
    later: &[Entry],
) -> (ReplicaState, Vec<Bytes>) {
    let mut reader =
        SnapshotReader::open(applier.store().view().unwrap(), replica).unwrap().unwrap();
    apply_one(applier, replica, later);
    let mut chunks = Vec::new();
    while let Some(chunk) = reader.next_chunk(bytes_max).unwrap() {
        chunks.push(chunk);
    }
    assert!(reader.is_finished());
    (reader.state().clone(), chunks)
}

/// The parts of a state that all replicas share.
fn comparable(state: &ReplicaState) -> ReplicaState {
    ReplicaState { generation: 0, generation_highest: 0, ..state.clone() }
}

#[test]
fn real_store_behaves_like_simulated_store() {
    let directory = tempfile::tempdir().unwrap();
    let (a, b, mut rng) = (replica(3, 1), replica(4, 2), Rng::new(7));
    let ops: Vec<Vec<Op>> = (0..60)
        .map(|_| {
            let op = |rng: &mut Rng| Op {
                key: rng.below(5) as u8,
                change: if rng.chance(3, 4) {
                    Edit::Put(rng.below(SIZES.len() as u64) as usize)
                } else {
                    Edit::Delete
                },
                condition: Condition::ALWAYS,
            };
            (0..rng.below(4)).map(|_| op(&mut rng)).collect()
        })
        .collect();
    let open = || EngineStore::open(directory.path(), EngineOptions::default()).unwrap();
    let mut applier = fresh(open(), a);
    apply_in_jobs(&mut applier, a, &ops[..30], &mut rng);
    persist(&applier);
    drop(applier);
    let (mut applier, states) = Applier::open(open(), NO_FAULTS).unwrap();
    assert_eq!(states[&a].applied.0, LogIndex(30));
    apply_in_jobs(&mut applier, a, &ops, &mut rng);

    let (snapshot, chunks) = read_snapshot(&mut applier, a, 50_000, &[put(61, 7, 9)]);
    applier.create(b, ReplicaState::new(membership())).unwrap();
    applier.begin_install(b, 2).unwrap();
    for chunk in chunks {
        applier.install_rows(b, 2, chunk).unwrap();
    }
    let installed = applier.finish_install(b, 2, snapshot).unwrap();
    Model::of(&ops).check(applier.store(), b, &installed);
    applier.destroy(a).unwrap();
    while applier.sweep(10).unwrap() {}
    assert_eq!(key::get(applier.store(), a, first_row_prefix(a), &key(7)).unwrap(), None);
    assert!(applier.store().disk_bytes() > 0);

    // The simulated store had the same digest.
    let mut other = fresh(SimulatedStore::new(), a);
    apply_one(&mut other, a, &entries_of(&ops));
    assert_eq!(other.state(a).unwrap().hash, installed.hash);
}

/// Raft has not accepted the snapshot yet, so the sender can try again later.
#[test]
fn full_disk_refuses_chunks_of_snapshot() {
    let (a, b) = (replica(3, 1), replica(3, 2));
    let (_, chunks) = read_snapshot(&mut fresh(SimulatedStore::new(), a), a, 60, &[]);
    let mut target = fresh(RecentStore::new(SimulatedStore::new()), b);
    target.begin_install(b, 2).unwrap();
    target.store().engine().fail_writes(Some(InjectedFault::DiskFull));
    let refused = target.install_rows(b, 2, chunks[0].clone());
    assert_matches!(refused, Err(InstallError::Refused { source: ChunkError::DiskFull, .. }));
}

#[test]
fn only_next_valid_chunk_is_accepted() {
    let (a, b) = (replica(3, 1), replica(3, 2));
    let mut source = fresh(SimulatedStore::new(), a);
    let entries: Vec<Entry> = (0..6).map(|n| put(n + 1, n as u8, 3)).collect();
    apply_one(&mut source, a, &entries);
    let (state, chunks) = read_snapshot(&mut source, a, 60, &[]);
    assert!(chunks.len() > 3);
    let mut target = fresh(SimulatedStore::new(), b);
    let mut attempt = |given: &[Bytes], finish: bool| {
        target.begin_install(b, 2).unwrap();
        for chunk in given {
            match target.install_rows(b, 2, chunk.clone()) {
                Ok(()) => {}
                Err(InstallError::Refused { source, .. }) => return Some(source),
                Err(other) => panic!("{other}"),
            }
        }
        match finish.then(|| target.finish_install(b, 2, state.clone())) {
            Some(Err(InstallError::Refused { source, .. })) => Some(source),
            Some(Ok(_)) | None => None,
            Some(Err(other)) => panic!("{other}"),
        }
    };
    let order = |expected, found| Some(ChunkError::Order { expected, found });
    assert_eq!(attempt(&[chunks[0].clone(), chunks[0].clone()], false), order(1, 0), "repeated");
    assert_eq!(attempt(&[chunks[0].clone(), chunks[2].clone()], false), order(1, 2), "missing");
    assert_eq!(attempt(&[chunks[1].clone()], false), order(0, 1), "out of order");
    assert_matches!(
        attempt(&chunks[..chunks.len() - 1], true),
        Some(ChunkError::Incomplete(_)),
        "no end"
    );
    let mut too_many = chunks.clone();
    too_many.push(chunks[chunks.len() - 1].clone());
    assert_matches!(attempt(&too_many, false), Some(ChunkError::Incomplete(_)), "after the end");
    for bit in 0..chunks[0].len() * 8 {
        let mut wrong = chunks[0].to_vec();
        wrong[bit / 8] ^= 1 << (bit % 8);
        assert_eq!(attempt(&[wrong.into()], false), Some(ChunkError::Checksum), "bit {bit}");
    }
    assert_eq!(attempt(&chunks, true), None);
}

#[test]
fn unknown_entry_stops_only_its_replica() {
    let (a, b) = (replica(1, 1), replica(2, 2));
    let mut applier = fresh(SimulatedStore::new(), a);
    applier.create(b, ReplicaState::new(membership())).unwrap();
    // A valid put, then an unknown kind: the whole entry must have no effect.
    let mut bad = put(2, 1, 1).data.to_vec();
    bad.push(200);
    let mut both = job(a, &[put(1, 0, 1), normal(2, bad.into()), put(3, 2, 1)]);
    both.extend(job(b, &[put(1, 0, 1)]));
    let results = applier.apply(both).unwrap();
    let source = DecodeError::Invalid("mutation kind", 200);
    assert_eq!(results[0].stopped, Some(StopReason::UnknownEntry { index: LogIndex(2), source }));
    assert_eq!((results[0].applied.0, results[0].keys), (LogIndex(1), 1));
    assert_eq!((results[1].stopped.clone(), results[1].applied.0), (None, LogIndex(1)));
    let (_, states) = Applier::open(applier.store().clone(), NO_FAULTS).unwrap();
    let mut reference = fresh(SimulatedStore::new(), a);
    apply_one(&mut reference, a, &[put(1, 0, 1)]);
    assert_eq!(&states[&a], reference.state(a).unwrap());
    assert_eq!(data_rows(applier.store()), 2);
    assert!(apply_one(&mut applier, a, &[put(2, 1, 1)]).stopped.is_some(), "still stopped");
}

#[test]
fn damage_is_detected_and_stops_only_its_replica() {
    for seed in 0..40 {
        let (a, mut rng) = (replica(1, 1), Rng::new(seed));
        let mut applier = fresh(SimulatedStore::new(), a);
        apply_one(&mut applier, a, &[put(1, 0, 1), put(2, 1, 1)]);
        let store = applier.store().clone();
        let damaged = store.flip_bit(&mut rng).unwrap();
        if damaged[0] == 0 {
            let (reopened, states) = Applier::open(store, NO_FAULTS).unwrap();
            assert!(states.is_empty());
            assert_eq!(reopened.damaged()[0].0, a);
            continue;
        }
        if is_removal(&damaged) {
            assert_eq!(Applier::open(store, NO_FAULTS).unwrap().0.damaged()[0].0, a);
            continue;
        }
        let number = damaged[damaged.len() - 1] - b'0';
        assert!(key::get(&store, a, first_row_prefix(a), &key(number)).is_err());
        assert!(key::get(&store, a, first_row_prefix(a), &key(1 - number)).unwrap().is_some());
        let mut reader = SnapshotReader::open(store.view().unwrap(), a).unwrap().unwrap();
        assert_matches!(reader.next_chunk(1 << 20), Err(StoreError::Damaged(_)));
        let result = apply_one(&mut applier, a, &[put(3, number, 1)]);
        assert_matches!(result.stopped, Some(StopReason::Damaged(_)));
        assert_eq!(result.applied.0, LogIndex(2));
    }
}

/// An entry that increments one counter, with request ids.
fn once(index: u64, clock: u64, requests: &[(u128, i64)]) -> Entry {
    let increment = |(id, by): &(u128, i64)| {
        let request_id = Some(RequestId(*id));
        Mutation { request_id, ..Mutation::new(key(0), Change::Increment { by: *by }) }
    };
    at(index, clock, requests.iter().map(increment))
}

/// The results of all mutations.
fn answers(applied: &GroupApplied) -> Vec<MutationResult> {
    let result = |reply: &Reply| {
        if let Reply::Written(result) = reply { *result } else { panic!("{reply:?}") }
    };
    applied.answers.iter().flat_map(|(_, _, answers)| answers).map(result).collect()
}

fn sum(value: i64, version: u64) -> MutationResult {
    MutationResult::Incremented { value, version: Version(version) }
}

#[test]
fn repeated_request_is_applied_once_despite_restarts_and_snapshots() {
    let (a, b, c) = (replica(3, 1), replica(3, 2), replica(3, 3));
    let entries = [
        once(1, 10, &[(1, 5), (1, 5)]),
        once(2, 20, &[(2, 1), (1, 5), (1, 6)]),
        once(3, 30, &[(2, 1)]),
    ];
    let reused = MutationResult::Refused(WriteRefusal::IdReused);
    let expected = [sum(5, 1), sum(5, 1), sum(6, 2), sum(5, 1), reused, sum(6, 2)];
    let mut at_once = fresh(SimulatedStore::new(), a);
    assert_eq!(answers(&apply_one(&mut at_once, a, &entries)), expected);

    let mut restarted = fresh(SimulatedStore::new(), b);
    let mut given = Vec::new();
    for entry in &entries {
        given.extend(answers(&apply_one(&mut restarted, b, std::slice::from_ref(entry))));
        restarted = Applier::open(restarted.store().clone(), NO_FAULTS).unwrap().0;
    }
    assert_eq!(given, expected);
    assert_eq!(restarted.state(b), at_once.state(a));

    let (state, chunks) = read_snapshot(&mut at_once, a, 60, &[]);
    let mut behind = fresh(SimulatedStore::new(), c);
    behind.begin_install(c, 2).unwrap();
    chunks.into_iter().for_each(|chunk| behind.install_rows(c, 2, chunk).unwrap());
    behind.finish_install(c, 2, state).unwrap();
    assert_eq!(
        answers(&apply_one(&mut behind, c, &[once(4, 40, &[(1, 5), (2, 1), (3, 1)])])),
        [sum(5, 1), sum(6, 2), sum(7, 3)]
    );
}

#[test]
fn results_of_requests_are_deleted_after_retention() {
    let late = RETENTION_MS + 10;
    let entries = [
        once(1, 10, &[(1, 1)]),
        once(2, 11, &[(2, 1)]),
        once(3, late - 1, &[(1, 1)]),
        once(4, late, &[(1, 1), (2, 1)]),
    ];
    let expected = [sum(1, 1), sum(2, 2), sum(1, 1), sum(3, 3), sum(2, 2)];
    let a = replica(1, 1);
    let (mut at_once, mut one_by_one) =
        (fresh(SimulatedStore::new(), a), fresh(SimulatedStore::new(), a));
    assert_eq!(answers(&apply_one(&mut at_once, a, &entries)), expected);
    entries
        .iter()
        .for_each(|entry| drop(apply_one(&mut one_by_one, a, std::slice::from_ref(entry))));
    assert_eq!(at_once.store().rows(), one_by_one.store().rows());
    // Every entry deletes old results, even without mutations.
    apply_one(&mut at_once, a, &[entry(5, &[]), once(6, 3 * late, &[])]);
    assert_eq!(data_rows(at_once.store()), 1, "only the counter");
}

/// A migration copies the results of one time in one page.
#[test]
fn many_results_advance_a_clock_that_stands_still() {
    let entries: Vec<_> = (1..=30)
        .map(|index| {
            once(index, 10, &Vec::from_iter((0..100).map(|n| (u128::from(index) * 100 + n, 1))))
        })
        .collect();
    let mut applier = fresh(SimulatedStore::new(), replica(1, 1));
    assert_eq!(apply_one(&mut applier, replica(1, 1), &entries).clock, Timestamp(12));

    let untimed = Vec::from_iter((1..=30).map(|index| {
        once(index, 0, &Vec::from_iter((0..100).map(|n| (u128::from(index) * 100 + n, 1))))
    }));
    let applied =
        apply_one(&mut fresh(SimulatedStore::new(), replica(1, 1)), replica(1, 1), &untimed);
    assert!(
        applied.clock > Timestamp(0) && applied.marks.is_empty(),
        "the term's mark is for the leader's time"
    );
}

#[test]
fn term_is_marked_once_its_leader_knows_the_time() {
    let entries = [0, 50, 60]
        .into_iter()
        .zip(1..)
        .map(|(clock, index)| at(index, clock, [Mutation::put(key(0), "v")]));
    let marks = apply_one(
        &mut fresh(SimulatedStore::new(), replica(1, 1)),
        replica(1, 1),
        &Vec::from_iter(entries),
    )
    .marks;
    assert_eq!(
        Vec::from_iter(marks.iter().map(|mark| (
            mark.since.0,
            mark.clock.0,
            mark.position.version().0
        ))),
        [(0, 50, 1)]
    );
}

/// An entry with this clock.
fn at(index: u64, clock: u64, mutations: impl IntoIterator<Item = Mutation>) -> Entry {
    let mut batch = MutationBatch::default();
    assert!(mutations.into_iter().all(|mutation| batch.push(&mutation)));
    normal(index, batch.finish(Timestamp(clock)))
}

fn expire(number: u8) -> Mutation {
    Mutation::new(key(number), Change::Expire)
}

fn put_for(number: u8, value: &'static str, ms: u32) -> Mutation {
    Mutation::put_with_ttl(key(number), value, Ttl::For(ms * MS))
}

const MS: Duration = Duration::from_millis(1);

#[test]
fn key_is_missing_after_its_deadline() {
    let a = replica(1, 1);
    let if_absent = || Condition { if_match: None, if_none_match: Some(Match::Any) };
    let if_present = Condition { if_match: Some(Match::Any), if_none_match: None };
    let change = |number, change| Mutation::new(key(number), change);
    let put_if_absent =
        |value: &'static str| Mutation { condition: if_absent(), ..Mutation::put(key(0), value) };
    let entries = [
        at(1, 100, [put_for(0, "v", 50)]),
        at(2, 149, [put_if_absent("x")]),
        at(3, 150, [Mutation { condition: if_present, ..change(0, Change::Delete) }]),
        at(4, 120, [put_if_absent("w")]),
        at(5, 160, [expire(0)]),
        at(6, 160, [put_for(0, "7", 10)]),
        at(7, 170, [change(0, Change::Increment { by: 1 })]),
        at(8, 170, [put_for(1, "5", 10)]),
        at(9, 175, [change(1, Change::Increment { by: 1 })]),
        at(10, 175, [put_for(2, "z", 1)]),
        at(11, 180, (0..3).map(expire)),
    ];
    let put = |version, created| MutationResult::Put { version: Version(version), created };
    let deleted = |deleted| MutationResult::Deleted { deleted };
    let failed =
        |present: Option<u64>| MutationResult::ConditionFailed { present: present.map(Version) };
    let expected = [
        put(1, true),
        failed(Some(1)),
        failed(None),
        put(2, true),
        deleted(false),
        put(3, false),
        sum(1, 4),
        put(5, true),
        sum(6, 6),
        put(7, true),
        deleted(false),
        deleted(true),
        deleted(true),
    ];
    let (mut at_once, mut one_by_one) =
        (fresh(SimulatedStore::new(), a), fresh(SimulatedStore::new(), a));
    let applied = apply_one(&mut at_once, a, &entries);
    assert_eq!(answers(&applied), expected);
    assert_eq!((applied.clock, applied.deadline), (Timestamp(180), Some(Timestamp(150))));
    let seen: Vec<bool> = entries
        .iter()
        .map(|entry| {
            apply_one(&mut one_by_one, a, std::slice::from_ref(entry));
            let there = key::get(one_by_one.store(), a, first_row_prefix(a), &key(0)).unwrap();
            there.is_some()
        })
        .collect();
    assert_eq!(
        seen,
        [true, true, false, true, true, true, true, true, true, true, true],
        "gone at 150 exactly"
    );
    assert_eq!(at_once.store().rows(), one_by_one.store().rows());
    assert_eq!(
        (data_rows(at_once.store()), at_once.state(a).unwrap().keys),
        (1, 1),
        "expired keys leave no rows"
    );
}

#[test]
fn put_with_passed_deadline_deletes_key() {
    let a = replica(1, 1);
    let mut applier = fresh(SimulatedStore::new(), a);
    let if_absent = Condition { if_match: None, if_none_match: Some(Match::Any) };
    let until = |index, clock, deadline, condition: &Condition| {
        let put = Mutation::put_with_ttl(key(0), "v", Ttl::Until(Timestamp(deadline)));
        at(index, clock, [Mutation { condition: condition.clone(), ..put }])
    };
    let always = Condition::ALWAYS;
    let entries = [
        until(1, 100, 100, &always),
        until(2, 100, 101, &always),
        until(3, 100, 99, &if_absent),
        until(4, 100, 99, &always),
    ];
    let deleted = |deleted| MutationResult::Deleted { deleted };
    let expected = [
        deleted(false),
        MutationResult::Put { version: Version(1), created: true },
        MutationResult::ConditionFailed { present: Some(Version(1)) },
        deleted(true),
    ];
    assert_eq!(answers(&apply_one(&mut applier, a, &entries[..2])), expected[..2]);
    let (head, _) =
        key::get_at(applier.store(), first_row_prefix(a), &key(0), Timestamp(0)).unwrap().unwrap();
    assert_eq!(head.deadline, Some(Timestamp(101)));
    assert_eq!(answers(&apply_one(&mut applier, a, &entries[2..])), expected[2..]);
    assert_eq!(data_rows(applier.store()), 0);
}

#[test]
fn expired_keys_are_found_until_they_are_deleted() {
    let a = replica(1, 1);
    let mut applier = fresh(SimulatedStore::new(), a);
    let first = at(1, 100, [put_for(0, "v", 30), put_for(1, "v", 20), put_for(2, "v", 40)]);
    apply_one(&mut applier, a, &[first]);
    let find = |applier: &mut Applier<SimulatedStore>, clock| {
        let found = applier.find_expired(a, Timestamp(clock)).unwrap().unwrap();
        (found.keys, found.next.map(|next| next.0))
    };
    assert_eq!(find(&mut applier, 119), (vec![], Some(120)));
    assert_eq!(find(&mut applier, 130), (vec![key(1), key(0)], Some(140)));
    // They were not deleted, and one of them got a new value.
    apply_one(&mut applier, a, &[at(2, 100, [Mutation::put(key(0), "w")])]);
    assert_eq!(find(&mut applier, 130).0, [key(1)]);
    // A deadline before the position of the search.
    apply_one(&mut applier, a, &[at(3, 101, [expire(1)]), at(4, 102, [put_for(3, "v", 3)])]);
    assert_eq!(find(&mut applier, 130).0, [key(1)], "the clock of entry 3 had not come so far");
    apply_one(&mut applier, a, &[at(5, 130, [expire(1)])]);
    assert_eq!(find(&mut applier, 0), (vec![key(3)], Some(140)), "by the shard's clock");
    apply_one(&mut applier, a, &[at(6, 150, [expire(2), expire(3)])]);
    assert_eq!(find(&mut applier, 1000), (vec![], None));
    let (mut reopened, _) = Applier::open(applier.store().clone(), NO_FAULTS).unwrap();
    assert_eq!(find(&mut reopened, 1000), (vec![], None));
    assert_eq!(data_rows(applier.store()), 1);
}

#[test]
fn search_misses_no_deadline_while_short_and_long_ones_are_renewed() {
    let a = replica(1, 1);
    let mut applier = fresh(SimulatedStore::new(), a);
    let mut rng = flotilla_types::Rng::new(1);
    let mut deadlines = std::collections::BTreeMap::new();
    for step in 1..2_000 {
        let clock = 10 * step;
        let number = rng.below(12) as u8;
        let ttl_max = *rng.pick(&[20, 200, 2_000]).unwrap();
        let ttl = rng.between(1, ttl_max);
        apply_one(&mut applier, a, &[at(2 * step - 1, clock, [put_for(number, "v", ttl as u32)])]);
        deadlines.insert(key(number), clock + ttl);

        let found = applier.find_expired(a, Timestamp(clock)).unwrap().unwrap();
        let due: Vec<_> = deadlines.extract_if(.., |_, deadline| *deadline <= clock).collect();
        let mut keys = found.keys;
        keys.sort();
        assert_eq!(keys, Vec::from_iter(due.into_iter().map(|(key, _)| key)), "{step}");
        assert_eq!(found.next.map(|next| next.0), deadlines.values().min().copied(), "{step}");
        let expiries = keys.into_iter().map(|key| Mutation::new(key, Change::Expire));
        apply_one(&mut applier, a, &[at(2 * step, clock, expiries)]);
    }
}

#[test]
fn read_only_shard_finds_only_keys_that_its_clock_has_not_passed() {
    let (shard, mut applier) = (replica(1, 1), fresh(SimulatedStore::new(), replica(1, 1)));
    apply_one(&mut applier, shard, &[at(1, 100, [put_for(1, "v", 10), put_for(2, "v", 20)])]);
    for (index, clock, left) in [(2, 105, 2), (3, 110, 1), (4, 120, 0)] {
        apply_one(&mut applier, shard, &[at(index, clock, [])]);
        applier.pass_over_expired(shard);
        assert_eq!(applier.find_expired(shard, Timestamp(999)).unwrap().unwrap().keys.len(), left);
    }
}

#[test]
fn one_entry_can_delete_all_found_keys() {
    let a = replica(1, 1);
    let mut applier = fresh(SimulatedStore::new(), a);
    let put = |number: u64| {
        Mutation::put_with_ttl(Key::new(format!("k{number}")).unwrap(), "v", Ttl::For(MS))
    };
    let all: Vec<Entry> = (0..3)
        .map(|n| at(n + 1, 10, (0..ENTRY_KEYS_MAX as u64).map(|k| put(n * 1000 + k))))
        .collect();
    apply_one(&mut applier, a, &all);
    for round in 0..3 {
        let found = applier.find_expired(a, Timestamp(50)).unwrap().unwrap();
        assert_eq!(found.keys.len(), ENTRY_KEYS_MAX);
        let expiries = found.keys.into_iter().map(|key| Mutation::new(key, Change::Expire));
        apply_one(&mut applier, a, &[at(4 + round, 50, expiries)]);
    }
    assert_eq!(applier.find_expired(a, Timestamp(50)).unwrap(), Ok(Default::default()));
    assert_eq!(data_rows(applier.store()), 0);
}

#[test]
fn transaction_does_not_depend_on_which_values_are_in_memory() {
    use flotilla_types::Edit::{AddFloat, Replace, Splice};
    let write =
        |number, edit| Operation::Write(Mutation::new(key(number), Change::Edit(Box::new(edit))));
    let append = Splice { offset: None, bytes: "1".into(), value_bytes_max: u32::MAX };
    for edit in [AddFloat("1".into()), Replace("1".into()), append.clone()] {
        for (size, bytes) in SIZES.into_iter().enumerate() {
            // Enough to reach the limit of rewrites.
            let transaction = Transaction::of(
                [vec![write(0, edit.clone()); 32], vec![write(1, append.clone())]].concat(),
            );
            let mut batch = MutationBatch::default();
            batch.push_step(&ShardWrite::Run(Part {
                transaction,
                fingerprint: 0,
                value_bytes_max: 0,
            }));
            let entries = [put(1, 0, size), put(2, 1, 1), normal(3, batch.finish(Timestamp(300)))];
            let [apart, together] = [1, 3].map(|count| {
                let mut applier = fresh(SimulatedStore::new(), replica(1, 1));
                entries
                    .chunks(count)
                    .map(|job| apply_one(&mut applier, replica(1, 1), job).answers.pop())
                    .last()
            });
            assert_eq!(apart, together, "{edit:?} of {bytes} bytes");
        }
    }
}

#[test]
fn checkpoint_has_digest_of_its_index() {
    let entries: Vec<Entry> =
        (1..=2 * DIGEST_EVERY + 9).map(|i| put(i, (i % 5) as u8, 1)).collect();
    let a = replica(1, 1);
    let (mut at_once, mut one_by_one) =
        (fresh(SimulatedStore::new(), a), fresh(SimulatedStore::new(), a));
    let last = apply_one(&mut at_once, a, &entries).marked_digest.unwrap();
    let seen: Vec<_> = entries
        .iter()
        .filter_map(|e| apply_one(&mut one_by_one, a, std::slice::from_ref(e)).marked_digest)
        .collect();
    assert_eq!((seen.len(), seen[1]), (2, last));
    assert_eq!(last.0, LogIndex(2 * DIGEST_EVERY));
    assert_eq!(at_once.state(a), one_by_one.state(a));
}

#[test]
fn different_states_have_different_digests() {
    let hash = |entries: &[Entry]| {
        let mut applier = fresh(SimulatedStore::new(), replica(1, 1));
        apply_one(&mut applier, replica(1, 1), entries);
        applier.state(replica(1, 1)).unwrap().hash
    };
    let histories = [
        vec![],
        vec![put(1, 0, 5)],
        vec![put(1, 1, 5)],
        vec![put(1, 0, 4)],
        vec![put(1, 0, 5), normal(2, Bytes::new())],
    ];
    let hashes: std::collections::BTreeSet<u64> = histories.iter().map(|h| hash(h)).collect();
    assert_eq!(hashes.len(), histories.len());
}

#[test]
fn store_error_stops_applier() {
    for (fault, full) in [(InjectedFault::DiskFull, true), (InjectedFault::Device, false)] {
        let a = replica(1, 1);
        let mut applier = fresh(SimulatedStore::new(), a);
        applier.store().fail_writes(Some(fault));
        let error = applier.apply(job(a, &[put(1, 0, 1)])).unwrap_err();
        assert_eq!(matches!(error, ApplyError::Store(StoreError::DiskFull(_))), full);
        assert_matches!(applier.apply(job(a, &[put(1, 0, 1)])), Err(ApplyError::FailedBefore));
        assert_matches!(applier.applied(), Err(ApplyError::FailedBefore));
        let (_, states) = Applier::open(applier.store().crash_keeping(1), NO_FAULTS).unwrap();
        assert_eq!(states[&a].applied.0, LogIndex(0));
    }
}

#[test]
fn destroyed_replica_leaves_no_rows() {
    let (a, b) = (replica(1, 1), replica(1, 2));
    let mut applier = fresh(SimulatedStore::new(), a);
    applier.create(b, ReplicaState::new(membership())).unwrap();
    apply_one(&mut applier, a, &(1..9).map(|i| put(i, i as u8, 4)).collect::<Vec<_>>());
    apply_one(&mut applier, b, &[put(1, 0, 1)]);
    applier.destroy(a).unwrap();
    assert_eq!(apply_one(&mut applier, a, &[put(9, 0, 0)]).stopped, Some(StopReason::NoState));
    // The deletion continues after a restart.
    assert!(applier.sweep(2).unwrap());
    let (mut applier, states) = Applier::open(applier.store().clone(), NO_FAULTS).unwrap();
    assert_eq!(states.keys().copied().collect::<Vec<_>>(), [b]);
    while applier.sweep(2).unwrap() {}
    assert_eq!(applier.store().rows().len(), 3, "the state, key and removals of the other replica");
}

#[test]
fn control_state_survives_restarts_and_snapshots() {
    let (a, b) = (replica(0, 1), replica(0, 2));
    let profile = |name: &str| NodeProfile::new(name, "", "p:1");
    let control = ControlState::genesis(ClusterId(5), NodeId(9), profile("n1"), 4, 3);
    let (mut applier, _) = Applier::open(SimulatedStore::new(), NO_FAULTS).unwrap();
    applier
        .create(
            a,
            ReplicaState {
                control: Some(control.clone().into()),
                ..ReplicaState::new(membership())
            },
        )
        .unwrap();
    let add = |n: u64| ControlCommand::AddNode {
        node: NodeId(n),
        profile: profile(&format!("n{n}")),
        replaces: None,
    };
    let result = apply_one(
        &mut applier,
        a,
        &[normal(1, Bytes::new()), normal(2, add(20).encode()), normal(3, add(21).encode())],
    );
    let mut expected = control;
    let answers: Vec<_> =
        (20..22).map(|n| (LogIndex(n - 18), Term(1), expected.apply(&add(n)).answer)).collect();
    assert_eq!(answers[0].2, ControlAnswer::Accepted);
    assert_eq!(result.control_answers, answers);
    assert_eq!(result.control.as_deref(), Some(&expected));
    let (_, states) = Applier::open(applier.store().clone(), NO_FAULTS).unwrap();
    assert_eq!(states[&a].control.as_deref(), Some(&expected));

    let (state, chunks) = read_snapshot(&mut applier, a, 90, &[]);
    let mut other = fresh(SimulatedStore::new(), b);
    assert_eq!(
        apply_one(&mut other, b, &[normal(1, add(20).encode())]).stopped,
        Some(StopReason::NoControlState(LogIndex(1)))
    );
    other.begin_install(b, 2).unwrap();
    for chunk in chunks {
        other.install_rows(b, 2, chunk).unwrap();
    }
    assert_eq!(other.finish_install(b, 2, state).unwrap().control.as_deref(), Some(&expected));
    assert_eq!(other.state(b).unwrap().hash, applier.state(a).unwrap().hash);
}

#[test]
fn memberships_are_stored_with_their_entry() {
    let a = replica(1, 1);
    let mut applier = fresh(SimulatedStore::new(), a);
    let change = Entry { kind: EntryKind::Membership, ..normal(1, Bytes::from_static(b"change")) };
    let mut next = membership();
    next.learners.insert(ReplicaId(8), NodeId(8));
    let mut job = job(a, &[change, put(2, 0, 0)]);
    job[0].memberships = vec![(LogIndex(1), next.clone())];
    applier.apply(job).unwrap();
    let (_, states) = Applier::open(applier.store().clone(), NO_FAULTS).unwrap();
    assert_eq!(states[&a].membership, next);
}

/// Entries of the first format must always give these rows.
#[test]
fn stored_rows_match_fixture() {
    let a = replica(3, 1);
    let fixture: Vec<(Bytes, Bytes)> = include_str!("state_machine.rows")
        .lines()
        .filter(|line| !line.starts_with('#'))
        .map(|line| {
            let (key, value) = line.split_once(' ').unwrap();
            (unhex(key), unhex(value))
        })
        .collect();
    let mut today = fresh(SimulatedStore::new(), a);
    let entries = [put(1, 0, 1), put(2, 1, 3), entry(3, &[])];
    apply_one(&mut today, a, &entries.map(|one| Entry { data: in_format(1, &one.data), ..one }));
    let written: String = today
        .store()
        .rows()
        .iter()
        .map(|(key, value)| format!("{} {}\n", hex(key), hex(value)))
        .collect();
    assert_eq!(today.store().rows(), fixture, "what is written now:\n{written}");

    let store = SimulatedStore::new();
    let mut batch = WriteBatch::default();
    fixture.iter().for_each(|(key, value)| batch.put(key.clone(), value.clone()));
    store.write(batch).unwrap();
    let (applier, states) = Applier::open(store, NO_FAULTS).unwrap();
    assert_eq!(
        (states[&a].applied, states[&a].keys, states[&a].membership.clone()),
        ((LogIndex(3), Term(1)), 2, membership())
    );
    assert_eq!(
        key::get(applier.store(), a, first_row_prefix(a), &key(0)).unwrap(),
        Some((Version(1), value(SIZES[1], 1)))
    );
    assert_eq!(
        key::get(applier.store(), a, first_row_prefix(a), &key(1)).unwrap(),
        Some((Version(2), value(SIZES[3], 2)))
    );
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Bytes {
    (0..text.len() / 2)
        .map(|at| u8::from_str_radix(&text[2 * at..2 * at + 2], 16).unwrap())
        .collect()
}
