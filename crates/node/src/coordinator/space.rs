//! Limits the memory for the values that transactions return.
//!
//! A shard refuses a part whose values exceed the space that it was given, before anything takes
//! effect. The first try has little space, so that many can run. Those that need more take turns,
//! and wait while too many of their values have not reached the clients. Large results have their
//! own pool, so that a client that reads one slowly delays only other large results.

use super::client::Client;
use crate::memory::MemoryBudget;
use flotilla_types::{Instant, OperationResult, Permit, Pool};
use std::collections::VecDeque;

/// A transaction with more space is large. All medium results of a Redis pipeline must fit into
/// their pool together.
const MEDIUM_BYTES_MAX: usize = 1 << 20;

/// First tries rarely use their space. Later ones must fit into the queue of a link.
const MEDIUM_RUNNING_BYTES_MAX: usize = 16 << 20;
const LARGE_RUNNING_BYTES_MAX: usize = 32 << 20;

#[derive(Debug)]
pub(super) struct Space {
    first: Lane,
    medium: Lane,
    large: Lane,
}

#[derive(Debug)]
struct Lane {
    /// The space of running transactions.
    running: Pool,
    /// Values that were returned, and not dropped yet. Its limit also covers `running`.
    returned: Pool,
    waiting: VecDeque<Client>,
}

/// The permit of a running transaction, and the pool for its values.
#[derive(Debug)]
pub(super) struct Grant {
    _running: Permit,
    returned: Pool,
}

impl Default for Space {
    fn default() -> Space {
        Space::new(&MemoryBudget::default())
    }
}

impl Space {
    pub(super) fn new(memory: &MemoryBudget) -> Space {
        let lane = |bytes_max: usize, running_bytes_max: usize| Lane {
            running: Pool::new(bytes_max.min(running_bytes_max)),
            returned: Pool::new(bytes_max),
            waiting: VecDeque::new(),
        };
        Space {
            first: lane(memory.first_result_bytes(), usize::MAX),
            medium: lane(memory.medium_result_bytes(), MEDIUM_RUNNING_BYTES_MAX),
            large: lane(memory.large_result_bytes(), LARGE_RUNNING_BYTES_MAX),
        }
    }

    pub(super) fn push(&mut self, client: Client) {
        // Small transactions must not wait behind a first try that needs most of the lane.
        let first_bytes_max = MEDIUM_BYTES_MAX.max(self.first.running.bytes_max() / 2);
        let lane = match client.space {
            bytes if !client.has_grown && bytes <= first_bytes_max => &mut self.first,
            ..=MEDIUM_BYTES_MAX => &mut self.medium,
            _ => &mut self.large,
        };
        lane.waiting.push_back(client);
    }

    /// The next client that can start, with its permit.
    pub(super) fn pop(&mut self) -> Option<Client> {
        self.first.pop().or_else(|| self.medium.pop()).or_else(|| self.large.pop())
    }

    /// Takes the clients that have too little time left. Starting them would only turn a certain
    /// outcome into an unknown one.
    pub(super) fn take_late(&mut self, now: Instant) -> VecDeque<Client> {
        let mut late = VecDeque::new();
        for lane in [&mut self.first, &mut self.medium, &mut self.large] {
            for client in std::mem::take(&mut lane.waiting) {
                if client.start_by <= now {
                    late.push_back(client)
                } else {
                    lane.waiting.push_back(client)
                }
            }
        }
        late
    }
}

impl Lane {
    fn pop(&mut self) -> Option<Client> {
        let next = self.waiting.front_mut()?;
        let total = self.running.used() + self.returned.used();
        if total > 0 && total + next.known_bytes() > self.returned.bytes_max() {
            return None;
        }
        let running = self.running.reserve(next.space)?;
        next.permit = Some(Grant { _running: running, returned: self.returned.clone() });
        self.waiting.pop_front()
    }
}

impl Grant {
    pub(super) fn pass_to(self, results: &mut [OperationResult]) {
        for result in results {
            if let OperationResult::Value { value, .. } = result {
                *value = self.returned.charge(value.len()).attach_always(std::mem::take(value));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, context};
    use crate::turn::Turn;
    use crate::turn::effect::{ReplyTo, Waiter};
    use crate::turn::event::ReplyId;
    use bytes::Bytes;
    use flotilla_protocol::request::{Failure, FailureReason};
    use flotilla_types::{Key, Operation, Tag, Transaction, Version};

    fn reader_of(gets: usize, bytes: usize, memory: &MemoryBudget) -> Result<Client, Failure> {
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(0)), at(10).instant);
        let get = Operation::Get(Key::new("k").expect("short"));
        let mut client = Client::new(waiter, Transaction::of(vec![get; gets]), &context());
        client.grow(bytes, memory)?;
        Ok(client)
    }

    #[test]
    fn first_try_of_many_gets_keeps_the_limit_and_delays_no_small_one() {
        let mut cx = context();
        cx.config.memory = MemoryBudget::of(614 << 20);
        let mut space = Space::new(&cx.config.memory);
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(0)), at(10).instant);
        let get = Operation::Get(Key::new("k").expect("short"));
        for gets in [200_000, 200_000, 2] {
            space.push(Client::new(waiter.clone(), Transaction::of(vec![get.clone(); gets]), &cx));
        }
        let started: Vec<Client> = std::iter::from_fn(|| space.pop()).collect();
        assert_eq!(started.len(), 2);
        assert!(started[0].space < MEDIUM_BYTES_MAX);
        assert!(started[1].space <= cx.config.memory.result_bytes_max());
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
        let mut space = Space::new(memory);
        let mut turn = Turn::default();
        let value = Bytes::from(vec![0; 8 << 20]);
        for _ in 0..20 {
            space.push(reader_of(value.len()));
        }
        while let Some(client) = space.pop() {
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
        assert_eq!(space.pop().map(|client| client.known_bytes()), Some(100_000));
        turn.effects.replies.clear();
        assert!(space.pop().is_some());
    }
}
