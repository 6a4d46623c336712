//! Counts the keys of each database for `INFO`.

use crate::RedisServer;
use flotilla_listener::counts::count_keys;
use flotilla_protocol::counts::DatabaseCounts;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// `INFO` must answer while a shard is down.
pub(super) const INFO_TIME_MAX: Duration = Duration::from_millis(200);
/// `INFO` counts the keys at most this often.
const INFO_INTERVAL: Duration = Duration::from_millis(500);

/// The number of keys that `INFO` shows.
#[derive(Default)]
pub(super) struct KeyCount(Mutex<LastCount>);

#[derive(Default)]
struct LastCount {
    /// `None` if the count failed.
    keys: Option<DatabaseCounts>,
    began: Option<Instant>,
}

impl KeyCount {
    pub(super) fn get(&self) -> Option<DatabaseCounts> {
        self.lock().keys
    }

    /// Counts again, unless another count began recently.
    pub(super) async fn refresh(&self, server: &RedisServer) {
        if self.lock().began.is_some_and(|began| began.elapsed() < INFO_INTERVAL) {
            return;
        }
        self.lock().began = Some(Instant::now());
        let keys = match server.node.admission().admit() {
            Ok(_permit) => count_keys(&server.node, INFO_TIME_MAX).await,
            Err(_) => None,
        };
        self.lock().keys = keys;
    }

    fn lock(&self) -> MutexGuard<'_, LastCount> {
        self.0.lock().expect("no thread panics with this lock")
    }
}
