//! The writers of a database with a limit or a lagging index may wait long at their shards, and
//! keep their memory meanwhile. So once the running requests of such a database have their part of
//! it, the node waits before it reads further ones. Incomplete requests do not count, so a slow
//! client stops no other.

use crate::{Gateway, timeout_at, yield_once};
use flotilla_types::{Permit, Pool, Space};
use std::time::Duration;
use tokio::sync::Mutex;

/// The number of connections limits smaller requests, and most reads are among them.
const COUNTED_BYTES_MIN: usize = 1 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub struct DatabaseLanes(Vec<Lane>);

#[derive(Debug)]
pub struct Lane {
    running: Pool,
    /// The first waiter has it.
    turn: Mutex<()>,
}

impl DatabaseLanes {
    pub(crate) fn new(bytes_each: usize) -> DatabaseLanes {
        DatabaseLanes(
            Space::databases()
                .map(|_| Lane { running: Pool::new(bytes_each), turn: Mutex::new(()) })
                .collect(),
        )
    }

    /// `None` if a request of this size needs none.
    #[inline]
    pub fn of(&self, database: Space, bytes: usize, node: &dyn Gateway) -> Option<&Lane> {
        let may_wait = || {
            node.limit_of(database).is_some()
                || node.has_lagging_index(&|scope| scope.database == database)
        };
        (bytes >= COUNTED_BYTES_MIN && may_wait()).then(|| &self.0[database.index()])
    }
}

impl Lane {
    /// After `time_max`, the request meets only the limits of the whole node.
    pub async fn wait_for_room(&self, time_max: Duration, node: &dyn Gateway) {
        let room = async {
            let _turn = self.turn.lock().await;
            // The previous waiter first reads the rest of its request.
            yield_once().await;
            while self.is_full() {
                node.sleep(POLL_INTERVAL).await;
            }
        };
        timeout_at(node, node.now() + time_max, room).await;
    }

    pub fn is_full(&self) -> bool {
        self.running.is_full()
    }

    pub fn charge(&self, bytes: usize) -> Permit {
        self.running.charge(bytes)
    }
}
