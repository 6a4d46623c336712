//! The load generator: many connections on one thread.
//!
//! In a closed loop, each connection sends its next request after the last response. In an open
//! loop, requests are due at a fixed rate, and latency counts from the time when a request was due.
//! So a stall affects all requests that it delayed (coordinated omission).
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

mod batches;
pub mod chaos_clients;
mod keys;
mod pace;
pub mod process_cpu;
mod report;
mod request;
mod run;
mod transport;

pub use batches::BatchSizes;
pub use keys::{Distribution, KeyChooser, ShardMap, key_of};
pub use report::{LatencyMs, LoadReport};
pub use request::{Protocol, Requests};
pub use run::{LoadError, preload, preload_over, run, run_over};
pub use transport::Transport;

use flotilla_api::Token;
use flotilla_client::Authorities;
use flotilla_types::Rng;
use std::net::SocketAddr;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct LoadPlan {
    /// The connections are spread over these servers.
    pub targets: Vec<SocketAddr>,
    pub protocol: Protocol,
    /// The total for all targets.
    pub connections: usize,
    /// The rate of an open loop. `None` means a closed loop.
    pub rate_per_s: Option<f64>,
    pub duration: Duration,
    /// Ends the run early after this many requests.
    pub operations_max: Option<u64>,
    /// Load before the measurement.
    pub warmup: Duration,
    /// The rest are writes.
    pub read_percent: u8,
    pub key_count: u64,
    pub distribution: Distribution,
    pub value_bytes: usize,
    /// Each key gets its own value, so that a store cannot compress them. Only for HTTP puts.
    pub has_distinct_values: bool,
    /// Sends each request to the leader of the key's shard.
    pub leaders: Option<ShardMap>,
    pub token: Option<Token>,
    /// For HTTPS.
    pub authorities: Option<Authorities>,
    pub seed: u64,
}

pub fn fill_randomly(value: &mut [u8], rng: &mut Rng) {
    for part in value.chunks_mut(8) {
        part.copy_from_slice(&rng.next_u64().to_le_bytes()[..part.len()]);
    }
}

impl LoadPlan {
    /// The value of all writes: random, printable bytes.
    pub fn value(&self) -> Vec<u8> {
        let mut rng = Rng::new(self.seed);
        (0..self.value_bytes).map(|_| b'!' + rng.below(94) as u8).collect()
    }
}

/// A short run.
#[cfg(test)]
pub(crate) fn plan_for(target: SocketAddr) -> LoadPlan {
    LoadPlan {
        targets: vec![target],
        protocol: Protocol::Flotilla,
        connections: 1,
        rate_per_s: None,
        duration: Duration::from_secs(20),
        operations_max: Some(1500),
        warmup: Duration::ZERO,
        read_percent: 50,
        key_count: 100,
        distribution: Distribution::Zipfian,
        value_bytes: 10,
        has_distinct_values: false,
        leaders: None,
        token: None,
        authorities: None,
        seed: 1,
    }
}
