//! Limits the memory for the values that transactions return.
//!
//! A shard refuses a part whose values exceed the space that it was given, before anything takes
//! effect. The first try has little space, so that many can run. Those that need more take turns,
//! and wait while too many of their values have not reached the clients. Large results have their
//! own pool, so that a client that reads one slowly delays only other large results.
//!
//! No pool is larger than the share of replies in the memory budget.

use super::client::Client;
use crate::memory::MemoryBudget;
use bytes::Bytes;
use flotilla_types::{Instant, OperationResult, Transaction, VALUE_BYTES_DEFAULT_MAX};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A transaction with more space is large. All medium results of a Redis pipeline must fit into
/// their pool together.
const MEDIUM_BYTES_MAX: usize = 1 << 20;

/// First tries rarely use their space. Later ones must fit into the queue of a link.
const FIRST: Limits = Limits { reserved_bytes: 256 << 20, total_bytes: usize::MAX };
const MEDIUM: Limits = Limits { reserved_bytes: 16 << 20, total_bytes: 32 << 20 };
const LARGE: Limits = Limits { reserved_bytes: 32 << 20, total_bytes: 128 << 20 };

struct Limits {
    /// For running transactions. A single one may have more, up to the limit of its results.
    reserved_bytes: usize,
    /// For these and the returned values.
    total_bytes: usize,
}

impl Limits {
    fn within(self, memory: &MemoryBudget) -> Limits {
        Limits {
            reserved_bytes: self.reserved_bytes.min(memory.reply_bytes),
            total_bytes: self.total_bytes.min(memory.reply_bytes),
        }
    }
}

/// The limit for values that were returned and not dropped yet, by the share of replies. A Redis
/// pipeline keeps them until its slowest shard answers, and an HTTP response until they are sent.
pub fn returned_bytes_max(reply_bytes: usize) -> usize {
    LARGE.total_bytes.min(reply_bytes)
}

/// The limit for the values of a transaction that has several gets.
pub(super) fn result_bytes_max(memory: &MemoryBudget) -> usize {
    memory.reply_bytes.clamp(VALUE_BYTES_DEFAULT_MAX, Transaction::RESULT_BYTES_MAX)
}

#[derive(Debug, Default)]
pub(super) struct Space {
    first: Pool,
    medium: Pool,
    large: Pool,
}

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

/// Space for a running transaction. Dropping it frees the space.
#[derive(Debug)]
pub(super) struct Permit {
    counts: Arc<Counts>,
    bytes: usize,
}

/// A value that occupies space until it is dropped.
struct Returned {
    counts: Arc<Counts>,
    value: Bytes,
}

impl Space {
    pub(super) fn push(&mut self, client: Client) {
        let pool = match client.space {
            _ if !client.has_grown => &mut self.first,
            ..=MEDIUM_BYTES_MAX => &mut self.medium,
            _ => &mut self.large,
        };
        pool.waiting.push_back(client);
    }

    /// The next client that can start, with its permit.
    pub(super) fn pop(&mut self, memory: &MemoryBudget) -> Option<Client> {
        self.first
            .pop(FIRST.within(memory))
            .or_else(|| self.medium.pop(MEDIUM.within(memory)))
            .or_else(|| self.large.pop(LARGE.within(memory)))
    }

    /// Takes the clients that have too little time left. Starting them would only turn a certain
    /// outcome into an unknown one.
    pub(super) fn take_late(&mut self, now: Instant) -> VecDeque<Client> {
        let mut late = VecDeque::new();
        for pool in [&mut self.first, &mut self.medium, &mut self.large] {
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

impl Pool {
    fn pop(&mut self, limits: Limits) -> Option<Client> {
        let reserved = self.counts.reserved.load(Relaxed);
        let total = reserved + self.counts.returned.load(Relaxed);
        let mut client = self.waiting.pop_front_if(|client| {
            let can_run = reserved == 0 || reserved + client.space <= limits.reserved_bytes;
            let can_return = total == 0 || total + client.known_bytes() <= limits.total_bytes;
            can_run && can_return
        })?;
        self.counts.reserved.fetch_add(client.space, Relaxed);
        let counts = Arc::clone(&self.counts);
        client.permit = Some(Permit { counts, bytes: client.space });
        Some(client)
    }
}

impl Permit {
    pub(super) fn pass_to(self, results: &mut [OperationResult]) {
        for result in results {
            if let OperationResult::Value { value, .. } = result {
                self.counts.returned.fetch_add(value.len(), Relaxed);
                let counts = Arc::clone(&self.counts);
                *value = Bytes::from_owner(Returned { counts, value: std::mem::take(value) });
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.counts.reserved.fetch_sub(self.bytes, Relaxed);
    }
}

impl AsRef<[u8]> for Returned {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

impl Drop for Returned {
    fn drop(&mut self) {
        self.counts.returned.fetch_sub(self.value.len(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, context};
    use crate::protocol::request::{Failure, FailureReason};
    use crate::turn::Turn;
    use crate::turn::effect::{ReplyTo, Waiter};
    use crate::turn::event::Ticket;
    use flotilla_types::{Key, Operation, Tag, Version};

    fn reader_of(gets: usize, bytes: usize, memory: &MemoryBudget) -> Result<Client, Failure> {
        let waiter = Waiter::new(ReplyTo::Local(Ticket(0)), at(10).instant);
        let get = Operation::Get(Key::new("k").expect("short"));
        let mut client = Client::new(waiter, Transaction::of(vec![get; gets]), &context());
        client.grow(bytes, memory)?;
        Ok(client)
    }

    #[test]
    fn small_budget_limits_results_but_allows_any_single_value() {
        let small = MemoryBudget::of(200 << 20);
        assert!(reader_of(2, 10 << 20, &small).is_ok());
        let failure = reader_of(2, 16 << 20, &small).expect_err("more than the share");
        assert_eq!(failure.reason, FailureReason::TooLarge);
        assert!(failure.detail.contains("--memory-bytes"), "{failure:?}");
        assert!(reader_of(1, 16 << 20, &small).is_ok());
        assert!(reader_of(8, 64 << 20, &MemoryBudget::default()).is_ok());
    }

    #[test]
    fn only_large_values_wait_until_earlier_ones_are_dropped() {
        assert_large_values_at_once(&MemoryBudget::default(), 16);
        assert_large_values_at_once(&MemoryBudget::of(500 << 20), 3);
        assert_large_values_at_once(&MemoryBudget::of(100 << 20), 1);
    }

    fn assert_large_values_at_once(memory: &MemoryBudget, count: usize) {
        let reader_of = |bytes| reader_of(1, bytes, memory).expect("one value fits");
        let mut space = Space::default();
        let mut turn = Turn::default();
        let value = Bytes::from(vec![0; 8 << 20]);
        for _ in 0..20 {
            space.push(reader_of(value.len()));
        }
        while let Some(client) = space.pop(memory) {
            let result = OperationResult::Value {
                version: Version(1),
                tag: Tag::STRING,
                value: value.clone(),
                expires_at: None,
            };
            client.succeed(true, [vec![result]].into_iter(), &mut turn);
        }
        assert_eq!(turn.effects.replies.len(), count);
        space.push(reader_of(100_000));
        assert_eq!(space.pop(memory).map(|client| client.known_bytes()), Some(100_000));
        turn.effects.replies.clear();
        assert!(space.pop(memory).is_some());
    }
}
