//! Runs the node: its loop, its threads, and the queues between them.
//!
//! | Module | Content |
//! |---|---|
//! | `driver`, `mailbox` | the loop and its queues |
//! | `threads`, `job_queue` | work that can block on the disk |
//! | `handle`, `queries`, `reply_table` | requests and questions to the node, from any thread |
//! | `executor` | the threads for scripts and collection commands |
//! | `questions` | answers the questions that go to all nodes |
//! | `shared_node` | the node behind its lock |
//! | `relay` | carries requests and replies between the loop and a connection thread |
//! | `storage` | reads the log and the store before the node runs |
//! | `disk_pace` | whether the disk or the CPU limits the writes |
//! | `metrics` | the metrics of the node |
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

mod disk_pace;
pub mod driver;
pub(crate) mod executor;
pub mod handle;
pub(crate) mod job_queue;
pub(crate) mod mailbox;
mod metrics;
mod queries;
mod questions;
pub mod relay;
mod reply_table;
mod shared_node;
pub mod storage;
pub(crate) mod threads;

use driver::{Driver, DriverStats};
use executor::SubscriberCounter;
use flotilla_executor::Stats;
use flotilla_gateway::{Admission, UnreadReplies};
use flotilla_host::async_thread::Spawner;
use flotilla_host::clock::Clock;
use flotilla_host::data_dir::DataDir;
use flotilla_host::disk_space::{DiskSpace, Space};
use flotilla_network::peer::{LinkOptions, Links};
use flotilla_network::tls::{Certificate, TlsError};
use flotilla_node::{CachedRows, Event, MemoryBudget, Node, RowSource, StoreWorker};
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::RaftLog;
use flotilla_storage::store::{StateStore, StoreMemory};
use flotilla_types::{Pools, Rng};
use handle::NodeHandle;
use mailbox::{Inbox, Mailbox};
use questions::Answerers;
use relay::ReadCounts;
use reply_table::ThreadNumber;
use shared_node::SharedNode;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::SystemTime;
use storage::Store;
use threads::{
    LogNumbers, LogThread, PacerInputs, ProbeThread, ReadPools, Readers, Rotation, StoreContext,
    StoreNumbers, StoreThread,
};

/// A running node, as the loop's thread sees it. Other threads have only a [`NodeHandle`].
pub struct Runtime {
    handle: NodeHandle,
    inbox: Rc<Inbox>,
    links: Links,
    is_stopped: Cell<bool>,
    stats: Cell<DriverStats>,
    relay_reads: RefCell<Vec<Arc<ReadCounts>>>,
    log: Arc<LogNumbers>,
    store: Arc<StoreNumbers>,
    rotation: Arc<Mutex<Rotation>>,
    store_memory: Box<dyn Fn() -> StoreMemory>,
    read_pools: Arc<ReadPools>,
    probes: ProbeThread,
    disk_space: Cell<Option<Space>>,
    certificate: Certificate,
    /// The start of the node.
    since: SystemTime,
    memory: MemoryBudget,
}

/// The state that all threads with a [`NodeHandle`] share.
struct Shared {
    node: SharedNode,
    /// Of the loop.
    mailbox: Arc<Mailbox>,
    loop_thread: Spawner<Rc<Runtime>>,
    clock: Clock,
    admission: Arc<Admission>,
    unread: UnreadReplies,
    cached_rows: Arc<dyn RowSource>,
    executor: Arc<Stats>,
    answerers: Answerers,
    subscribers: OnceLock<SubscriberCounter>,
    pools: Pools,
}

/// All that a node needs to run.
pub struct Parts<'a> {
    pub node: Node,
    pub log: RaftLog<FileDisk>,
    pub store: StoreWorker<Store>,
    pub data_dir: &'a DataDir,
    pub link_options: LinkOptions,
    /// Empty if the loop's thread serves the connections.
    pub connection_threads: Vec<Spawner>,
    pub admission: Arc<Admission>,
    pub pools: Pools,
    pub unread: UnreadReplies,
    pub certificate: Certificate,
    pub memory: MemoryBudget,
    pub clock: Clock,
    pub rng: Rng,
}

impl Runtime {
    /// Starts the threads for the disk, and returns the loop for the caller to run.
    pub fn start(parts: Parts<'_>) -> Result<Driver, TlsError> {
        let Parts { data_dir, admission, unread, clock, memory, .. } = parts;
        let inbox = Rc::new(Inbox::default());
        let mailbox = Arc::new(Mailbox::new(&inbox));
        let links = Links::new(parts.link_options, mailbox.event_sink(), parts.rng)?;
        let context = StoreContext {
            budget: memory,
            spare_cores: parts.connection_threads.len(),
            failure: data_dir.store_failure(),
            unread: unread.clone(),
            clock,
            mailbox: Arc::clone(&mailbox),
        };
        let rows = parts.store.store().clone();
        let readers = Readers::start(parts.store.store().clone(), &context);
        let log = LogThread::start(parts.log, data_dir.log(), clock, Arc::clone(&mailbox));
        let probes = ProbeThread::start(data_dir, clock, Arc::clone(&mailbox));
        let rotation = Arc::default();
        let pacer_inputs = PacerInputs { log: log.numbers(), rotation: Arc::clone(&rotation) };
        let store = StoreThread::start(parts.store, &readers, context, pacer_inputs);
        let (loop_thread, calls) = Spawner::with_queue();
        let mut node = parts.node;
        let reader = readers.reader();
        node.set_quick_read(Box::new(move |row| reader.read_quickly(row)));
        let node = SharedNode::new(node);
        let shared = Arc::new(Shared {
            node,
            mailbox,
            loop_thread,
            clock,
            admission,
            unread,
            cached_rows: Arc::new(CachedRows(rows.clone())),
            executor: Arc::default(),
            answerers: Answerers::default(),
            subscribers: OnceLock::new(),
            pools: parts.pools,
        });
        let runtime = Runtime {
            handle: NodeHandle::new(shared, Rc::clone(&inbox), ThreadNumber::LOOP),
            inbox,
            links,
            is_stopped: Cell::new(false),
            stats: Cell::default(),
            relay_reads: RefCell::default(),
            log: log.numbers(),
            store: store.numbers(),
            rotation,
            read_pools: readers.pools(),
            probes,
            disk_space: Cell::new(None),
            certificate: parts.certificate,
            store_memory: Box::new(move || rows.memory()),
            since: SystemTime::now(),
            memory,
        };
        let disk_space = DiskSpace::of(data_dir.path());
        Ok(Driver::new(runtime, calls, parts.connection_threads, log, store, readers, disk_space))
    }

    pub fn handle(&self) -> &NodeHandle {
        &self.handle
    }

    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Makes the node transfer its leaderships, in its next turn.
    pub fn begin_shutdown(&self) {
        self.inbox.push(Event::ShutDown);
    }

    /// Ends the loop after its next turn.
    pub fn stop(&self) {
        self.is_stopped.set(true);
        self.inbox.wake();
    }

    /// With the gets of all connection threads.
    fn stats(&self) -> DriverStats {
        let mut stats = self.stats.get();
        for counts in self.relay_reads.borrow().iter() {
            stats.reads_inline += counts.inline.get();
            stats.reads_handed_over += counts.handed_over.get();
        }
        stats
    }

    fn count(&self, change: impl FnOnce(&mut DriverStats)) {
        let mut stats = self.stats.get();
        change(&mut stats);
        self.stats.set(stats);
    }
}
