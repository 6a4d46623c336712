//! Runs gets and scans (docs/decisions/0038-many-reads-at-once.md).
//!
//! | Read | Thread |
//! |---|---|
//! | a get that memory can answer | the caller's |
//! | another get, while tables are in the page cache | the caller's |
//! | the row of a write that may have no effect, in these two cases | the caller's |
//! | another get, and a prefetch | `read` |
//! | a get of a large value | `read-large`, once the reply has space |
//! | a scan, a page, a step of a snapshot or a scrub | `scan` |
//! | a step of a search or of the indexer | `search` |

use super::StoreContext;
use super::pace::Pace;
use super::pool::{Lane, Pool};
use crate::mailbox::{Mailbox, Report};
use bytes::Bytes;
use flotilla_gateway::UnreadReplies;
use flotilla_host::clock::Clock;
use flotilla_host::data_dir::StoreFailure;
use flotilla_node::store_worker::ReadAttempt;
use flotilla_node::turn::effect::RangeJob;
use flotilla_node::{Event, MemoryBudget, ReadJob, ReplyTo, StoreEvent, run_range};
use flotilla_protocol::request::{Failure, Reply};
use flotilla_storage::store::StateStore;
use flotilla_types::{Instant, Permit, Space};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Only a few threads read longer values, because each thread's heap keeps freed memory.
const SMALL_VALUE_BYTES_MAX: usize = 128 << 10;
/// Large gets wait for space only if another one got some within this time. Otherwise clients have
/// stopped reading their replies.
const SPACE_TIMEOUT: Duration = Duration::from_millis(500);
/// Wait between attempts to reserve space for a reply.
const SPACE_PAUSE: Duration = Duration::from_millis(1);
/// Each step of a search counts as at least this much, so that their queue is short too.
const SEARCH_STEP_BYTES: usize = 64 << 10;
const EARLY_READS_MAX: usize = 8;

/// A reply, and the damage that its read found.
type Answer = (Reply, Option<StoreEvent>);

/// Owns the threads that read.
pub(crate) struct Readers<S> {
    reader: Reader<S>,
    failure: StoreFailure,
}

/// Starts gets, on any thread.
#[derive(Clone)]
pub(crate) struct Reader<S>(Arc<Shared<S>>);

struct Shared<S> {
    store: S,
    pools: Arc<ReadPools>,
    unread: UnreadReplies,
    clock: Clock,
    pace: Pace,
    /// Counts the reads that [`Reader::read_quickly`] has passed to other threads.
    early_reads: flotilla_types::Pool,
    /// When a large get last reserved space, in nanoseconds.
    reserved_at: AtomicU64,
}

/// The threads that read, and their metrics.
pub(crate) struct ReadPools {
    pub(super) small: Arc<Pool>,
    large: Arc<Pool>,
    scans: Arc<Pool>,
    pub(super) searches: Arc<Pool>,
    search_memory: SearchMemory,
    /// Nobody waits for the steps of searches and of the indexer any more.
    is_stopping: AtomicBool,
    mailbox: Arc<Mailbox>,
    pub(super) prefetched_rows: AtomicU64,
    expired_reads: AtomicU64,
}

/// That of the steps of searches that wait or run. A full pool refuses only the databases that have
/// their even part of it.
struct SearchMemory {
    all: flotilla_types::Pool,
    by_database: [flotilla_types::Pool; Space::COUNT],
}

impl SearchMemory {
    fn new(bytes: usize) -> SearchMemory {
        let part = |_| flotilla_types::Pool::new(bytes / usize::from(Space::DATABASES));
        SearchMemory {
            all: flotilla_types::Pool::new(bytes),
            by_database: std::array::from_fn(part),
        }
    }

    /// The last step may exceed the limit, so that small ones do not starve a large one.
    fn reserve(&self, database: Space, bytes: usize) -> Option<[Permit; 2]> {
        let pools = [&self.all, &self.by_database[database.index()]];
        let has_room = pools.iter().any(|pool| !pool.is_full());
        has_room.then(|| pools.map(|pool| pool.charge(bytes)))
    }
}

impl ReadPools {
    fn start(budget: &MemoryBudget, mailbox: &Arc<Mailbox>) -> ReadPools {
        // Each thread has a stack, a heap and the result of one read.
        let one_per_mib = |mib: usize| budget.total_bytes / (mib << 20);
        ReadPools {
            small: Pool::start("read", one_per_mib(4).clamp(2, 64), mailbox),
            large: Pool::start("read-large", one_per_mib(128).clamp(2, 16), mailbox),
            scans: Pool::start("scan", one_per_mib(256).clamp(2, 8), mailbox),
            // One step can take 80 MiB, for the largest document and its values.
            searches: Pool::start("search", one_per_mib(256).clamp(1, 8), mailbox),
            search_memory: SearchMemory::new(budget.search_step_bytes()),
            is_stopping: AtomicBool::new(false),
            mailbox: Arc::clone(mailbox),
            prefetched_rows: AtomicU64::new(0),
            expired_reads: AtomicU64::new(0),
        }
    }

    pub(crate) fn threads(&self) -> u64 {
        self.all().iter().map(|pool| pool.threads() as u64).sum()
    }

    pub(crate) fn prefetched_rows(&self) -> u64 {
        self.prefetched_rows.load(Relaxed)
    }

    pub(crate) fn expired_reads(&self) -> u64 {
        self.expired_reads.load(Relaxed)
    }

    /// A pool precedes those to which it passes tasks.
    fn all(&self) -> [&Pool; 4] {
        [&self.small, &self.large, &self.scans, &self.searches]
    }
}

impl<S: StateStore> Readers<S> {
    pub(crate) fn start(store: S, context: &StoreContext) -> Readers<S> {
        let shared = Shared {
            store,
            pools: Arc::new(ReadPools::start(&context.budget, &context.mailbox)),
            unread: context.unread.clone(),
            clock: context.clock,
            pace: Pace::default(),
            early_reads: flotilla_types::Pool::new(EARLY_READS_MAX),
            reserved_at: AtomicU64::new(0),
        };
        Readers { reader: Reader(Arc::new(shared)), failure: context.failure.clone() }
    }

    pub(crate) fn reader(&self) -> Reader<S> {
        self.reader.clone()
    }

    pub(crate) fn store(&self) -> &S {
        &self.reader.0.store
    }

    pub(crate) fn pools(&self) -> Arc<ReadPools> {
        Arc::clone(&self.reader.0.pools)
    }

    /// See [`Reader::run`].
    pub(crate) fn run(&self, job: ReadJob) -> Option<Answer> {
        self.reader.run(job)
    }

    /// Passes reads of many rows to their threads. The results go to the mailbox.
    pub(crate) fn run_scans(&self, jobs: Vec<RangeJob>) {
        for job in jobs {
            let pools = &self.reader.0.pools;
            let (pool, lane, permit) = match &job {
                RangeJob::Scan(_) | RangeJob::Page(..) => (&pools.scans, Lane::Requests, None),
                RangeJob::View(_) => (&pools.scans, Lane::Store, None),
                // The node limits their number.
                RangeJob::Index(_) => (&pools.searches, Lane::Store, None),
                RangeJob::Search(step) => {
                    let bytes = SEARCH_STEP_BYTES + step.bytes();
                    let Some(permit) = pools.search_memory.reserve(step.database, bytes) else {
                        pools.mailbox.post(Report::Event(step.refusal()));
                        continue;
                    };
                    (&pools.searches, Lane::Database(step.database), Some(permit))
                }
            };
            let shared = Arc::clone(&self.reader.0);
            let failure = self.failure.clone();
            pool.push(lane, move |mailbox| {
                let _permit = permit;
                let is_step = matches!(job, RangeJob::Search(_) | RangeJob::Index(_));
                if is_step && shared.pools.is_stopping.load(Relaxed) {
                    return;
                }
                if let RangeJob::Search(step) = &job
                    && !step.is_awaited(shared.clock.instant())
                {
                    shared.pools.expired_reads.fetch_add(1, Relaxed);
                    return mailbox.post(Report::Event(step.refusal()));
                }
                for event in run_range(job) {
                    if let Event::Store(StoreEvent::Failed { disk_full: false, detail }) = &event {
                        failure.note(detail);
                    }
                    mailbox.post(Report::Event(count_reply(event, &shared.unread)));
                }
            });
        }
    }

    /// Returns the store after the last read.
    pub(crate) fn finish(&mut self) -> &S {
        self.reader.0.pools.is_stopping.store(true, Relaxed);
        for pool in self.reader.0.pools.all() {
            pool.finish();
        }
        self.store()
    }
}

impl<S> Drop for Readers<S> {
    fn drop(&mut self) {
        for pool in self.reader.0.pools.all() {
            pool.close();
        }
    }
}

impl<S: StateStore> Reader<S> {
    /// Runs a get if that takes little time. Otherwise it returns `None`, and another thread posts
    /// the answer to the mailbox.
    pub(crate) fn run(&self, job: ReadJob) -> Option<Answer> {
        let shared = &self.0;
        if job.batch.is_some() {
            let read = |one: &ReadJob| {
                (!shared.pace.is_slow()).then(|| shared.read_timed(one, 0, shared.clock.instant()))
            };
            return Some((job.read_batch(&shared.store, read), None));
        }
        if let Some(attempt) = job.read_cached(&shared.store, SMALL_VALUE_BYTES_MAX) {
            return shared.complete(job, attempt);
        }
        if !shared.pace.is_slow() {
            return shared.read_tables(job);
        }
        let shared = Arc::clone(shared);
        self.0.pools.small.push(Lane::Requests, move |mailbox| {
            let to = job.to;
            if let Some(answer) = shared.read_tables(job) {
                post(to, answer, mailbox);
            }
        });
        None
    }
}

impl<S: StateStore> Reader<S> {
    /// See [`flotilla_node::turn::QuickRead`].
    pub(crate) fn read_quickly(&self, row: &[u8]) -> Option<Option<Bytes>> {
        let shared = &self.0;
        if let Some(found) = shared.store.get_cached(row) {
            return Some(found);
        }
        if !shared.pace.is_slow() {
            return shared.read_row_timed(row);
        }
        // The apply thread needs the row soon. And only reads show that the disk is fast again.
        if let Some(permit) = shared.early_reads.reserve(1) {
            let (shared, row) = (Arc::clone(shared), row.to_vec());
            self.0.pools.small.push(Lane::Store, move |_| {
                shared.read_row_timed(&row);
                drop(permit);
            });
        }
        None
    }
}

impl<S: StateStore> Shared<S> {
    fn read_row_timed(&self, row: &[u8]) -> Option<Option<Bytes>> {
        let began = self.clock.instant();
        let found = self.store.get(row);
        self.pace.note(self.clock.instant().saturating_since(began));
        found.ok()
    }

    fn read_tables(self: &Arc<Self>, job: ReadJob) -> Option<Answer> {
        let began = self.clock.instant();
        if let Some(refusal) = self.refusal_at(&job, began) {
            return Some(refusal);
        }
        let attempt = self.read_timed(&job, SMALL_VALUE_BYTES_MAX, began);
        self.complete(job, attempt)
    }

    fn read_timed(&self, job: &ReadJob, bytes_max: usize, began: Instant) -> ReadAttempt {
        let attempt = job.read(&self.store, bytes_max);
        self.pace.note(self.clock.instant().saturating_since(began));
        attempt
    }

    /// Returns the answer, or passes the get to the threads for large values.
    fn complete(self: &Arc<Self>, job: ReadJob, attempt: ReadAttempt) -> Option<Answer> {
        match attempt {
            ReadAttempt::Done(reply, damage) => Some((self.unread.add_reply(reply), damage)),
            ReadAttempt::TooLong(bytes) => {
                let shared = Arc::clone(self);
                self.pools.large.push(Lane::Requests, move |mailbox| {
                    post(job.to, shared.read_large(&job, bytes), mailbox);
                });
                None
            }
        }
    }

    /// Reads a value only after it has reserved the memory.
    fn read_large(&self, job: &ReadJob, mut bytes: usize) -> Answer {
        loop {
            let now = self.clock.instant();
            if let Some(refusal) = self.refusal_at(job, now) {
                return refusal;
            }
            let Some(space) = self.unread.reads.reserve(bytes) else {
                let reserved_at = Instant::from_nanos(self.reserved_at.load(Relaxed));
                if now.saturating_since(reserved_at) > SPACE_TIMEOUT {
                    return (Reply::Failed(Failure::too_many_unread()), None);
                }
                std::thread::sleep(SPACE_PAUSE);
                continue;
            };
            self.reserved_at.store(now.as_nanos(), Relaxed);
            match job.read(&self.store, bytes) {
                ReadAttempt::Done(mut reply, damage) => {
                    attach(space, &mut reply);
                    return (reply, damage);
                }
                // A write has made the value longer.
                ReadAttempt::TooLong(longer) => bytes = longer,
            }
        }
    }

    fn refusal_at(&self, job: &ReadJob, now: Instant) -> Option<Answer> {
        let refusal = job.refusal_at(now)?;
        self.pools.expired_reads.fetch_add(1, Relaxed);
        Some((refusal, None))
    }
}

/// Keeps the reservation until the value in the reply is dropped.
fn attach(space: Permit, reply: &mut Reply) {
    match reply {
        Reply::Value { value, .. } => *value = space.attach(std::mem::take(value)),
        Reply::Stale { reply, .. } => attach(space, reply),
        _ => {}
    }
}

fn post(to: ReplyTo, (reply, damage): Answer, mailbox: &Mailbox) {
    if let Some(damage) = damage {
        mailbox.post(Report::Event(Event::Store(damage)));
    }
    mailbox.post(Report::Read { to, reply });
}

/// Counts a reply for another node. The loop counts those to local clients.
pub(super) fn count_reply(event: Event, unread: &UnreadReplies) -> Event {
    match event {
        Event::Store(StoreEvent::PartRead { to, reply }) if !matches!(to, ReplyTo::Local(_)) => {
            Event::Store(StoreEvent::PartRead { to, reply: unread.add_reply(reply) })
        }
        other => other,
    }
}
