//! Gets and prefetches on a store whose disk answers only when the test allows it.

use super::pool::Lane;
use super::prefetch::PoolPrefetcher;
use super::{Readers, StoreContext};
use crate::mailbox::Report;
use bytes::Bytes;
use flotilla_gateway::UnreadReplies;
use flotilla_host::clock::Clock;
use flotilla_host::data_dir::DataDir;
use flotilla_node::IndexTuning;
use flotilla_node::turn::effect::{IndexJob, IndexWork, RangeJob, SearchJob};
use flotilla_node::{
    Event, MemoryBudget, ReadJob, ReplyId, ReplyTo, StoreEvent, StoreJob, StoreWorker,
};
use flotilla_protocol::recipient::{ClientState, Presence, Recipient};
use flotilla_protocol::request::{Failure, FailureReason, Formats, Reply};
use flotilla_state_machine::{GroupApply, MutationBatch, ReplicaState, ShardView};
use flotilla_storage::store::layout::RowPrefix;
use flotilla_storage::store::simulated::SimulatedView;
use flotilla_storage::store::{SimulatedStore, StateStore, StoreError, WriteBatch};
use flotilla_types::{
    Entry, EntryKind, GroupId, Key, LogIndex, Membership, Mutation, Pools, ReplicaId, ReplicaKey,
    Space, Term, Timestamp,
};
use std::assert_matches;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const REPLICA: ReplicaKey = ReplicaKey { group: GroupId(1), replica: ReplicaId(1) };
/// The pool of the smallest budget.
const THREADS: usize = 24;
const DISK_LATENCY: Duration = Duration::from_millis(3);

#[track_caller]
pub(super) fn wait_until(mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition() {
        assert!(Instant::now() < deadline, "the condition never became true");
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Counts threads, and stops them beyond a number.
#[derive(Clone)]
pub(super) struct Gate {
    arrived: Arc<AtomicUsize>,
    allowed: Arc<AtomicUsize>,
}

impl Gate {
    pub(super) fn closed() -> Gate {
        Gate { arrived: Arc::default(), allowed: Arc::default() }
    }

    pub(super) fn open(&self) {
        self.allowed.store(usize::MAX, SeqCst);
    }

    pub(super) fn arrived(&self) -> usize {
        self.arrived.load(SeqCst)
    }

    pub(super) fn pass(&self) {
        let number = self.arrived.fetch_add(1, SeqCst);
        wait_until(|| number < self.allowed.load(SeqCst));
    }

    /// Also counts from zero again.
    fn close_after(&self, count: usize) {
        self.arrived.store(0, SeqCst);
        self.allowed.store(count, SeqCst);
    }
}

/// A row is cached after its first read.
#[derive(Clone)]
struct ColdStore {
    rows: SimulatedStore,
    cached: Arc<Mutex<BTreeSet<Vec<u8>>>>,
    disk: Gate,
    /// Each read of a value in chunks takes one.
    views: Arc<AtomicUsize>,
}

impl StateStore for ColdStore {
    type View = SimulatedView;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        if self.get_cached(key).is_none() {
            self.disk.pass();
            std::thread::sleep(DISK_LATENCY);
            self.cached.lock().expect("no panic").insert(key.to_vec());
        }
        self.rows.get(key)
    }

    fn get_cached(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.cached.lock().expect("no panic").get(key)?;
        self.rows.get(key).ok()
    }

    fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.rows.write(batch)
    }

    fn persist(&self) -> Result<(), StoreError> {
        self.rows.persist()
    }

    fn view(&self) -> Result<SimulatedView, StoreError> {
        self.views.fetch_add(1, SeqCst);
        self.rows.view()
    }

    fn disk_bytes(&self) -> u64 {
        self.rows.disk_bytes()
    }
}

struct Setup {
    store: ColdStore,
    readers: Readers<ColdStore>,
    context: StoreContext,
    _directory: tempfile::TempDir,
}

impl Setup {
    /// These keys are cold, and key 0 is cached. The readers know that the disk is slow.
    fn new(keys: Range<usize>, value_bytes: usize) -> Setup {
        let rows = SimulatedStore::new();
        let (mut worker, _) = StoreWorker::open(rows.clone(), None).expect("it is empty");
        let state = Box::new(ReplicaState::new(Membership::default()));
        worker.run(StoreJob::Create { replica: REPLICA, state });
        worker.run(puts(1, 0..1, 1));
        worker.run(puts(2, keys, value_bytes));
        let store =
            ColdStore { rows, cached: Arc::default(), disk: Gate::closed(), views: Arc::default() };
        let directory = tempfile::tempdir().expect("a directory");
        let data_dir = DataDir::open(directory.path(), Formats::SUPPORTED, 1).expect("it is empty");
        let context = StoreContext {
            budget: MemoryBudget::of(96 << 20),
            spare_cores: 0,
            failure: data_dir.store_failure(),
            unread: UnreadReplies::new(&Pools::uniform(1 << 20)),
            clock: Clock::default(),
            mailbox: Arc::default(),
        };
        let readers = Readers::start(store.clone(), &context);
        let setup = Setup { store, readers, context, _directory: directory };
        setup.store.disk.open();
        assert!(setup.readers.run(setup.get(0)).is_some(), "the disk is not known to be slow");
        setup
    }

    fn get(&self, number: usize) -> ReadJob {
        ReadJob {
            to: ReplyTo::Local(ReplyId(number as u64)),
            replica: REPLICA,
            row_prefix: RowPrefix { under: REPLICA, generation: 1 },
            key: key(number),
            clock: Timestamp(0),
            batch: None,
            lag_ms: None,
            expires: self.context.clock.instant() + Duration::from_secs(600),
        }
    }

    fn start_gets(&self, keys: Range<usize>) {
        for number in keys {
            assert!(self.readers.run(self.get(number)).is_none(), "the caller has read {number}");
        }
    }

    /// Waits for replies from other threads.
    fn replies(&self, count: usize) -> Vec<Reply> {
        let mut replies = Vec::new();
        wait_until(|| {
            let mut reports = Vec::new();
            self.context.mailbox.take(&mut reports);
            for report in reports {
                let Report::Read { reply, .. } = report else { panic!("unexpected {report:?}") };
                replies.push(reply);
            }
            replies.len() >= count
        });
        replies
    }
}

/// The only thread for searches waits at the gate, and these steps behind it.
fn queue_steps(setup: &Setup, databases: impl Iterator<Item = Option<u8>>) -> Gate {
    queue_steps_of(None, setup, databases)
}

fn queue_steps_of(
    client: Option<&Recipient>,
    setup: &Setup,
    databases: impl Iterator<Item = Option<u8>>,
) -> Gate {
    let gate = Gate::closed();
    let first = gate.clone();
    setup.readers.pools().searches.push(Lane::Store, move |_| first.pass());
    wait_until(|| gate.arrived() == 1);
    let rows = Arc::new(setup.store.rows.view().expect("it is in memory"));
    let state = ReplicaState::new(Membership::default());
    let view = ShardView::of_stored(rows, REPLICA, &state).expect("it is intact");
    let job = |(number, database): (u64, Option<u8>)| {
        let (to, view) = (ReplyTo::Local(ReplyId(number)), view.clone());
        let tuning = IndexTuning::default();
        let Some(database) = database.and_then(Space::database) else {
            let work = IndexWork::default();
            return RangeJob::Index(Box::new(IndexJob { to, view, work, tuning }));
        };
        let (expires, task) = (setup.get(0).expires, Bytes::new());
        #[expect(clippy::default_trait_access, reason = "this crate does not know the type")]
        let changes = Default::default();
        let client = client.cloned();
        let job = SearchJob { to, expires, client, database, view, task, changes, tuning };
        RangeJob::Search(Box::new(job))
    };
    setup.readers.run_scans((0..).zip(databases).map(job).collect());
    gate
}

/// The numbers of the steps that have run since the last call, in that order.
fn ended_steps(setup: &Setup) -> Vec<u64> {
    let mut reports = Vec::new();
    setup.context.mailbox.take(&mut reports);
    let number_of = |report| match report {
        Report::Event(Event::Store(StoreEvent::PartRead {
            to: ReplyTo::Local(ReplyId(number)),
            reply: Reply::Shard(_),
        })) => Some(number),
        _ => None,
    };
    reports.into_iter().filter_map(number_of).collect()
}

#[test]
fn searches_of_one_database_keep_neither_the_indexer_nor_another_database_waiting() {
    let setup = Setup::new(1..2, 10);
    let gate = queue_steps(&setup, [Some(0); 300].into_iter().chain([None, Some(1)]));
    gate.open();
    setup.readers.pools().searches.finish();
    let ended = ended_steps(&setup);
    assert!(ended[..3].contains(&300) && ended[..3].contains(&301), "{ended:?}");
    assert_eq!(ended.len(), 96 + 2, "the others have found no memory");
}

#[test]
fn step_does_not_run_after_its_client_has_given_up() {
    let setup = Setup::new(1..2, 10);
    let presence = Arc::new(Presence::default());
    let client = Recipient::Client(Arc::clone(&presence));
    let gate = queue_steps_of(Some(&client), &setup, [Some(0), None].into_iter());
    presence.advance_to(ClientState::GaveUp);
    wait_until(|| client.has_left(setup.context.clock.instant()));
    gate.open();
    setup.readers.pools().searches.finish();
    assert_eq!(ended_steps(&setup), [1]);
}

#[test]
fn stop_does_not_run_the_steps_that_wait() {
    let mut setup = Setup::new(1..2, 10);
    let gate = queue_steps(&setup, [Some(0), None].into_iter());
    let pools = setup.readers.pools();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait_until(|| pools.small.threads() == 0);
            gate.open();
        });
        setup.readers.finish();
    });
    assert_eq!(ended_steps(&setup), [0; 0]);
}

fn key(number: usize) -> Key {
    Key::new(format!("key{number}")).expect("it is short")
}

fn puts(index: u64, keys: Range<usize>, value_bytes: usize) -> StoreJob {
    let mut batch = MutationBatch::default();
    for number in keys {
        assert!(batch.push(&Mutation::put(key(number), vec![7; value_bytes])));
    }
    let data = batch.finish(Timestamp(1));
    let entry = Entry { index: LogIndex(index), term: Term(1), kind: EntryKind::Normal, data };
    StoreJob::Apply(vec![GroupApply {
        replica: REPLICA,
        entries: vec![entry],
        memberships: Vec::new(),
        needs_answers: false,
    }])
}

fn is_value(reply: &Reply, bytes: usize) -> bool {
    matches!(reply, Reply::Value { value, .. } if value[..] == vec![7; bytes])
}

#[test]
fn hot_get_is_answered_while_cold_gets_fill_the_pool() {
    let setup = Setup::new(1..101, 10);
    setup.store.disk.close_after(0);
    setup.start_gets(1..101);
    wait_until(|| setup.store.disk.arrived() == THREADS);
    let (hot, _) = setup.readers.run(setup.get(0)).expect("memory answers it");
    assert!(is_value(&hot, 1));
    setup.store.disk.open();
    assert!(setup.replies(100).iter().all(|reply| is_value(reply, 10)));
}

#[test]
fn expired_get_is_not_read() {
    let setup = Setup::new(1..2, 10);
    let reads = setup.store.disk.arrived();
    setup.readers.run(ReadJob { expires: setup.context.clock.instant(), ..setup.get(1) });
    let Reply::Failed(failure) = setup.replies(1).remove(0) else { panic!("it was answered") };
    assert_eq!(failure.reason, FailureReason::Overloaded);
    assert_eq!(setup.store.disk.arrived(), reads);
    assert_eq!(setup.readers.pools().expired_reads(), 1);
}

#[test]
fn large_value_is_read_only_if_its_reply_has_space() {
    const BYTES: usize = 400 << 10;
    let setup = Setup::new(1..21, BYTES);
    setup.start_gets(1..21);
    let mut unread = setup.replies(20);
    unread.retain(|reply| *reply != Reply::Failed(Failure::too_many_unread()));
    assert_eq!(unread.len(), 2);
    assert_eq!(setup.store.views.load(SeqCst), 2);
    drop(unread);
    setup.start_gets(1..2);
    assert!(is_value(&setup.replies(1)[0], BYTES));
}

#[test]
fn cold_rows_of_writes_are_read_in_parallel_and_once() {
    const WINDOW_ROWS: usize = 16;
    let setup = Setup::new(1..101, 10);
    let (mut worker, _) = StoreWorker::open(setup.store.clone(), None).expect("it is intact");
    let cache_bytes = WINDOW_ROWS * (32 << 10);
    worker.set_prefetcher(PoolPrefetcher::new(
        setup.store.clone(),
        setup.readers.pools(),
        cache_bytes,
    ));
    let disk = &setup.store.disk;
    // Two reads show that the disk is slow. The next job needs no such proof.
    for (job, serial_reads) in [(puts(3, 1..51, 20), 2), (puts(4, 51..101, 20), 0)] {
        disk.close_after(serial_reads);
        worker.look_ahead([&job]);
        std::thread::scope(|scope| {
            scope.spawn(|| assert_matches!(worker.run(job), Some(StoreEvent::Applied(_))));
            wait_until(|| disk.arrived() == serial_reads + WINDOW_ROWS);
            disk.open();
        });
        assert_eq!(disk.arrived(), 50);
    }
    assert!(setup.readers.pools().prefetched_rows() >= 90);
    let (reply, _) = setup.readers.run(setup.get(100)).expect("it is cached");
    assert!(is_value(&reply, 20));
}

#[test]
fn spare_cores_read_old_rows_without_a_slow_disk() {
    let setup = Setup::new(1..101, 10);
    let store = setup.store.rows.clone();
    let (mut worker, _) = StoreWorker::open(store.clone(), None).expect("it is intact");
    let prefetcher = PoolPrefetcher::new(store, setup.readers.pools(), 64 << 20);
    worker.set_prefetcher(prefetcher.with_spare_cores(4));
    let job = puts(3, 1..101, 20);
    worker.look_ahead([&job]);
    assert_matches!(worker.run(job), Some(StoreEvent::Applied(_)));
    assert_eq!(setup.readers.pools().prefetched_rows(), 100);
}
