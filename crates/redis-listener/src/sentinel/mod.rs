//! The listener of the Sentinel. `flotilla_redis::sentinel` answers its clients.

mod connection;

use crate::RedisShared;
use bytes::Bytes;
use flotilla_host::async_thread::Task;
use flotilla_listener::ListenerOptions;
use flotilla_listener::bind::Listener;
use flotilla_listener::clients::Client;
use flotilla_listener::serve::{ConnectionQueue, Service, Tasks};
use flotilla_protocol::call::Topic;
use flotilla_redis::sentinel::{Sentinel, SentinelOptions};
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::NodeId;
use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;

pub struct SentinelSocket {
    pub listener: Listener,
    /// HOST:PORT.
    pub advertised: String,
    pub requires_tls: bool,
    pub master_name: String,
}

/// The state that all threads share.
pub struct SentinelShared {
    sentinel: Sentinel,
    options: ListenerOptions,
    redis: Arc<RedisShared>,
}

/// The state that the connections of one thread share.
struct SentinelServer {
    shared: Arc<SentinelShared>,
    node: NodeHandle,
    is_draining: watch::Sender<bool>,
}

/// Closes each new connection. While a node starts, its clients must ask the next Sentinel instead
/// of waiting.
pub async fn turn_clients_away(socket: Option<&SentinelSocket>) -> Infallible {
    if let Some(socket) = socket {
        while socket.listener.accept().await.is_ok() {}
    }
    pending().await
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
        });
        Arc::new(SentinelShared { sentinel, options, redis })
    }

    /// Runs the server of the calling thread.
    pub fn serve(self: Arc<Self>, queue: ConnectionQueue, node: NodeHandle) -> Task {
        let is_draining = watch::Sender::new(false);
        Box::pin(queue.serve(Rc::new(SentinelServer { shared: self, node, is_draining })))
    }

    /// Keeps the Sentinel up to date, until it is dropped.
    pub fn monitor(self: Arc<Self>, node: NodeHandle) -> Task {
        let shared = Arc::clone(&self);
        let clock = node.clock();
        node.answer_questions(Topic::Sentinels, move |body| {
            shared.sentinel.handle_announcement(body, clock.instant());
            Bytes::new()
        });
        Box::pin(async move {
            self.sentinel.monitor(&node, &|| self.redis.tools.clients.close_all()).await;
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

    async fn refuse(self: Rc<Self>, socket: TcpStream, _from: IpAddr) {
        let _ = super::connection::refuse(&self.shared.options, socket).await;
    }

    fn sweep_interval(&self) -> Duration {
        self.shared.options.idle_timeout
    }

    /// Each connection has its own timeouts.
    fn sweep(&self, _tasks: &mut Tasks) {}

    fn drain(&self, _tasks: &mut Tasks) {
        self.is_draining.send_replace(true);
    }
}
