//! A client increments its own counters in different ways. Each increment takes effect once and
//! gets its own reply, whatever the clocks do.

use super::{Client, eval, words};
use crate::calls::COUNTERS;
use flotilla_api::redis::Value;
use flotilla_types::Outcome;
use std::cell::Cell;

const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";
/// Its commit usually has two shards.
const INCREMENT_BOTH: &str = "redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[1])";
const INCREMENTS: usize = 4;

/// A key with one writer, and the range of its possible values. Writes with an unknown outcome
/// widen the range, and may take effect at any later time.
#[derive(Debug)]
pub(in crate::calls) struct Counter {
    name: String,
    lowest: Cell<i64>,
    highest: Cell<i64>,
}

impl Counter {
    pub(in crate::calls) fn new(name: String) -> Counter {
        Counter { name, lowest: Cell::new(0), highest: Cell::new(0) }
    }

    /// Returns whether the increment was acknowledged. If it is dropped, its outcome is unknown.
    pub(in crate::calls) async fn increment(&self, client: &Client) -> bool {
        let Counter { name, lowest, highest } = self;
        let port = &client.port;
        let command = match port.below(4) {
            0 => words(&format!("INCR {name}")),
            1 => eval(INCREMENT, &format!("1 {name}")),
            _ => eval(INCREMENT_BOTH, &format!("2 {name} counter/{}", port.below(16))),
        };
        highest.update(|count| count + 1);
        let result = client.run(vec![command]).await;
        match result.as_deref() {
            Ok(&[Value::Integer(count)]) if lowest.get() < count && count <= highest.get() => {
                lowest.set(count);
            }
            Ok(reply) => client.calls.fail(COUNTERS, format!("{self:?} got {reply:?}")),
            Err(Outcome::Unknown) => {}
            Err(Outcome::NotApplied) => highest.update(|count| count - 1),
        }
        result.is_ok()
    }
}

pub(super) async fn step(client: &Client) {
    let counter = Counter::new(client.new_name("counter"));
    for _ in 0..INCREMENTS {
        counter.increment(client).await;
        if client.calls.is_ending.get() {
            return;
        }
        client.port.sleep_up_to(100).await;
    }
}
