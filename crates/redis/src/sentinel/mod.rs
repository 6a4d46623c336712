//! A Sentinel without its socket: it tells Redis clients the address of a live node
//! (docs/guides/sentinel.md).
//!
//! Every node serves every key, so any of them can be the "master". But clients compare answers,
//! reconnect when one changes, and lose the order of their commands if they use two nodes. So the
//! Sentinels share their choices, and keep each one until its node fails (decision 77).
//!
//! | Module | Content |
//! |---|---|
//! | `directory` | the other Sentinels, and the node of each client; no I/O |
//! | `monitor` | keeps the directory up to date, and announces it |
//! | `connection` | the commands of one client |
//! | `queries`, `events` | `SENTINEL` and `INFO`; subscriptions and their messages |
//! | `roles` | the clients to which this node is a replica |
//! | `steering` | makes go-redis listen to a Sentinel on another node than its own |

mod connection;
mod directory;
mod events;
mod monitor;
mod queries;
mod roles;
mod steering;

pub use connection::{SentinelClient, SentinelConnection};
pub use roles::{Expectation, Role};

use directory::Directory;
use flotilla_gateway::Gateway;
use flotilla_protocol::sentinel::{Announcement, Connections, Observation};
use flotilla_types::{IdMap, NodeId};
use std::sync::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// What a Sentinel needs from the server, or from the simulation.
pub trait SentinelNode: Gateway {
    fn observation(&self) -> Observation;
}

pub struct SentinelOptions {
    pub node: NodeId,
    pub master_name: String,
    /// HOST:PORT.
    pub sentinel_address: String,
    /// HOST:PORT.
    pub redis_address: String,
    pub lists_replicas: bool,
}

/// The state that all threads share.
pub struct Sentinel {
    directory: Mutex<Directory>,
    /// Unlike a `watch` channel, it wakes its tasks in a fixed order, as the simulation needs.
    changes: Notify,
    lists_replicas: bool,
}

impl Sentinel {
    /// The caller must run [`Sentinel::monitor`], and call [`Sentinel::handle_announcement`].
    pub fn new(options: SentinelOptions) -> Sentinel {
        let directory = Directory::new(Announcement {
            node: options.node,
            master_name: options.master_name,
            sentinel_address: options.sentinel_address,
            redis_address: options.redis_address,
            is_serving: false,
            choices: IdMap::new(),
            referrals: Vec::new(),
            connections: None,
        });
        Sentinel {
            directory: Mutex::new(directory),
            changes: Notify::new(),
            lists_replicas: options.lists_replicas,
        }
    }

    /// HOST:PORT.
    pub fn address(&self) -> String {
        self.directory().own().sentinel_address.clone()
    }

    /// Resolves at the first change of the directory after this call.
    pub fn changed(&self) -> impl Future<Output = ()> {
        self.changes.notified()
    }

    /// Call this a few times per second. The chosen node of a compact cluster gets all clients only
    /// while they fit.
    pub fn note_connections(&self, connections: Connections) {
        self.directory().connections = connections;
    }

    /// Otherwise its port must refuse connections: many libraries try the next Sentinel only then.
    pub fn can_answer(&self) -> bool {
        let directory = self.directory();
        directory.is_learning() || directory.knows_a_node()
    }

    /// Whether the node is cut off, and may have clients that a Sentinel has sent to it.
    pub fn strands_clients(&self) -> bool {
        self.directory().strands_clients()
    }

    /// Never take the node's lock while holding this one: the node's loop takes it too.
    fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().expect("no thread panics with this lock")
    }

    /// Changes the directory. If clients or other nodes can see a difference, their tasks wake up.
    fn update(&self, change: impl FnOnce(&mut Directory)) {
        let mut directory = self.directory();
        let before = directory.visible_state();
        change(&mut directory);
        if before != directory.visible_state() {
            self.changes.notify_waiters();
        }
    }
}
