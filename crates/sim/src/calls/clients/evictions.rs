//! Overfills a cache beside a database with the same keys. Only the cache may lose keys, and only
//! in the version that a leader has seen.

use super::{Client, words};
use crate::calls::{Calls, EVICTIONS};
use crate::checkers::Violation;
use crate::feeds::Truth;
use flotilla_gateway::requests;
use flotilla_protocol::admin::{AdminAction, AdminRequest};
use flotilla_protocol::databases::Limit;
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_types::{Slots, Space};
use std::collections::BTreeMap;
use std::time::Duration;

const CACHE: u8 = 5;
const BYTES_MAX: u64 = 600;

pub(super) async fn step(client: &Client) {
    let port = &client.port;
    if port.below(2) == 0 {
        let limit = (port.below(16) > 0).then_some(Limit { bytes_max: BYTES_MAX, is_cache: true });
        let action = AdminAction::SetLimit {
            database: Space::database(CACHE).expect("a database"),
            limit,
            is_cache_allowed: true,
        };
        drop(
            requests::admin(AdminRequest { action, dry_run: false, token: None })
                .send(&**port, Duration::from_secs(1)),
        );
    }
    let value = "v".repeat(20 + port.below(100) as usize);
    let mut commands = vec![words(&format!("SELECT {}", CACHE + u8::from(port.below(5) == 0)))];
    // The checker `index rows` then follows the evictions of hashes.
    if port.below(4) == 0 {
        commands.push(words("FT.CREATE hashes PREFIX 1 hash/ SCHEMA 0 TAG 1 TAG"));
        commands.push(words("FT.SEARCH hashes @0:{vv*} NOCONTENT TIMEOUT 1000"));
    }
    for _ in 0..3 {
        let [key, other] = [(); 2].map(|()| port.below(6));
        commands.push(words(&match port.below(6) {
            0 => format!("HSET hash/{key} a {value} b {value} c {value} {other} {value}"),
            1 => format!("COPY hash/{key} hash/copy REPLACE"),
            2 => format!("MSET text/{key} {value} text/{other} {value}"),
            3 => format!("GET text/{key}"),
            _ => format!("SET text/{key} {value}"),
        }));
    }
    // The second round meets the evictions that the first one has caused.
    for _ in 0..2 {
        let _ = client.run(commands.clone()).await;
    }
    port.sleep_up_to(500).await;
}

pub(in crate::calls) fn check(calls: &Calls, truth: &Truth) -> Result<(), Violation> {
    let mut versions = BTreeMap::new();
    for (_, KeyChange { kind, key, version, .. }, _) in truth.after(Slots::ALL, Position(0)) {
        let before = versions.insert(key, *version).unwrap_or_default();
        if *kind != ChangeKind::Evict {
            continue;
        }
        if key.space().number() != CACHE {
            return Err(Violation::new(
                EVICTIONS,
                format!("{key} was evicted, but is in no cache"),
            ));
        }
        if !calls.candidates.borrow().contains(&(key.clone(), before)) {
            return Err(Violation::new(
                EVICTIONS,
                format!("{key} was evicted although it was just written"),
            ));
        }
    }
    Ok(())
}
