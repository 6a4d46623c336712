//! The state that connections share: [`Shared`] for all threads, and [`Service`] for one.

use crate::batches::Batches;
use crate::homes::Homes;
use crate::pipeline::{Crowd, Quorums};
use crate::script_cache::ScriptCache;
use crate::search::Cursors;
use crate::{Blocked, Node, Stats, Subscribers};
use flotilla_commands::CallLimits;
use flotilla_gateway::{Admission, PoolQueue, UnreadReplies};
use flotilla_types::{Pool, PoolId, Pools, Rng};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub struct Settings {
    pub value_bytes_max: usize,
    /// The arguments of a command or a `MULTI`.
    pub command_bytes_max: usize,
    /// The keys of a command that is not a call, or the operations of a `MULTI`.
    pub command_keys_max: usize,
    /// See [`Service::reply_share`].
    pub connection_reply_bytes: usize,
    /// For the reads that run on the thread of their connection.
    pub call_limits: CallLimits,
    pub script_cache_bytes: usize,
    /// The node's limit for values that transactions have returned, and clients still hold.
    pub returned_bytes_max: usize,
    /// Whether the commands of a pipeline keep their order only for each key.
    pub has_parallel_pipelines: bool,
    pub admission: Arc<Admission>,
    pub pools: Pools,
    pub unread: UnreadReplies,
    pub subscribers: Subscribers,
}

pub struct Shared {
    settings: Settings,

    long_commands: PoolQueue,
    huge_commands: PoolQueue,
    pub(crate) scripts: ScriptCache,
    blocked: Blocked,
    pub(crate) homes: Homes,
    pub(crate) cursors: Cursors,
}

pub struct Service {
    pub(crate) node: Rc<dyn Node>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) rng: RefCell<Rng>,
    pub(crate) batches: Rc<Batches>,
    pub(crate) quorums: Rc<Quorums>,
    pub(crate) crowd: Rc<Crowd>,
    /// See [`Service::after_waiting`].
    pub(crate) time_spent: Cell<Duration>,
}

impl Shared {
    /// The caller must run [`Blocked::watch_keys`] and [`Subscribers::run`].
    pub fn new(settings: Settings) -> Arc<Shared> {
        let pools = &settings.pools;
        Arc::new(Shared {
            long_commands: PoolQueue::new(pools[PoolId::LongCommands].clone()),
            huge_commands: PoolQueue::new(pools[PoolId::HugeCommands].clone()),
            scripts: ScriptCache::new(settings.script_cache_bytes),
            blocked: Blocked::default(),
            homes: Homes::default(),
            cursors: Cursors::default(),
            settings,
        })
    }

    /// Where a long command waits for its memory. One that nearly fills a pool has its own, so that
    /// it does not stop all others.
    pub(crate) fn queue_for(&self, bytes: usize) -> &PoolQueue {
        if bytes > self.long_commands.bytes_max() / 2 {
            &self.huge_commands
        } else {
            &self.long_commands
        }
    }

    pub fn blocked(&self) -> &Blocked {
        &self.blocked
    }

    pub fn subscribers(&self) -> &Subscribers {
        &self.settings.subscribers
    }

    pub fn scripts(&self) -> &ScriptCache {
        &self.scripts
    }
}

impl Service {
    /// The caller must run [`Service::send_batches`].
    pub fn new(node: Rc<dyn Node>, shared: Arc<Shared>, stats: Arc<Stats>, rng: Rng) -> Service {
        Service {
            node,
            shared,
            stats,
            rng: RefCell::new(rng),
            batches: Rc::default(),
            quorums: Rc::default(),
            crowd: Rc::default(),
            time_spent: Cell::default(),
        }
    }

    /// A service of the same thread, with its own counts. The two share their batches.
    pub fn sibling(&self, stats: Arc<Stats>, rng: Rng) -> Service {
        let service = Service::new(Rc::clone(&self.node), Arc::clone(&self.shared), stats, rng);
        Service {
            batches: Rc::clone(&self.batches),
            quorums: Rc::clone(&self.quorums),
            crowd: Rc::clone(&self.crowd),
            ..service
        }
    }

    pub fn shared(&self) -> &Shared {
        &self.shared
    }

    pub fn stats(&self) -> &Arc<Stats> {
        &self.stats
    }

    /// Encoded replies that sockets have not taken yet.
    pub fn unread(&self) -> &Pool {
        &self.settings().unread.redis_replies
    }

    /// The memory for replies that one connection may plan with.
    pub fn reply_share(&self) -> usize {
        self.settings().connection_reply_bytes
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    pub(crate) fn command_bytes_max(&self) -> usize {
        self.settings().command_bytes_max
    }
}
