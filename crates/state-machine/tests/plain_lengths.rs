//! Compares a replica whose store remembers the lengths of plain strings with one that reads each
//! old row.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_protocol::transaction::{Part, ShardWrite};
use flotilla_protocol::watch::KeyChange;
use flotilla_state_machine::read::key::get_at;
use flotilla_state_machine::{
    Applier, GroupApplied, GroupApply, Lookahead, MutationBatch, Prefetcher, ReplicaState,
    SnapshotReader,
};
use flotilla_storage::store::layout::{INLINE_VALUE_BYTES_MAX, RowPrefix, data_prefix, prefix_end};
use flotilla_storage::store::{
    EngineOptions, EngineStore, RecentStore, SimulatedStore, StateStore, StoreError, StoreView,
};
use flotilla_types::{
    ByteSize, Change, Condition, Edit, Entry, EntryKind, GroupId, Key, Lifetime, LogIndex, Match,
    Membership, Mutation, Operation, ReplicaId, ReplicaKey, Rng, Space, Tag, Term, Timestamp,
    Transaction, Ttl, ValueType,
};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

type Store = RecentStore<EngineStore>;

const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(3), replica: ReplicaId(7) };
const KEYS: u64 = 40;

fn open(directory: &Path) -> Applier<Store> {
    let options = EngineOptions { table_bytes: ByteSize(64 << 10), ..EngineOptions::default() };
    let store = RecentStore::new(EngineStore::open(directory, options).unwrap());
    Applier::open(store, Default::default()).unwrap().0
}

fn create<S: StateStore>(mut applier: Applier<S>) -> Applier<S> {
    applier.create(REPLICA, ReplicaState::new(Membership::default())).unwrap();
    applier
}

fn key(number: u64) -> Key {
    Key::in_space(Space::decode(number as u8 % 2).unwrap(), (number / 2).to_string()).unwrap()
}

fn random_mutation(rng: &mut Rng, clock: Timestamp) -> Mutation {
    let key = key(rng.below(KEYS));
    let near_limit = INLINE_VALUE_BYTES_MAX as u64 * u64::from(rng.chance(1, 20));
    let value = Bytes::from(vec![b'1'; (near_limit + rng.below(4)) as usize]);
    let change = match rng.below(12) {
        0 => Change::Delete,
        1 => Change::Increment { by: 99 },
        2 => Change::Put { value, ttl: Some(Ttl::For(Duration::from_millis(rng.between(1, 9)))) },
        3 => Change::Put { value, ttl: Some(Ttl::Until(Timestamp(clock.0 - 1 + rng.below(3)))) },
        4 => {
            let tag = Tag::of(ValueType::List);
            let lifetime = Lifetime::Clear;
            let edit = Edit::Store { tag, prefix: 0, middle: value, suffix: 0, lifetime };
            Change::Edit(Box::new(edit))
        }
        _ => Change::Put { value, ttl: None },
    };
    let mut mutation = Mutation::new(key, change);
    if rng.chance(1, 8) {
        mutation.condition = Condition { if_none_match: Some(Match::Any), ..Condition::ALWAYS };
    }
    mutation
}

/// The writes of a transaction are those of a pipeline.
fn job(index: u64, mutations: Vec<Mutation>, is_transaction: bool) -> GroupApply {
    let mut batch = MutationBatch::default();
    if is_transaction {
        let transaction = Transaction::of(mutations.into_iter().map(Operation::Write).collect());
        assert!(batch.push_step(&ShardWrite::Run(Part { transaction, ..Part::default() })));
    } else {
        assert!(mutations.iter().all(|mutation| batch.push(mutation)));
    }
    let data = batch.finish(Timestamp(index + 1));
    let entry = Entry { index: LogIndex(index), term: Term(1), kind: EntryKind::Normal, data };
    GroupApply { replica: REPLICA, entries: vec![entry], memberships: vec![], needs_answers: true }
}

fn apply<S: StateStore>(applier: &mut Applier<S>, job: GroupApply) -> GroupApplied {
    let applied = applier.apply(vec![job]).unwrap().remove(0);
    assert_eq!(applied.stopped, None);
    applied
}

fn changes(applied: &GroupApplied) -> Vec<KeyChange> {
    let runs = applied.changes.as_ref().unwrap().iter();
    runs.flat_map(|run| run.changes().map(|change| run.expand(&change, false))).collect()
}

fn install_copy(applier: &mut Applier<Store>, source: &Applier<SimulatedStore>) {
    let mut reader =
        SnapshotReader::open(source.store().view().unwrap(), REPLICA).unwrap().unwrap();
    let generation = applier.state(REPLICA).unwrap().generation_highest + 1;
    applier.begin_install(REPLICA, generation).unwrap();
    while let Some(chunk) = reader.next_chunk(10_000).unwrap() {
        applier.install_rows(REPLICA, generation, chunk).unwrap();
    }
    applier.finish_install(REPLICA, generation, reader.state().clone()).unwrap();
    while applier.sweep(100).unwrap() {}
}

/// The digest does not cover all rows: it omits the versions of removed keys.
fn data_rows<S: StateStore>(applier: &Applier<S>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let RowPrefix { under, generation } = applier.state(REPLICA).unwrap().row_prefix(REPLICA);
    let prefix = data_prefix(under, generation);
    let mut rows = Vec::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.push((key[prefix.len()..].to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    };
    applier.store().view().unwrap().scan(&prefix, &prefix_end(&prefix), visit).unwrap();
    rows
}

/// Returns the number of lengths that only the engine's memory had.
fn check_lengths(applier: &Applier<Store>, model: &Applier<SimulatedStore>) -> usize {
    let rows = applier.state(REPLICA).unwrap().row_prefix(REPLICA);
    let model_rows = model.state(REPLICA).unwrap().row_prefix(REPLICA);
    let mut remembered = 0;
    for key in (0..KEYS).map(key) {
        let row = rows.key_row(key.space(), key.as_bytes());
        let Some(length) = applier.store().plain_length(&row) else { continue };
        let (head, _) = get_at(model.store(), model_rows, &key, Timestamp(0)).unwrap().unwrap();
        assert_eq!((head.tag, head.chunks, head.deadline), (Tag::STRING, 0, None));
        assert_eq!(head.value_bytes, u32::from(length));
        remembered += usize::from(applier.store().get_cached(&row).is_none());
    }
    remembered
}

#[test]
fn remembered_lengths_change_no_result() {
    for seed in 0..4 {
        let rng = &mut Rng::new(seed);
        let directory = tempfile::tempdir().unwrap();
        let mut applier = create(open(directory.path()));
        let mut model = create(Applier::open(SimulatedStore::new(), Default::default()).unwrap().0);
        let mut remembered = 0;
        for index in 1..150 {
            let checkpoint = rng.chance(1, 3).then(|| applier.store().begin_persist().unwrap());
            let clock = Timestamp(index + 1);
            let mutations = (0..rng.between(1, 8)).map(|_| random_mutation(rng, clock)).collect();
            let job = job(index, mutations, rng.chance(1, 2));
            let expected = apply(&mut model, job.clone());
            let applied = apply(&mut applier, job);
            assert_eq!(applied.answers, expected.answers, "seed {seed}, entry {index}");
            assert_eq!(changes(&applied), changes(&expected), "seed {seed}, entry {index}");
            if let Some(finish) = checkpoint {
                finish().unwrap();
            }
            match rng.below(60) {
                // A copy would hide earlier differences.
                0 if seed % 2 == 0 => install_copy(&mut applier, &model),
                1 => {
                    applier.store().persist().unwrap();
                    drop(applier);
                    applier = open(directory.path());
                }
                2..12 => while applier.store().compact().unwrap() {},
                _ => {}
            }
            let [state, expected] = [applier.state(REPLICA), model.state(REPLICA)].map(|state| {
                ReplicaState { generation: 0, generation_highest: 0, ..state.unwrap().clone() }
            });
            assert_eq!(state, expected, "seed {seed}, entry {index}");
            remembered += check_lengths(&applier, &model);
        }
        assert!(data_rows(&applier) == data_rows(&model), "seed {seed}: the rows differ");
        assert!(remembered > 200, "seed {seed}: {remembered}");
    }
}

/// Reports each row that is read from a table, or that would be prefetched.
struct ColdRows(Store, mpsc::Sender<Vec<u8>>);

impl Prefetcher for ColdRows {
    fn get(&mut self, row: &[u8], lookahead: &mut Lookahead) -> Result<Option<Bytes>, StoreError> {
        self.1.send(row.to_vec()).unwrap();
        while let Some(row) = lookahead.next_cold(&self.0) {
            self.1.send(row).unwrap();
        }
        self.0.get_once(row)
    }
}

#[test]
fn put_of_a_plain_string_reads_and_prefetches_no_table() {
    let directory = tempfile::tempdir().unwrap();
    let mut applier = create(open(directory.path()));
    let puts = || (0..KEYS).map(|number| Mutation::put(key(number), "value")).collect::<Vec<_>>();
    apply(&mut applier, job(1, puts(), false));
    let (sender, cold_rows) = mpsc::channel();
    applier.set_prefetcher(Box::new(ColdRows(applier.store().clone(), sender)));
    for (index, is_transaction) in [(2, false), (3, true)] {
        // The rows of the last checkpoint stay in memory.
        for _ in 0..2 {
            applier.store().persist().unwrap();
        }
        let mut mutations = puts();
        mutations[0].change = Change::Increment { by: 1 };
        mutations[9].change = Change::Delete;
        let job = job(index, mutations, is_transaction);
        applier.expect_entries(&job);
        apply(&mut applier, job);
        let rows = applier.state(REPLICA).unwrap().row_prefix(REPLICA);
        let row_of = |number| rows.key_row(key(number).space(), key(number).as_bytes());
        assert_eq!(Vec::from_iter(cold_rows.try_iter()), [0, 0, 9, 9].map(row_of));
    }
}
