//! The Redis listener: one task per connection, and one server per thread. It sends the node the
//! same requests as the HTTP server, and has the same users, certificates and limits.
//! `flotilla_api::redis` has the formats, and `flotilla_commands` the commands.
//!
//! | Module | Content |
//! |---|---|
//! | `connection`, `transport`, `input` | reads commands and writes replies |
//! | `activity` | finds stalled connections |
//! | `replies`, `backlog` | unsent replies; commands that wait until the client reads them |
//! | `session`, `access` | the state of a connection; users and rights |
//! | `dispatch` | checks a command, and passes it to one of the following modules |
//! | `requests` | passes requests to the node |
//! | `calls`, `script_cache` | passes scripts and collection commands to executors; script texts |
//! | `pipeline` | runs consecutive commands together |
//! | `blocking` | waits for `BLPOP` and its kind |
//! | `pubsub` | subscriptions and `PUBSUB` |
//! | `multi`, `absent_keys` | `MULTI`, `EXEC` and `WATCH`; watched keys without a version |
//! | `keyspace` | `SCAN`, `KEYS`, `DBSIZE`, `FLUSHALL` |
//! | `info` | `HELLO`, `CLUSTER` |
//! | `operator` | `CLIENT LIST`, `MONITOR`, `SLOWLOG`, `INFO`, `CONFIG` |

mod absent_keys;
mod access;
mod activity;
mod backlog;
mod blocking;
mod calls;
mod connection;
mod dispatch;
mod info;
mod input;
mod keyspace;
mod multi;
mod operator;
mod pipeline;
mod pubsub;
mod replies;
mod requests;
mod script_cache;
mod session;
mod transport;

use crate::listener::ListenerOptions;
use crate::listener::clients::Client;
use crate::listener::redis_metrics::RedisMetrics;
use crate::listener::serve::{ConnectionQueue, Service, Tasks};
use crate::runtime::handle::NodeHandle;
use activity::{Activity, Registration, SWEEP_INTERVAL};
use flotilla_redis::{Blocked, Subscribers};
use flotilla_types::{Pool, Rng};
use futures_util::future::{AbortHandle, Abortable};
use keyspace::KeyCount;
use operator::Tools;
use operator::statistics::Rate;
use script_cache::ScriptCache;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::task::spawn_local;

/// The state that the servers of all threads share.
pub(crate) struct RedisShared {
    /// HOST:PORT.
    advertised: String,
    options: ListenerOptions,

    /// Incomplete commands and open transactions that count as small requests. Clients may keep
    /// them for long, so they get only a part of that memory.
    small_held: Pool,
    key_count: KeyCount,
    scripts: Arc<ScriptCache>,
    blocked: Blocked,
    /// The commands and watches of blocked clients.
    blocked_held: Pool,
    subscribers: OnceLock<Subscribers>,
    tools: Tools,
    since: Instant,
}

/// The state that the connections of one thread share.
struct RedisServer {
    shared: Arc<RedisShared>,
    node: NodeHandle,
    subscribers: Subscribers,
    options: ListenerOptions,
    metrics: Arc<RedisMetrics>,
    /// Encoded replies that sockets have not taken yet.
    unread: Pool,
    /// Received commands that wait until their clients read.
    backlogs: Pool,
    /// By the id of the client.
    open: RefCell<BTreeMap<u64, Rc<Activity>>>,
    /// The number of sweeps so far: a cheap clock.
    sweeps: Cell<u32>,
    rate: Rate,
    is_draining: Cell<bool>,
    rng: RefCell<Rng>,
}

impl RedisShared {
    pub(crate) fn new(advertised: String, options: ListenerOptions) -> Arc<RedisShared> {
        Arc::new(RedisShared {
            small_held: Pool::new(options.unread.redis_backlogs.bytes_max() / 4),
            scripts: Arc::new(ScriptCache::new(options.memory.script_state_bytes / 4)),
            blocked: Blocked::default(),
            subscribers: OnceLock::new(),
            blocked_held: Pool::new(options.unread.redis_backlogs.bytes_max() / 2),
            tools: Tools::new(options.memory.total_bytes),
            advertised,
            options,
            key_count: KeyCount::default(),
            since: Instant::now(),
        })
    }

    /// Runs the server of the calling thread.
    pub(crate) async fn serve(self: Arc<Self>, queue: ConnectionQueue, node: NodeHandle, rng: Rng) {
        self.scripts.answer_flushes(&node);
        self.tools.clients.answer_questions(&node, self.blocked.clone());
        let mut tasks = vec![spawn_local(self.blocked.clone().watch_keys(Rc::new(node.clone())))];
        // The first thread receives messages and counts deadlines for all.
        let mut is_first = false;
        let subscribers = self.subscribers.get_or_init(|| {
            let subscribers = pubsub::register(&node, self.options.memory.subscriber_bytes);
            let run = subscribers.clone().run(Rc::new(node.clone()));
            tasks.push(spawn_local(run));
            is_first = true;
            subscribers
        });
        let server = RedisServer {
            subscribers: subscribers.clone(),
            node,
            options: self.options.clone(),
            metrics: self.options.redis_metrics.add_thread(),
            unread: self.options.unread.redis_replies.clone(),
            backlogs: self.options.unread.redis_backlogs.clone(),
            open: RefCell::default(),
            sweeps: Cell::new(0),
            rate: Rate::default(),
            is_draining: Cell::new(false),
            rng: RefCell::new(rng),
            shared: self,
        };
        let server = Rc::new(server);
        if is_first {
            tasks.push(spawn_local(operator::count_on_demand(Rc::clone(&server))));
        }
        queue.serve(server).await;
        for task in tasks {
            task.abort();
        }
    }
}

impl RedisServer {
    /// The memory for replies that one connection may plan with. Several such connections still
    /// leave space for the large replies of others.
    fn reply_share(&self) -> usize {
        self.unread.bytes_max() / 16
    }
}

/// An error of a connection only means that its client has disconnected.
impl Service for RedisServer {
    async fn serve(self: Rc<Self>, socket: TcpStream, _from: IpAddr, client: Client) {
        let registration = Registration::new(&self, client.id());
        let activity = registration.activity();
        // `CLIENT KILL` ends the connection from another thread.
        let (task, killed) = AbortHandle::new_pair();
        let _ =
            Abortable::new(connection::serve(&self, socket, &client, activity, task), killed).await;
    }

    async fn refuse(self: Rc<Self>, socket: TcpStream, _from: IpAddr) {
        let _ = connection::refuse(&self, socket).await;
    }

    fn sweep_interval(&self) -> Duration {
        SWEEP_INTERVAL
    }

    fn sweep(&self, tasks: &mut Tasks) {
        self.sweeps.set(self.sweeps.get() + 1);
        self.rate.update(&self.metrics);
        activity::close_stalled(self, tasks);
    }

    fn drain(&self, tasks: &mut Tasks) {
        self.is_draining.set(true);
        activity::close_stalled(self, tasks);
    }
}
