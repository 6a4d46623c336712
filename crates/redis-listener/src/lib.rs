//! The Redis listener: one task per connection, and one server per thread. It has the same users,
//! certificates and limits as the HTTP server. `flotilla_redis` runs the commands, and this crate
//! implements its traits.
//!
//! | Module | Content |
//! |---|---|
//! | `connection`, `transport`, `input` | the socket, and its flow control |
//! | `activity` | finds stalled connections, and ends dismissed ones in time |
//! | `backlog` | commands that wait until the client reads earlier replies |
//! | `surplus` | connections over the limit, for administrators |
//! | `access`, `open_port` | the user of a connection; which ones came before the first password |
//! | `info`, `role` | `CLUSTER`; whether a client sees a master |
//! | `health` | whether the node serves any key, for `PING` and `INFO` |
//! | `operator` | `CLIENT LIST`, `MONITOR`, `SLOWLOG`, `INFO`, `CONFIG` |
//! | `sentinel` | a second listener, where clients ask for a live node |
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

mod access;
mod activity;
mod backlog;
mod connection;
mod health;
mod info;
mod input;
mod open_port;
mod operator;
mod role;
pub mod sentinel;
mod surplus;
mod transport;

use activity::{Activity, Registration, SWEEP_INTERVAL};
use bytes::Bytes;
use flotilla_config::executor::executor_options;
use flotilla_host::async_thread::{Task, spawn_in};
use flotilla_listener::ListenerOptions;
use flotilla_listener::clients::Client;
use flotilla_listener::counts::ClientCounts;
use flotilla_listener::redis_metrics::RedisMetrics;
use flotilla_listener::serve::{ConnectionQueue, Service, Tasks};
use flotilla_protocol::call::Topic;
use flotilla_redis::sentinel::Sentinel;
use flotilla_redis::{Settings, Shared, Subscribers};
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::{Pool, Rng};
use open_port::OpenPort;
use operator::{Rates, SharedTools};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const SWEEPS_PER_TOKEN_CHECK: u32 = 8;

/// What decides on the users after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UserSource {
    Cluster,
    /// Each start applies the users of `redis-server`'s settings again.
    Settings,
}

/// The state that the servers of all threads share.
pub struct RedisShared {
    /// HOST:PORT.
    advertised: String,
    options: ListenerOptions,
    user_source: UserSource,
    /// The first thread that gets the node creates it.
    commands: OnceLock<Arc<Shared>>,
    tools: SharedTools,
    sentinel: OnceLock<Arc<Sentinel>>,
    /// The last result of [`health::watch_restores`].
    was_restoring: AtomicBool,
    since: Instant,
    /// 40 hexadecimal digits, new at each start.
    run_id: String,
}

/// The state that the connections of one thread share.
struct RedisServer {
    shared: Arc<RedisShared>,
    node: NodeHandle,
    service: flotilla_redis::Service,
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
    open_port: OpenPort,
    rates: Rates,
    /// While it stops or awaits its removal: the sweep that ends all waits of connections.
    last_sweep: Cell<Option<u32>>,
    /// Each sweep since this one has found the node cut off.
    cut_off_since: Cell<Option<u32>>,
}

impl RedisShared {
    pub fn new(
        advertised: String,
        options: ListenerOptions,
        user_source: UserSource,
        rng: &mut Rng,
    ) -> Arc<RedisShared> {
        Arc::new(RedisShared {
            commands: OnceLock::new(),
            sentinel: OnceLock::new(),
            tools: SharedTools::new(options.memory.tool_bytes()),
            advertised,
            options,
            user_source,
            was_restoring: AtomicBool::new(false),
            since: Instant::now(),
            run_id: (0..40).map(|_| format!("{:x}", rng.below(16))).collect(),
        })
    }

    /// Runs the server of the calling thread.
    pub fn serve(self: Arc<Self>, queue: ConnectionQueue, node: NodeHandle, rng: Rng) -> Task {
        Box::pin(async move {
            let mut is_first = false;
            let commands = self.commands.get_or_init(|| {
                is_first = true;
                self.register(&node)
            });
            let gateway = Rc::new(node.clone());
            let metrics = self.options.redis_metrics.add_thread();
            let stats = Arc::clone(&metrics.stats);
            let server = RedisServer {
                service: flotilla_redis::Service::new(
                    gateway.clone(),
                    Arc::clone(commands),
                    stats,
                    rng,
                ),
                node,
                options: self.options.clone(),
                metrics,
                unread: self.options.unread.redis_replies.clone(),
                backlogs: self.options.unread.redis_backlogs.clone(),
                open: RefCell::default(),
                sweeps: Cell::new(0),
                open_port: OpenPort::default(),
                rates: Rates::default(),
                last_sweep: Cell::new(None),
                cut_off_since: Cell::new(None),
                shared: self,
            };
            let server = Rc::new(server);
            let commands = server.service.shared();
            let mut tasks = JoinSet::new();
            spawn_in(&mut tasks, Box::pin(commands.blocked().clone().watch_keys(gateway.clone())));
            let sender = Rc::clone(&server);
            spawn_in(&mut tasks, Box::pin(async move { sender.service.send_batches().await }));
            // The first thread receives messages, counts deadlines and watches restores for all.
            if is_first {
                spawn_in(&mut tasks, Box::pin(commands.subscribers().clone().run(gateway)));
                spawn_in(&mut tasks, Box::pin(operator::count_on_demand(Rc::clone(&server))));
                spawn_in(&mut tasks, Box::pin(health::watch_restores(Rc::clone(&server))));
            }
            queue.serve(server).await;
        })
    }

    /// Creates the state of the commands, and lets it answer the questions of other nodes.
    fn register(&self, node: &NodeHandle) -> Arc<Shared> {
        let ListenerOptions { memory, value_bytes_max, unread, .. } = &self.options;
        let subscribers = Subscribers::new(node.pools());
        let shared = Shared::new(Settings {
            value_bytes_max: *value_bytes_max,
            call_limits: executor_options(memory, *value_bytes_max, 0).limits,
            script_cache_bytes: memory.script_text_bytes(),
            command_bytes_max: memory.command_bytes_max(),
            command_keys_max: memory.command_keys_max(),
            connection_reply_bytes: memory.connection_reply_bytes(),
            returned_bytes_max: memory.large_result_bytes(),
            has_parallel_pipelines: self.options.has_parallel_pipelines,
            pools: node.pools().clone(),
            admission: Arc::clone(node.admission()),
            unread: unread.clone(),
            subscribers: subscribers.clone(),
        });
        let counted = subscribers.clone();
        node.count_subscribers(move |message| counted.count(message));
        node.answer_questions(Topic::Subscribers, move |question| subscribers.answer(question));
        let cached = shared.subscribers().clone();
        node.answer_questions(Topic::Flush, move |question| {
            cached.handle_flush(&question);
            Bytes::new()
        });
        let flushed = Arc::clone(&shared);
        node.answer_questions(Topic::Scripts, move |_| {
            flushed.scripts().clear();
            Bytes::new()
        });
        let metrics = Arc::clone(&self.options.redis_metrics);
        node.answer_questions(Topic::ClientCounts, move |_| {
            let sum = metrics.sum();
            ClientCounts { connected: sum.connections.get(), blocked: sum.stats.blocked.get() }
                .encode()
        });
        self.tools.clients.answer_questions(node, shared.blocked().clone());
        shared
    }
}

/// An error of a connection only means that its client has disconnected.
impl Service for RedisServer {
    async fn serve(self: Rc<Self>, socket: TcpStream, _from: IpAddr, client: Client) {
        let registration = Registration::new(&self, &client);
        let _ = connection::serve(&self, socket, &client, registration.activity()).await;
    }

    async fn serve_surplus(self: Rc<Self>, socket: TcpStream, from: IpAddr, client: Client) {
        self.metrics.refused.increment();
        let serve = async |socket| Rc::clone(&self).serve(socket, from, client).await;
        surplus::serve(&self.options, socket, serve).await;
    }

    fn sweep_interval(&self) -> Duration {
        SWEEP_INTERVAL
    }

    fn sweep(&self, _tasks: &mut Tasks) {
        self.sweeps.set(self.sweeps.get() + 1);
        self.rates.update(&self.metrics);
        self.open_port.observe(&self.node);
        if self.sweeps.get().is_multiple_of(SWEEPS_PER_TOKEN_CHECK) && self.node.has_old_tokens() {
            self.shared.tools.clients.find_old_tokens(&self.node, &self.options.old_tokens);
        }
        activity::sweep(self);
    }

    fn drain(&self, _tasks: &mut Tasks) {
        activity::dismiss_all(self, activity::REMOVAL_TIME_MAX);
    }

    fn stop(&self, _tasks: &mut Tasks) {
        activity::dismiss_all(self, activity::STOP_TIME_MAX);
    }

    fn resume(&self) {
        self.last_sweep.set(None);
    }
}
