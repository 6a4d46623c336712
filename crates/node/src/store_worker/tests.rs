//! Reads beside the apply thread: prefetches, gets from memory, and steps of snapshots.

use super::{ReadAttempt, StoreWorker, run_read};
use crate::fixtures::SHARD;
use crate::turn::effect::{BatchRead, ReadJob, ReplyTo, StoreJob};
use crate::turn::event::{ReplyId, StoreEvent};
use crate::turn::lock_check::LockEpoch;
use bytes::Bytes;
use flotilla_protocol::migration::{MigrationStep, Page, PageEnd};
use flotilla_protocol::request::Reply;
use flotilla_protocol::transaction::{Part, Prepare, ShardRead, ShardWrite, TransactionId};
use flotilla_protocol::watch::{ChangeKind, KeyChange};
use flotilla_state_machine::{GroupApply, Lookahead, MutationBatch, Prefetcher, ReplicaState};
use flotilla_storage::store::layout::{self, RowKind, RowPrefix};
use flotilla_storage::store::{RecentStore, SimulatedStore, StateStore, StoreError, WriteBatch};
use flotilla_types::{
    Change, Check, Condition, Edit, Entry, EntryKind, Expected, Instant, Key, Lifetime, LogIndex,
    Membership, Mutation, NodeId, Operation, Rng, Tag, Term, Timestamp, Transaction, Ttl, Version,
};
use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

const CLIENT: ReplyTo = ReplyTo::Local(ReplyId(1));

#[derive(Default)]
struct Rows {
    listed: BTreeSet<Vec<u8>>,
    read: BTreeSet<Vec<u8>>,
}

struct Recording(SimulatedStore, Arc<Mutex<Rows>>);

impl Prefetcher for Recording {
    fn get(&mut self, row: &[u8], lookahead: &mut Lookahead) -> Result<Option<Bytes>, StoreError> {
        let mut rows = self.1.lock().expect("no panic");
        rows.listed.extend(std::iter::from_fn(|| lookahead.next_cold(&self.0)));
        rows.read.insert(row.to_vec());
        self.0.get(row)
    }
}

fn worker<S: StateStore>(store: S) -> StoreWorker<S> {
    let (mut worker, _) = StoreWorker::open(store, None).expect("it is empty");
    let state = Box::new(ReplicaState::new(Membership::default()));
    worker.run(StoreJob::Create { replica: SHARD, state });
    worker
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).expect("it is short")
}

fn put(name: &str, value: u8, bytes: usize) -> Mutation {
    Mutation::put(key(name), vec![value; bytes])
}

fn apply(index: u64, mutations: &[Mutation], steps: &[ShardWrite]) -> StoreJob {
    let mut batch = MutationBatch::default();
    assert!(mutations.iter().all(|mutation| batch.push(mutation)));
    assert!(steps.iter().all(|step| batch.push_step(step)));
    let data = batch.finish(Timestamp(1));
    let entry = Entry { index: LogIndex(index), term: Term(1), kind: EntryKind::Normal, data };
    StoreJob::Apply(vec![GroupApply {
        replica: SHARD,
        entries: vec![entry],
        memberships: Vec::new(),
        needs_answers: false,
    }])
}

fn part(checked: &str, operation: Operation) -> Part {
    let checks = vec![Check { key: key(checked), expected: Expected::Exists(false) }];
    let transaction = Transaction { checks, then: vec![operation], ..Transaction::default() };
    Part { transaction, ..Part::default() }
}

fn get(name: &str) -> ReadJob {
    ReadJob {
        to: CLIENT,
        replica: SHARD,
        row_prefix: RowPrefix { under: SHARD, generation: 1 },
        key: key(name),
        clock: Timestamp(1),
        batch: None,
        lag_ms: None,
        expires: Instant::ZERO,
    }
}

fn cached_reply(store: &impl StateStore, name: &str) -> Option<Reply> {
    match get(name).read_cached(store, usize::MAX)? {
        ReadAttempt::Done(reply, None) => Some(reply),
        other => panic!("unexpected {other:?}"),
    }
}

#[test]
fn lookahead_lists_exactly_the_rows_that_jobs_read() {
    let prepare = Prepare {
        id: TransactionId { coordinator: NodeId(1), run: 1, number: 1 },
        participants: Vec::new(),
        part: part("a", Operation::Write(put("b", 1, 1))),
        unused: false,
    };
    let copy = KeyChange {
        kind: ChangeKind::Create,
        key: key("c"),
        version: Version(1),
        tag: Tag::STRING,
        deadline: None,
        value: Bytes::new(),
    };
    let page = Page { serial: 0, changes: vec![copy], results: Vec::new(), end: PageEnd::Restart };
    let read = ShardRead::Part { part: part("d", Operation::Get(key("e"))), known: None };
    let jobs = [
        apply(1, &[put("f", 1, 1), Mutation::new(key("g"), Change::Expire)], &[]),
        apply(2, &[], &[ShardWrite::Run(part("h", Operation::Write(put("i", 1, 1))))]),
        apply(3, &[], &[ShardWrite::Prepare(prepare)]),
        StoreJob::ReadPart { to: CLIENT, replica: SHARD, read: Arc::new(read), now: Timestamp(1) },
        apply(4, &[], &[ShardWrite::Migrate(MigrationStep::Load(Box::new(page)))]),
    ];
    let rows = Arc::default();
    let mut worker = worker(SimulatedStore::new());
    worker.set_prefetcher(Recording(worker.store().clone(), Arc::clone(&rows)));
    worker.look_ahead(&jobs);
    for job in jobs {
        worker.run(job);
    }
    let rows = rows.lock().expect("no panic");
    assert_eq!(rows.read.len(), 9);
    assert_eq!(rows.listed, rows.read);
}

#[test]
fn memory_answers_a_get_only_if_it_is_certain() {
    let store = RecentStore::new(SimulatedStore::new());
    let mut worker = worker(store.clone());
    let chunk = layout::data_row(SHARD, 1, RowKind::Chunk, b"long\0\0\0\x01");
    worker.run(apply(1, &[put("short", 1, 9), put("long", 1, 99_000), put("deleted", 1, 9)], &[]));
    let old_chunk = store.get(&chunk).expect("no fault").expect("the value has two chunks");
    let delete = Mutation::new(key("deleted"), Change::Delete);
    worker.run(apply(2, &[put("long", 2, 99_000), delete], &[]));
    for name in ["short", "long", "deleted"] {
        assert_eq!(cached_reply(&store, name), Some(run_read(&store, &get(name)).0));
    }
    assert_eq!(cached_reply(&store, "other"), None, "a table may have it");

    // A get that races with a write finds chunks of both values.
    let mut batch = WriteBatch::default();
    batch.put(chunk.into(), old_chunk);
    store.write(batch).expect("no fault");
    assert_eq!(cached_reply(&store, "long"), None);

    worker.run(StoreJob::Destroy { replica: SHARD });
    worker.run(StoreJob::Sweep);
    assert_eq!(cached_reply(&store, "short"), None, "the key is not absent, the replica has left");
}

#[test]
fn step_of_a_snapshot_reads_its_view_after_later_jobs() {
    let mut worker = worker(SimulatedStore::new());
    worker.run(apply(1, &[put("a", 1, 9_000), put("b", 2, 9_000)], &[]));
    let read =
        |first| StoreJob::ReadSnapshot { transfer: 1, replica: SHARD, first, bytes_max: 1 << 20 };
    let first = worker.run(read(true));
    assert_matches!(first, Some(StoreEvent::SnapshotChunk { chunk: Some(_), .. }));
    let Some(StoreEvent::ViewReady(step)) = worker.run(read(false)) else {
        panic!("the apply thread has read the chunk")
    };
    worker.run(apply(2, &[put("b", 3, 9_000)], &[]));
    worker.run(StoreJob::CloseSnapshot { transfer: 1 });
    let (StoreEvent::SnapshotChunk { chunk: Some(chunk), .. }, None) = super::view_reads::run(step)
    else {
        panic!("the view is intact")
    };
    assert!(chunk.bytes.windows(9_000).any(|value| value == [2; 9_000]));
}

#[test]
fn batch_leaves_cold_and_long_values_to_single_gets() {
    let store = RecentStore::new(SimulatedStore::new());
    worker(store.clone()).run(apply(1, &[put("a", 1, 8_000), put("long", 2, 9_000)], &[]));
    let answered = |names: &[&str]| {
        let keys = names.iter().map(|name| key(name)).collect();
        let locks = LockEpoch::default().check_as_leader((LogIndex(1), Term(1)));
        let job = ReadJob { batch: Some(BatchRead { keys, locks }), ..get("a") };
        let Reply::Batch(results) = job.read_batch(&store, |_| None) else { panic!("no batch") };
        Vec::from_iter((0..names.len()).map(|index| results.operation_result(index).is_some()))
    };
    assert_eq!(answered(&["a", "long", "cold", "a"]), [true, false, false, true]);
    assert_eq!(answered(&["a"; 9])[7..], [true, false]);
}

#[test]
fn only_small_writes_of_rows_in_memory_are_quick() {
    let mut worker = worker(RecentStore::new(SimulatedStore::new()));
    worker.run(apply(1, &[put("a", 1, 10), put("long", 2, 1 << 20)], &[]));
    let is_quick = |mutation| worker.is_quick(&apply(2, &[mutation], &[]));
    assert!(is_quick(put("a", 3, 10)));
    let are_quick = |count| worker.is_quick(&apply(2, &vec![put("a", 3, 10); count], &[]));
    assert_eq!([2, 3].map(are_quick), [true, false]);
    assert_eq!(
        [put("a", 3, 5_000), put("cold", 3, 1), put("long", 3, 1)].map(is_quick),
        [false; 3]
    );
    let runs = ["a", "cold"]
        .map(|checked| ShardWrite::Run(part(checked, Operation::Write(put("a", 3, 1)))));
    assert_eq!(runs.map(|run| worker.is_quick(&apply(2, &[], &[run]))), [true, false]);
}

#[test]
fn transaction_has_the_same_effect_with_and_without_a_draft() {
    let mut workers = [(); 2].map(|()| worker(SimulatedStore::new()));
    let mut rng = Rng::new(1);
    let mut random_write = || {
        let key = key(["a", "b", "c"][rng.below(3) as usize]);
        let store = Edit::Store {
            tag: Tag::STRING,
            prefix: 1,
            middle: "7".into(),
            suffix: 0,
            lifetime: Lifetime::Keep,
        };
        Operation::Write(match rng.below(6) {
            0 => Mutation::new(key, Change::Delete),
            1 => Mutation::new(key, Change::Increment { by: 2 }),
            2 => Mutation::edit(key, store),
            3 => Mutation::put_with_ttl(key, "4", Ttl::Until(Timestamp(rng.below(4)))),
            4 => Mutation { condition: Condition::IF_ABSENT, ..Mutation::put(key, "5") },
            _ => Mutation::put(key, vec![b'6'; 200_000]),
        })
    };
    for index in 1..200 {
        let mut transaction = Transaction::of((0..5).map(|_| random_write()).collect());
        let [direct, drafted] = workers.each_mut().map(|worker| {
            let run = ShardWrite::Run(Part { transaction: transaction.clone(), ..Part::default() });
            let StoreJob::Apply(mut runs) = apply(index, &[], &[run]) else { unreachable!() };
            runs[0].needs_answers = true;
            let applied = worker.applier.apply(runs).expect("no faults").remove(0);
            // It never runs, but asks for a draft.
            transaction.otherwise.push(Operation::Head(key("a")));
            (applied.answers, worker.applier.state(SHARD).cloned())
        });
        assert_eq!(direct, drafted);
    }
}
