//! A Sentinel without its socket: it tells Redis clients the address of a live node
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
//! | `connection` | the commands of one client |
//! | `queries`, `events` | `SENTINEL` and `INFO`; subscriptions and their messages |
//! | `steering` | makes go-redis listen to a Sentinel on another node than its own |

mod connection;
mod directory;
mod events;
mod monitor;
mod queries;
mod steering;

pub use connection::{SentinelClient, SentinelConnection};

use directory::Directory;
use flotilla_gateway::Gateway;
use flotilla_protocol::sentinel::{Announcement, Observation};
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
}

/// The state that all threads share.
pub struct Sentinel {
    directory: Mutex<Directory>,
    /// Unlike a `watch` channel, it wakes its tasks in a fixed order, as the simulation needs.
    changes: Notify,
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
        });
        Sentinel { directory: Mutex::new(directory), changes: Notify::new() }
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
