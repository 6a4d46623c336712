//! Limits the memory for the values that transactions return.
//!
//! A shard refuses a part whose values exceed the space that it was given, before anything takes effect. The first try has little
//! space, so that many can run. Those that need more take turns, and wait while too many of their values have not reached the clients.

use super::client::Client;
use bytes::Bytes;
use flotilla_types::{Instant, OperationResult};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// For first tries, which rarely use their space, and for later ones, which must fit into the queue of a link.
const POOL_BYTES: [usize; 2] = [256 << 20, 32 << 20];
/// Values that were returned and not dropped yet. A Redis pipeline keeps them until its slowest shard answers.
pub const RETURNED_BYTES_MAX: usize = 128 << 20;

#[derive(Debug, Default)]
pub(super) struct Space([Pool; 2]);

#[derive(Debug, Default)]
struct Pool {
    counts: Arc<Counts>,
    waiting: VecDeque<Client>,
}

#[derive(Debug, Default)]
struct Counts {
    reserved: AtomicUsize,
    returned: AtomicUsize,
}

/// Counts until it is dropped.
#[derive(Debug)]
pub(super) struct Reservation(Arc<Counts>, usize);

/// A value that counts until it is dropped.
struct Returned(Arc<Counts>, Bytes);

impl Space {
    pub(super) fn push(&mut self, client: Client) {
        self.0[usize::from(client.has_grown)].waiting.push_back(client);
    }

    /// The next client that can start, with its reservation. A single one may exceed its pool.
    pub(super) fn pop(&mut self) -> Option<Client> {
        self.0.iter_mut().zip(POOL_BYTES).find_map(|(pool, limit)| {
            if pool.counts.returned.load(Relaxed) > RETURNED_BYTES_MAX {
                return None;
            }
            let reserved = pool.counts.reserved.load(Relaxed);
            let mut client = pool
                .waiting
                .pop_front_if(|client| reserved == 0 || reserved + client.space <= limit)?;
            pool.counts.reserved.fetch_add(client.space, Relaxed);
            client.reservation = Some(Reservation(Arc::clone(&pool.counts), client.space));
            Some(client)
        })
    }

    /// Takes the clients that have too little time left. Starting them would only turn a certain outcome into an unknown one.
    pub(super) fn take_late(&mut self, now: Instant) -> VecDeque<Client> {
        let mut late = VecDeque::new();
        for pool in &mut self.0 {
            for client in std::mem::take(&mut pool.waiting) {
                if client.start_by <= now {
                    late.push_back(client)
                } else {
                    pool.waiting.push_back(client)
                }
            }
        }
        late
    }
}

impl Reservation {
    pub(super) fn pass_to(self, results: &mut [OperationResult]) {
        for result in results {
            if let OperationResult::Value { value, .. } = result {
                self.0.returned.fetch_add(value.len(), Relaxed);
                *value = Bytes::from_owner(Returned(Arc::clone(&self.0), std::mem::take(value)));
            }
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.reserved.fetch_sub(self.1, Relaxed);
    }
}

impl AsRef<[u8]> for Returned {
    fn as_ref(&self) -> &[u8] {
        &self.1
    }
}

impl Drop for Returned {
    fn drop(&mut self) {
        self.0.returned.fetch_sub(self.1.len(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::{ReplyTo, Waiter};
    use crate::event::Ticket;
    use crate::fixtures::{at, context};
    use crate::turn::Turn;
    use flotilla_types::{Key, Operation, Transaction, Version};

    #[test]
    fn large_values_wait_until_earlier_ones_are_dropped() {
        let (mut space, mut turn, value) =
            (Space::default(), Turn::default(), Bytes::from(vec![0; 8 << 20]));
        for ticket in 0..20 {
            let waiter = Waiter { to: ReplyTo::Local(Ticket(ticket)), expires: at(10).instant };
            let mut client = Client::new(
                waiter,
                Transaction::of(vec![Operation::Get(Key::new("k").expect("short"))]),
                &context(),
            );
            client.grow(value.len()).expect("it fits");
            space.push(client);
        }
        while let Some(client) = space.pop() {
            let result = OperationResult::Value {
                version: Version(1),
                value: value.clone(),
                expires_at: None,
            };
            client.succeed(true, [vec![result]].into_iter(), &mut turn);
        }
        assert_eq!(turn.effects.replies.len(), RETURNED_BYTES_MAX / value.len() + 1);
        turn.effects.replies.clear();
        assert!(space.pop().is_some());
    }
}
