//! Clients cache counters that the clients of all nodes increment. None keeps an old value: it gets
//! the invalidation, or loses its connection.

use super::connection::Connection;
use super::{Client, strings, words};
use crate::calls::CACHES;
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_types::parse_integer;
use std::collections::BTreeMap;
use std::time::Duration;

const KEYS: u64 = 24;
pub(super) const ROUND: Duration = Duration::from_millis(250);
/// How long a watch may lag. Rounds do not count the time in which the process is paused.
pub(super) const LATE_ROUNDS_MAX: u32 = 120;
const OPTIONS: [&str; 4] = ["", "NOLOOP", "BCAST PREFIX cached/", "BCAST PREFIX cached/ NOLOOP"];

struct Cached {
    count: i64,
    late_rounds: u32,
}

struct Counter {
    name: String,
    is_hash: bool,
}

impl Counter {
    fn draw(client: &Client) -> Counter {
        let number = client.port.below(KEYS);
        Counter { name: format!("cached/{number}"), is_hash: number.is_multiple_of(2) }
    }

    async fn increment(&self, client: &Client, connection: &mut Connection<'_>) -> bool {
        let name = &self.name;
        let line =
            if self.is_hash { format!("HINCRBY {name} n 1") } else { format!("INCR {name}") };
        let Some(Ok(Value::Integer(count))) = connection.pipeline(vec![words(&line)]).await.pop()
        else {
            return false;
        };
        let mut counts = client.calls.cached_counts.borrow_mut();
        let highest = counts.entry(name.clone()).or_default();
        *highest = count.max(*highest);
        true
    }

    async fn read(&self, client: &Client, connection: &mut Connection<'_>) -> Option<i64> {
        let name = &self.name;
        let read = if self.is_hash { format!("HGET {name} n") } else { format!("GET {name}") };
        let lines =
            if client.port.below(2) == 0 { vec!["MULTI", &read, "EXEC"] } else { vec![&*read] };
        let reply =
            connection.pipeline(lines.into_iter().map(words).collect()).await.pop()?.ok()?;
        strings(&reply).first().map_or(Some(0), |count| parse_integer(count))
    }
}

pub(super) async fn write(client: &Client) {
    Counter::draw(client).increment(client, &mut client.open()).await;
}

/// The life of one connection.
pub(super) async fn read(client: &Client) {
    let Client { port, calls, .. } = client;
    // With `NOLOOP`, a late write of an earlier connection must not count as its own.
    let client = &client.listener.connect();
    let mut connection = client.open();
    let tracking = format!("CLIENT TRACKING ON {}", OPTIONS[port.below(4) as usize]);
    if connection.ask("HELLO 3").await.is_err() || connection.ask(&tracking).await.is_err() {
        return;
    }
    let mut cache = BTreeMap::new();
    while let Some(pushes) = connection.take_pushes() {
        pushes.iter().for_each(|push| invalidate(&mut cache, push));
        let counter = Counter::draw(client);
        match find_old_value(&mut cache, client) {
            Some((name, LATE_ROUNDS_MAX..)) => {
                return calls.fail(CACHES, format!("after {tracking}, {name} stays old"));
            }
            Some(_) => {}
            None if calls.is_ending.get() => return,
            None if port.below(8) == 0 => {
                cache.remove(&counter.name);
                if !counter.increment(client, &mut connection).await {
                    return;
                }
            }
            None if cache.contains_key(&counter.name) => {}
            None => {
                if let Some(count) = counter.read(client, &mut connection).await {
                    cache.insert(counter.name, Cached { count, late_rounds: 0 });
                }
            }
        }
        port.sleep(ROUND).await;
    }
}

fn invalidate(cache: &mut BTreeMap<String, Cached>, push: &Value) {
    let Value::Push(parts) = push else { panic!("{push:?} is not an invalidation") };
    let keys = strings(&parts[1]);
    cache.retain(|name, _| !keys.is_empty() && keys.iter().all(|key| *key != name));
}

/// Counts a round for each old value. Returns the key with the most.
fn find_old_value(cache: &mut BTreeMap<String, Cached>, client: &Client) -> Option<(String, u32)> {
    let counts = client.calls.cached_counts.borrow();
    let old = cache.iter_mut().filter(|(name, own)| counts.get(*name) > Some(&own.count));
    let counted = old.map(|(name, own)| {
        own.late_rounds += 1;
        (name.clone(), own.late_rounds)
    });
    counted.max_by_key(|(_, rounds)| *rounds)
}
