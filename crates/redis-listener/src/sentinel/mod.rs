//! The listener of the Sentinel. `flotilla_redis::sentinel` answers its clients.

mod connection;

use crate::{RedisShared, surplus};
use bytes::Bytes;
use flotilla_host::async_thread::Task;
use flotilla_listener::ListenerOptions;
use flotilla_listener::bind::Listener;
use flotilla_listener::clients::Client;
use flotilla_listener::serve::{ConnectionQueue, Service, Tasks};
use flotilla_protocol::call::Topic;
use flotilla_protocol::sentinel::Connections;
use flotilla_redis::sentinel::{Sentinel, SentinelOptions};
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::NodeId;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;

/// The other Sentinels may notice a cut this much later, and list this node until then.
const READER_DELAY: Duration = Duration::from_millis(300);
const COUNT_INTERVAL: Duration = Duration::from_millis(100);

pub struct SentinelSocket {
    pub listener: Listener,
    /// HOST:PORT.
    pub advertised: String,
    pub requires_tls: bool,
    pub master_name: String,
    pub lists_replicas: bool,
}

/// The state that all threads share.
pub struct SentinelShared {
    sentinel: Arc<Sentinel>,
    /// Whether the port accepts connections.
    is_open: watch::Sender<bool>,
    options: ListenerOptions,
    redis: Arc<RedisShared>,
}

/// The state that the connections of one thread share.
struct SentinelServer {
    shared: Arc<SentinelShared>,
    node: NodeHandle,
    is_draining: watch::Sender<bool>,
}

impl SentinelShared {
    pub fn new(
        socket: &SentinelSocket,
        node: NodeId,
        options: ListenerOptions,
        redis: Arc<RedisShared>,
    ) -> Arc<SentinelShared> {
        let sentinel = Sentinel::new(SentinelOptions {
            node,
            master_name: socket.master_name.clone(),
            sentinel_address: socket.advertised.clone(),
            redis_address: redis.advertised.clone(),
            lists_replicas: socket.lists_replicas,
        });
        let sentinel = Arc::clone(redis.sentinel.get_or_init(|| Arc::new(sentinel)));
        Arc::new(SentinelShared { sentinel, is_open: watch::Sender::new(true), options, redis })
    }

    pub fn is_open(&self) -> watch::Receiver<bool> {
        self.is_open.subscribe()
    }

    async fn follow_changes(&self, node: &NodeHandle) {
        loop {
            let changed = self.sentinel.changed();
            let can_answer = self.sentinel.can_answer();
            self.is_open
                .send_if_modified(|is_open| std::mem::replace(is_open, can_answer) != can_answer);
            let now = node.clock().instant();
            self.redis.tools.clients.dismiss_with_outdated_roles(&self.sentinel, now);
            changed.await;
        }
    }

    async fn count_connections(&self, node: &NodeHandle) {
        let max = self.options.connections_max as u64;
        loop {
            let open = node.admission().connections() as u64;
            self.sentinel.note_connections(Connections { open, max });
            tokio::time::sleep(COUNT_INTERVAL).await;
        }
    }

    /// Readers need no failover, so they leave a node that is cut off before its other clients.
    async fn dismiss_readers(&self) {
        loop {
            let changed = self.sentinel.changed();
            if self.sentinel.strands_clients() {
                tokio::time::sleep(READER_DELAY).await;
                if self.sentinel.strands_clients() {
                    self.redis.tools.clients.dismiss_readers();
                }
            }
            changed.await;
        }
    }

    /// Runs the server of the calling thread.
    pub fn serve(self: Arc<Self>, queue: ConnectionQueue, node: NodeHandle) -> Task {
        let is_draining = watch::Sender::new(false);
        Box::pin(queue.serve(Rc::new(SentinelServer { shared: self, node, is_draining })))
    }

    /// Keeps the Sentinel up to date, until it is dropped.
    pub fn monitor(self: Arc<Self>, node: NodeHandle) -> Task {
        node.set_sentinel(self.sentinel.address());
        let shared = Arc::clone(&self);
        let clock = node.clock();
        node.answer_questions(Topic::Sentinels, move |body| {
            shared.sentinel.handle_announcement(body, clock.instant());
            Bytes::new()
        });
        Box::pin(async move {
            let close_clients =
                |matches: &dyn Fn(IpAddr) -> bool| self.redis.tools.clients.dismiss_from(matches);
            tokio::join!(
                self.sentinel.monitor(&node, &close_clients),
                self.follow_changes(&node),
                self.count_connections(&node),
                self.dismiss_readers()
            );
        })
    }

    /// Returns when the other Sentinels no longer name this node.
    pub async fn withdraw(&self, node: &NodeHandle) {
        self.sentinel.withdraw(node).await;
    }
}

/// An error of a connection only means that its client has disconnected.
impl Service for SentinelServer {
    async fn serve(self: Rc<Self>, socket: TcpStream, from: IpAddr, client: Client) {
        let mut is_draining = self.is_draining.subscribe();
        tokio::select! {
            // A subscriber first gets its last messages.
            biased;
            _ = connection::serve(&self, socket, from, &client) => {}
            _ = is_draining.wait_for(|is_draining| *is_draining) => {}
        }
    }

    /// Any client gets its answers, because its node may be another one. It cannot subscribe.
    async fn serve_surplus(self: Rc<Self>, socket: TcpStream, from: IpAddr, client: Client) {
        let serve = async |socket| {
            let serving = Rc::clone(&self).serve(socket, from, client);
            let _ = tokio::time::timeout(surplus::CONNECTION_TIME_MAX, serving).await;
        };
        surplus::serve(&self.shared.options, socket, serve).await;
    }

    fn sweep_interval(&self) -> Duration {
        self.shared.options.idle_timeout
    }

    /// Each connection has its own timeouts.
    fn sweep(&self, _tasks: &mut Tasks) {}

    fn drain(&self, _tasks: &mut Tasks) {
        self.is_draining.send_replace(true);
    }

    fn resume(&self) {
        self.is_draining.send_replace(false);
    }
}
