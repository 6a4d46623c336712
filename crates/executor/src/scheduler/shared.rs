//! The state that the executors of a node share, so that its limits hold for all of them together.

use super::cache::Cache;
use super::flights::AllFlights;
use super::slow_thread::SlowThread;
use crate::pools::CallPools;
use crate::{Options, Stats};
use std::sync::{Arc, Mutex};

/// Each executor of a node gets a clone.
#[derive(Clone)]
pub struct SharedState {
    pub(super) stats: Arc<Stats>,
    pub(super) waiting: CallPools,
    pub(super) gains: CallPools,
    pub(super) cache: Cache,
    pub(super) flights: Arc<Mutex<AllFlights>>,
    pub(super) slow_thread: Arc<Mutex<SlowThread>>,
    pub(super) next_micros: Arc<Mutex<u64>>,
}

impl SharedState {
    pub fn new(options: &Options, stats: Arc<Stats>) -> SharedState {
        SharedState {
            stats,
            waiting: CallPools::new(options.waiting_bytes_max, options.waiting_bytes_max),
            gains: CallPools::new(options.waiting_bytes_max, options.fetch_bytes_max),
            cache: Cache::new(options.cache_bytes_max),
            flights: Arc::default(),
            slow_thread: Arc::default(),
            next_micros: Arc::default(),
        }
    }
}
