//! Creates, changes, renames, expires and replaces collections of all types in two databases. No
//! collection may lose a page, and no page may stay without its collection.

use super::{Client, Words, eval, words};
use flotilla_api::redis::Value;
use flotilla_commands::ErrorKind;
use flotilla_commands::collections::summarize;
use flotilla_protocol::watch::KeyChange;
use flotilla_types::{Key, Pages, Purpose};
use std::collections::BTreeMap;

const NAMES: u64 = 4;
const DATABASES: u64 = 2;

/// Adds and removes some items, and then compares their number with the length.
const SCRIPT: &str = r"
local key, count = KEYS[1], tonumber(ARGV[1])
local kind = redis.call('TYPE', key).ok
if kind == 'none' or kind == 'string' then
  redis.call('DEL', key)
  kind = ({'hash', 'list', 'set', 'zset', 'stream'})[ARGV[2] % 5 + 1]
end
local function run(name, ...) return redis.call(name, key, ...) end
for i = 1, count do
  local n = (ARGV[2] + 7 * i) % 24
  local item, other = 'document item ' .. n, 'document item ' .. (n + 1)
  if kind == 'hash' then run('HSET', item, i) run('HDEL', other)
  elseif kind == 'list' then run('LPUSH', item) run('LTRIM', 0, 12)
  elseif kind == 'set' then run('SADD', item) run('SREM', other)
  elseif kind == 'zset' then run('ZADD', i, item) run('ZREM', other)
  else run('XADD', 'MAXLEN', 12, '*', item, i) end
end
if kind == 'hash' then assert(run('HLEN') == #run('HKEYS'))
elseif kind == 'list' then assert(run('LLEN') == #run('LRANGE', 0, -1))
elseif kind == 'set' then assert(run('SCARD') == #run('SMEMBERS'))
elseif kind == 'zset' then assert(run('ZCARD') == #run('ZRANGE', 0, -1))
else assert(run('XLEN') == #run('XRANGE', '-', '+')) end";

fn name(number: u64) -> String {
    format!("document/{}", number % NAMES)
}

fn in_database(database: u64, command: Words) -> Vec<Words> {
    vec![words(&format!("SELECT {database}")), command]
}

pub(super) fn is_expected(error: &Value) -> bool {
    ErrorKind::of(error) == Some(ErrorKind::NoSuchKey)
}

pub(super) async fn step(client: &Client) {
    let port = &client.port;
    let number = port.below(NAMES);
    let key = name(number);
    let other = name(number + 1 + port.below(NAMES - 1));
    let database = port.below(DATABASES);
    let command = match port.below(12) {
        0 | 1 => words(&format!("RENAME {key} {other}")),
        2 => words(&format!("COPY {key} {other} REPLACE")),
        3 => words(&format!("MOVE {key} {}", (database + 1) % DATABASES)),
        4 | 5 => words(&format!("PEXPIRE {key} {}", 1 + port.below(400))),
        6 => words(&format!("DEL {key}")),
        7 => words(&format!("SET {key} text")),
        _ => eval(SCRIPT, &format!("1 {key} {} {}", port.below(8), port.below(120))),
    };
    let mut commands = in_database(database, command);
    if port.below(2) == 0 {
        // Beside a command on a collection, even `DEL` runs in an executor.
        commands.push(words("SCARD shared/nothing"));
    }
    let _ = client.run(commands).await;
}

pub(in crate::calls) async fn read_all(client: Client) {
    for database in 0..DATABASES {
        for key in (0..NAMES).map(name) {
            client.insist(in_database(database, eval(SCRIPT, &format!("1 {key} 0 0")))).await;
        }
    }
}

/// Finds a marker, or a page that is not in the trees of exactly one head.
pub(in crate::calls) fn find_garbage(rows: &BTreeMap<Key, KeyChange>) -> Option<String> {
    let mut owned = BTreeMap::new();
    for row in rows.values() {
        if let Some(pages) = Pages::of(row.tag, &row.value)
            && owned.insert(pages, row).is_some()
        {
            return Some(format!("{pages:?} have two heads"));
        }
    }
    for purpose in [Purpose::Garbage, Purpose::Detached] {
        if let Some(marker) = rows.keys().find(|key| key.internal_name(purpose).is_some()) {
            return Some(format!("the marker {marker} is not swept"));
        }
    }
    for (pages, head) in &owned {
        let own = rows.range(pages.key(0)..=pages.key(u64::MAX));
        let stored: u64 = own.map(|(_, page)| page.value.len() as u64).sum();
        let used = summarize(head.tag, &head.value).ok().map(|summary| summary.page_bytes);
        if used != Some(stored) {
            return Some(format!("{} uses {used:?} bytes of pages, but has {stored}", head.key));
        }
    }
    let (pages, _) =
        rows.keys().filter_map(Pages::of_key).find(|(of, _)| !owned.contains_key(of))?;
    Some(format!("{pages:?} have neither a head nor a marker"))
}
