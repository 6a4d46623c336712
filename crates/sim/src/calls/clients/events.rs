//! A client subscribes to the events of its own key. It gets those of each command once and in
//! order, or loses its connection.

use super::caches::{LATE_ROUNDS_MAX, ROUND};
use super::{Client, strings, words};
use crate::calls::EVENTS;
use flotilla_gateway::Gateway;

/// Transactions, and the events of `K`. The second key usually has another shard.
const STEPS: [(&str, &str); 4] = [
    ("HSET K a 1 b 2 c 3; HDEL K a b c", "hset hdel del"),
    ("RPUSH K/other a b c d; RENAME K/other K; LPOP K 4", "rename_to lpop del"),
    ("INCR K; APPEND K 1; DEL K", "incrby append del"),
    ("SET K 1; DEL K", "set del"),
];

pub(super) async fn step(client: &Client) {
    let port = &client.port;
    if port.keyspace_events().is_none() {
        return;
    }
    let name = client.new_name("noticed");
    let mut subscriber = client.open();
    if subscriber.ask(&format!("SUBSCRIBE __keyspace@0__:{name}")).await.is_err() {
        return;
    }
    let mut expected = Vec::new();
    for _ in 0..3 {
        let (lines, events) = STEPS[port.below(STEPS.len() as u64) as usize];
        if client
            .run_multi(lines.replace('K', &name).split(';').map(words).collect())
            .await
            .is_err()
        {
            return;
        }
        expected.extend(words(events));
        port.sleep_up_to(500).await;
    }
    let mut received = Vec::new();
    for _ in 0..LATE_ROUNDS_MAX {
        let Some(messages) = subscriber.take_pushes() else { return };
        received.extend(messages.iter().map(|message| strings(message)[2].clone()));
        if received.len() >= expected.len() {
            break;
        }
        port.sleep(ROUND).await;
    }
    if received != expected {
        client.calls.fail(EVENTS, format!("{name} had {received:?} instead of {expected:?}"));
    }
}
