//! A client increments its own counters in different ways. Each increment takes effect once and
//! gets its own reply, whatever the clocks do.

use super::{Client, eval, words};
use crate::calls::COUNTERS;
use flotilla_api::redis::Value;
use flotilla_types::Outcome;

const INCREMENT: &str = "return redis.call('INCR', KEYS[1])";
/// Its commit usually has two shards.
const INCREMENT_BOTH: &str = "redis.call('INCR', KEYS[2]) return redis.call('INCR', KEYS[1])";
const INCREMENTS: usize = 4;

pub(super) async fn step(client: &Client) {
    let port = &client.port;
    let name = client.new_name("counter");
    // Writes with an unknown outcome widen the range, and may take effect at any later time.
    let mut lowest = 0;
    let mut highest = 0;
    for _ in 0..INCREMENTS {
        let command = match port.below(4) {
            0 => words(&format!("INCR {name}")),
            1 => eval(INCREMENT, &format!("1 {name}")),
            _ => eval(INCREMENT_BOTH, &format!("2 {name} counter/{}", port.below(16))),
        };
        match client.run(vec![command]).await.as_deref() {
            Ok(&[Value::Integer(count)]) if lowest < count && count <= highest + 1 => {
                lowest = count;
                highest += 1;
            }
            Ok(reply) => {
                let detail = format!("{name} was {lowest} to {highest}, and then got {reply:?}");
                return client.calls.fail(COUNTERS, detail);
            }
            Err(Outcome::Unknown) => highest += 1,
            Err(Outcome::NotApplied) => {}
        }
        if client.calls.is_ending.get() {
            return;
        }
        port.sleep_up_to(100).await;
    }
}
