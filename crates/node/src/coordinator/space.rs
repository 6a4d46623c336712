//! Limits the memory for the values that transactions return.
//!
//! A shard refuses a part whose values exceed the space that it was given, before anything takes effect. The first try has little
//! space, so that many can run. Those that need more take turns.

use super::client::Client;
use flotilla_types::Instant;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// For first tries, which rarely use their space, and for later ones, which must fit into the queue of a link.
const POOL_BYTES: [usize; 2] = [256 << 20, 32 << 20];

#[derive(Debug, Default)]
pub(super) struct Space([Pool; 2]);

#[derive(Debug, Default)]
struct Pool {
    reserved: Arc<AtomicUsize>,
    waiting: VecDeque<Client>,
}

/// Counts until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation(Arc<AtomicUsize>, usize);

impl Space {
    pub(super) fn push(&mut self, client: Client) {
        self.0[usize::from(client.has_grown)].waiting.push_back(client);
    }

    /// The next client that can start, with its reservation. A single one may exceed its pool.
    pub(super) fn pop(&mut self) -> Option<Client> {
        self.0.iter_mut().zip(POOL_BYTES).find_map(|(pool, limit)| {
            let reserved = pool.reserved.load(Relaxed);
            let mut client = pool.waiting.pop_front_if(|client| reserved == 0 || reserved + client.space <= limit)?;
            pool.reserved.fetch_add(client.space, Relaxed);
            client.reservation = Some(Reservation(Arc::clone(&pool.reserved), client.space));
            Some(client)
        })
    }

    /// Takes the clients that have too little time left. Starting them would only turn a certain outcome into an unknown one.
    pub(super) fn take_late(&mut self, now: Instant) -> VecDeque<Client> {
        let mut late = VecDeque::new();
        for pool in &mut self.0 {
            for client in std::mem::take(&mut pool.waiting) {
                if client.start_by <= now { late.push_back(client) } else { pool.waiting.push_back(client) }
            }
        }
        late
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}
