//! The Sentinel listener: it tells Redis clients the address of a live node
//! (docs/guides/sentinel.md).
//!
//! Every node serves every key, so a "master" is only advice, and Sentinels that disagree cannot
//! harm the data. Still, clients compare answers and reconnect when one changes. So the Sentinels
//! share their choices, and keep each one until its node fails (decision 77).
//!
//! | Module | Content |
//! |---|---|
//! | `directory` | the other Sentinels, and the node of each client; no I/O |
//! | `monitor` | keeps the directory up to date, and announces it |
//! | `connection`, `session` | the socket of a client; its commands |
//! | `queries`, `events` | `SENTINEL` and `INFO`; subscriptions and their messages |
//! | `steering` | makes go-redis listen to a Sentinel on another node than its own |

mod connection;
mod directory;
mod events;
mod monitor;
mod queries;
mod session;
mod steering;

use super::RedisShared;
use crate::listener::ListenerOptions;
use crate::listener::bind::Listener;
use crate::listener::clients::Client;
use crate::listener::serve::{ConnectionQueue, Service, Tasks};
use crate::runtime::handle::NodeHandle;
use directory::Directory;
use flotilla_protocol::sentinel::Announcement;
use flotilla_types::NodeId;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::watch;

pub(crate) struct SentinelSocket {
    pub(crate) listener: Listener,
    /// HOST:PORT.
    pub(crate) advertised: String,
    pub(crate) requires_tls: bool,
    pub(crate) master_name: String,
}

/// The state that all threads share.
pub(crate) struct Sentinel {
    /// Never call the node while this is borrowed: the node's loop writes here.
    directory: watch::Sender<Directory>,
    options: ListenerOptions,
    redis: Arc<RedisShared>,
}

/// The state that the connections of one thread share.
struct SentinelServer {
    sentinel: Arc<Sentinel>,
    node: NodeHandle,
    is_draining: watch::Sender<bool>,
}

/// Closes each new connection. While a node starts, its clients must ask the next Sentinel instead
/// of waiting.
pub(crate) async fn turn_clients_away(socket: Option<&SentinelSocket>) -> Infallible {
    if let Some(socket) = socket {
        while socket.listener.accept().await.is_ok() {}
    }
    pending().await
}

impl Sentinel {
    pub(crate) fn new(
        socket: &SentinelSocket,
        node: NodeId,
        options: ListenerOptions,
        redis: Arc<RedisShared>,
    ) -> Arc<Sentinel> {
        let directory = Directory::new(Announcement {
            node,
            master_name: socket.master_name.clone(),
            sentinel_address: socket.advertised.clone(),
            redis_address: redis.advertised.clone(),
            is_serving: false,
            choices: BTreeMap::new(),
        });
        Arc::new(Sentinel { directory: watch::Sender::new(directory), options, redis })
    }

    /// Runs the server of the calling thread.
    pub(crate) async fn serve(self: Arc<Self>, queue: ConnectionQueue, node: NodeHandle) {
        let is_draining = watch::Sender::new(false);
        queue.serve(Rc::new(SentinelServer { sentinel: self, node, is_draining })).await;
    }

    /// Changes the directory. If clients or other nodes can see a difference, their tasks wake up.
    fn update(&self, change: impl FnOnce(&mut Directory)) {
        self.directory.send_if_modified(|directory| {
            let before = directory.visible_state();
            change(directory);
            before != directory.visible_state()
        });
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
        let _ = super::connection::refuse(&self.sentinel.options, socket).await;
    }

    fn sweep_interval(&self) -> Duration {
        self.sentinel.options.idle_timeout
    }

    /// Each connection has its own timeouts.
    fn sweep(&self, _tasks: &mut Tasks) {}

    fn drain(&self, _tasks: &mut Tasks) {
        self.is_draining.send_replace(true);
    }
}
