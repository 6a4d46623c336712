//! The writers of a database with a limit may wait long at their shards, and keep their memory
//! meanwhile. So each such database gets only a part of it. Further writers wait before the node
//! reads their requests.

use crate::{Gateway, timeout_at};
use flotilla_types::Space;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size of a request is not known in advance, so each counts in whole units.
const UNIT_BYTES: usize = 64 << 10;
/// Clients that stop within a request must not stop the others forever.
const WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct DatabaseLanes {
    units: usize,
    lanes: Vec<Arc<Semaphore>>,
}

#[derive(Debug)]
pub struct LanePermit {
    _units: Option<OwnedSemaphorePermit>,
}

impl DatabaseLanes {
    pub(crate) fn new(bytes_each: usize) -> DatabaseLanes {
        let units = bytes_each.div_ceil(UNIT_BYTES);
        DatabaseLanes {
            units,
            lanes: Space::databases().map(|_| Arc::new(Semaphore::new(units))).collect(),
        }
    }

    pub async fn enter(&self, database: Space, bytes: usize, node: &dyn Gateway) -> LanePermit {
        let units = bytes.div_ceil(UNIT_BYTES).min(self.units) as u32;
        let acquired = Arc::clone(&self.lanes[database.index()]).acquire_many_owned(units);
        LanePermit {
            _units: timeout_at(node, node.now() + WAIT_MAX, acquired).await.and_then(Result::ok),
        }
    }
}
