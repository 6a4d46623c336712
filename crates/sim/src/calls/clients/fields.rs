//! Lets the fields of hashes expire. None may return, none without a deadline may be lost, and the
//! background must remove those of a key that no client uses any more.

use super::{Client, eval, strings, words};
use crate::calls::FIELDS;
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_protocol::watch::KeyChange;
use flotilla_types::{FieldTimes, Key, Timestamp};
use futures_util::future::join;
use std::collections::BTreeMap;

/// Adds `ARGV[1]` fields with three deadlines, and checks that all views of the hash agree.
const SCRIPT: &str = r"
local function run(name, ...) return redis.call(name, KEYS[1], ...) end
for i = 1, tonumber(ARGV[1]) do
  run('HSETEX', 'PXAT', ARGV[2] + i % 3 * 300, 'FIELDS', 1, 'f' .. (ARGV[2] + i) % 20, i)
end
local fields = run('HKEYS')
assert(#fields == run('HLEN') and (#fields > 0) == (run('EXISTS') == 1))
assert(#fields == #run('HSCAN', 0, 'COUNT', 99, 'NOVALUES')[2])
for _, field in ipairs(fields) do
  local ttl = run('HPTTL', 'FIELDS', 1, field)[1]
  assert(ttl > 0 or ttl == -1)
end";

pub(super) async fn step(client: &Client) {
    let port = &client.port;
    if port.below(2) == 0 {
        change_shared_hash(client).await;
    } else {
        persist_at_deadline(client).await;
    }
    port.sleep_up_to(1_000).await;
}

async fn change_shared_hash(client: &Client) {
    let port = &client.port;
    let key = format!("fields/{}", port.below(3));
    let deadline = port.time().0 + port.below(500);
    let fill = eval(SCRIPT, &format!("1 {key} {} {deadline}", port.below(16)));
    let next = match port.below(6) {
        0 => format!("RENAME {key} {}", client.new_name("fields/left")),
        1 => format!("COPY {key} {key} DB 1 REPLACE"),
        2 => format!("PEXPIRE {key} {}", 1 + port.below(900)),
        3 => format!("HSET {key} f{} lasting", port.below(20)),
        _ => format!("HRANDFIELD {key}"),
    };
    let _ = client.run(vec![fill, words(&next)]).await;
}

/// A reader races with a client that saves a field at the last moment. Only one can be right.
async fn persist_at_deadline(client: &Client) {
    let port = &client.port;
    let key = client.new_name("fields/own");
    let deadline = port.time().0 + port.below(100);
    let create = vec![
        words(&format!("HSET {key} lasting 1")),
        words(&format!("HSETEX {key} PXAT {deadline} FIELDS 1 raced 1")),
        words(&format!("HSETEX {key} PXAT {} FIELDS 1 left 1", deadline + 2_000)),
    ];
    if client.run_multi(create).await.is_err() {
        return;
    }
    port.sleep_up_to(60).await;
    let reader = client.listener.connect();
    let has_field = async || {
        port.sleep_up_to(20).await;
        let replies = reader.run(vec![words(&format!("HKEYS {key}"))]).await.ok()?;
        let has = |name: &str| strings(&replies[0]).into_iter().any(|field| field == name);
        if !has("lasting") {
            client.calls.fail(FIELDS, format!("{key} has lost a field without a deadline"));
        }
        Some(has("raced"))
    };
    let persist = client.run(vec![words(&format!("HPERSIST {key} FIELDS 1 raced"))]);
    let (persisted, during) = join(persist, has_field()).await;
    let after = has_field().await;
    let is_saved = persisted == Ok(vec![Value::Array(vec![Value::Integer(1)])]);
    let was_gone = during == Some(false) || after == Some(false);
    if was_gone && (is_saved || after == Some(true)) {
        let detail =
            format!("{key}: reads got {during:?} and {after:?}, and HPERSIST {persisted:?}");
        client.calls.fail(FIELDS, detail);
    }
}

/// All deadlines of the workload are short, unless they come from a clock that was ahead.
pub(in crate::calls) fn find_unpurged(
    rows: &BTreeMap<Key, KeyChange>,
    now: Timestamp,
) -> Option<String> {
    let soon = Timestamp(now.0 + 5_000);
    rows.values().find_map(|row| {
        let due = FieldTimes::of(row.tag, &row.value).due().filter(|due| *due <= soon)?;
        Some(format!("{} is not purged, although it was due at {due:?}", row.key))
    })
}
