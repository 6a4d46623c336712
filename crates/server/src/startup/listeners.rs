//! Starts the HTTP and Redis servers, on the loop's thread or on each connection thread
//! (docs/decisions/0042-connection-threads.md).
//!
//! The HTTP servers start first and answer probes. Once the node runs, each thread gets a handle to
//! it and starts its Redis server.

use super::removal::ClientPorts;
use super::sockets::RedisSockets;
use flotilla_control::ClientSettings;
use flotilla_gateway::Admission;
use flotilla_host::async_thread::{AsyncThread, Spawner, spawn_in};
use flotilla_host::progress::StartProgress;
use flotilla_http::HttpShared;
use flotilla_http::node_backend::NodeBackend;
use flotilla_listener::ListenerOptions;
use flotilla_listener::accept::AcceptLoop;
use flotilla_listener::bind::Listener;
use flotilla_listener::serve::ConnectionQueue;
use flotilla_redis_listener::sentinel::{SentinelShared, SentinelSocket};
use flotilla_redis_listener::{RedisShared, UserSource};
use flotilla_runtime::driver::Driver;
use flotilla_runtime::handle::NodeHandle;
use flotilla_runtime::relay::Relay;
use flotilla_types::{NodeId, Rng};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

/// Dropping it closes all connections of clients, and ends the connection threads.
pub(super) struct Listeners {
    admission: Arc<Admission>,
    options: ListenerOptions,
    accept_loops: JoinSet<()>,
    client_ports: ClientPorts,
    /// An accept loop shuts down when its sender is dropped.
    shutdowns: Vec<oneshot::Sender<()>>,
    /// The servers on the loop's thread, if there are no connection threads.
    on_loop: Option<Servers>,
    threads: Vec<AsyncThread>,
    /// One for each connection thread, until the node has started.
    waiting: Vec<oneshot::Sender<NodeStarted>>,
    sentinel: Option<Arc<SentinelShared>>,
    /// Keeps the Sentinel up to date.
    monitor: JoinSet<()>,
}

/// The Redis port and the Sentinel of a node, if it has them.
pub(super) struct RedisService {
    pub(super) sockets: RedisSockets,
    pub(super) settings: ClientSettings,
    pub(super) user_source: UserSource,
}

/// The servers of one thread.
struct Servers {
    backend: Rc<NodeBackend>,
    tasks: JoinSet<()>,
}

/// Connects a connection thread with the node.
struct NodeStarted {
    relay: Relay,
    redis: Option<RedisStart>,
    /// Dropped once the thread serves requests.
    done: oneshot::Sender<()>,
}

/// All that the Redis server of one thread needs, besides the node.
struct RedisStart {
    shared: Arc<RedisShared>,
    queue: ConnectionQueue,
    rng: Rng,
    sentinel: Option<(Arc<SentinelShared>, ConnectionQueue)>,
}

impl Listeners {
    /// Starts the connection threads, unless `thread_count` is 1.
    pub(super) fn new(
        thread_count: usize,
        admission: Arc<Admission>,
        options: ListenerOptions,
    ) -> io::Result<Listeners> {
        let mut threads = Vec::new();
        if thread_count > 1 {
            for number in 1..=thread_count {
                threads.push(AsyncThread::start(&format!("connections-{number}"))?);
            }
        }
        Ok(Listeners {
            admission,
            options,
            accept_loops: JoinSet::new(),
            client_ports: ClientPorts::new(),
            shutdowns: Vec::new(),
            on_loop: None,
            threads,
            waiting: Vec::new(),
            sentinel: None,
            monitor: JoinSet::new(),
        })
    }

    pub(super) fn threads(&self) -> Vec<Spawner> {
        self.threads.iter().map(AsyncThread::spawner).collect()
    }

    pub(super) fn answer_probes(&mut self, listener: Listener, progress: &StartProgress) {
        let http = HttpShared::new(Arc::clone(&self.admission), self.options.clone());
        let mut accept = AcceptLoop::new(Arc::clone(&self.admission), &self.options);
        for thread in &self.threads {
            let (sender, started) = oneshot::channel();
            self.waiting.push(sender);
            let http = Arc::clone(&http);
            let queue = accept.add_thread();
            let progress = progress.clone();
            thread.spawner().spawn(|()| Servers::start(http, queue, progress).run(started));
        }
        if self.threads.is_empty() {
            self.on_loop = Some(Servers::start(http, accept.add_thread(), progress.clone()));
        }
        self.client_ports.add(&mut accept);
        self.spawn(accept, listener);
    }

    /// Adds these names and values to the metrics.
    pub(super) fn report_settings(&self, settings: Vec<(String, String)>) {
        self.options.reported_settings.set(settings).expect("a node starts once");
    }

    /// One for each connection thread. A driver that runs can add none.
    pub(super) fn add_relays(&self, driver: &mut Driver) -> Vec<Relay> {
        self.waiting.iter().map(|_| driver.add_relay()).collect()
    }

    /// Returns when all threads pass requests to the node.
    pub(super) async fn serve(
        &mut self,
        node: &NodeHandle,
        relays: Vec<Relay>,
        redis: RedisService,
        rng: &mut Rng,
    ) {
        let mut redis = self.accept_redis(redis, node.id(), rng);
        if let Some(sentinel) = self.sentinel.clone() {
            spawn_in(&mut self.monitor, sentinel.monitor(node.clone()));
        }
        if let Some(servers) = &mut self.on_loop {
            servers.serve(node.clone(), redis.pop());
        }
        for (thread, relay) in self.waiting.drain(..).zip(relays) {
            let (done, is_done) = oneshot::channel();
            // If the thread has panicked, the loop notices that and ends.
            let _ = thread.send(NodeStarted { relay, redis: redis.pop(), done });
            let _ = is_done.await;
        }
    }

    pub(super) fn client_ports(&self) -> ClientPorts {
        self.client_ports.clone()
    }

    /// Sends the clients of Sentinels to other nodes.
    pub(super) async fn withdraw(&self, node: &NodeHandle) {
        if let Some(sentinel) = &self.sentinel {
            sentinel.withdraw(node).await;
        }
    }

    /// Refuses new connections, and ends the open ones after their current requests.
    pub(super) fn close(&mut self) {
        self.shutdowns.clear();
    }

    /// Whether all connections have ended after [`Listeners::close`].
    pub(super) fn have_ended(&mut self) -> bool {
        while self.accept_loops.try_join_next().is_some() {}
        self.accept_loops.is_empty()
    }

    /// Returns one start for each thread that serves connections, or none without a Redis port.
    fn accept_redis(&mut self, redis: RedisService, id: NodeId, rng: &mut Rng) -> Vec<RedisStart> {
        let RedisService { sockets, settings, user_source } = redis;
        let Some(socket) = sockets.data else { return Vec::new() };
        let options = ListenerOptions {
            has_cluster_commands: settings.has_cluster_commands,
            has_strict_ping: settings.has_strict_ping,
            ..self.options.with_tls_required(socket.requires_tls)
        };
        let mut accept = AcceptLoop::new(Arc::clone(&self.admission), &options);
        let shared = RedisShared::new(socket.advertised, options, user_source, rng);
        let mut starts = Vec::new();
        for _ in 0..self.threads.len().max(1) {
            let queue = accept.add_thread();
            let shared = Arc::clone(&shared);
            starts.push(RedisStart { shared, queue, rng: rng.fork(), sentinel: None });
        }
        self.client_ports.add(&mut accept);
        self.spawn(accept, socket.listener);
        if let Some(socket) = sockets.sentinel {
            let socket = SentinelSocket {
                listener: socket.listener,
                advertised: socket.advertised,
                requires_tls: socket.requires_tls,
                master_name: settings.master_name,
                lists_replicas: settings.lists_replicas,
            };
            self.accept_sentinel(socket, id, shared, &mut starts);
        }
        starts
    }

    fn accept_sentinel(
        &mut self,
        mut socket: SentinelSocket,
        id: NodeId,
        redis: Arc<RedisShared>,
        starts: &mut [RedisStart],
    ) {
        let options = self.options.with_tls_required(socket.requires_tls);
        let mut accept = AcceptLoop::new(Arc::clone(&self.admission), &options);
        let sentinel = SentinelShared::new(&socket, id, options, redis);
        for start in starts {
            start.sentinel = Some((Arc::clone(&sentinel), accept.add_thread()));
        }
        accept.listen_while(sentinel.is_open());
        // Before the node reports that it serves. The loop repeats it, and logs an error.
        let _ = socket.listener.set_open(true);
        self.sentinel = Some(sentinel);
        self.spawn(accept, socket.listener);
    }

    fn spawn(&mut self, accept: AcceptLoop, listener: Listener) {
        let (sender, shutdown) = oneshot::channel();
        self.shutdowns.push(sender);
        spawn_in(
            &mut self.accept_loops,
            accept.run(listener, Box::pin(async { drop(shutdown.await) })),
        );
    }
}

impl Servers {
    fn start(http: Arc<HttpShared>, queue: ConnectionQueue, progress: StartProgress) -> Servers {
        let backend = Rc::new(NodeBackend::new(progress));
        let mut tasks = JoinSet::new();
        spawn_in(&mut tasks, http.serve(queue, backend.clone()));
        Servers { backend, tasks }
    }

    fn serve(&mut self, node: NodeHandle, redis: Option<RedisStart>) {
        if let Some(RedisStart { shared, queue, rng, sentinel }) = redis {
            spawn_in(&mut self.tasks, shared.serve(queue, node.clone(), rng));
            if let Some((sentinel, queue)) = sentinel {
                spawn_in(&mut self.tasks, sentinel.serve(queue, node.clone()));
            }
        }
        self.backend.set_started(node);
    }

    /// The main task of a connection thread. It panics if any of its tasks does.
    async fn run(mut self, started: oneshot::Receiver<NodeStarted>) {
        let Ok(NodeStarted { relay, redis, done }) = started.await else { return };
        let (node, relaying) = relay.attach();
        spawn_in(&mut self.tasks, relaying);
        self.serve(node, redis);
        drop(done);
        while let Some(ended) = self.tasks.join_next().await {
            assert!(!ended.is_err_and(|error| error.is_panic()), "a server or the relay panicked");
        }
    }
}
