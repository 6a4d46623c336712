//! Fills a list, a sorted set and the pending entries of a stream, and removes most of their items
//! in ranges. No removed item may return, and `documents::find_garbage` checks the sweeps.

use super::{Client, eval, words};

const KINDS: [&str; 3] = ["list", "zset", "stream"];

/// Checks the collection, adds `ARGV[2]` items, removes a range, and checks again.
const SCRIPT: &str = r"
local key, kind, count, seed = KEYS[1], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local function run(name, ...) return redis.call(name, key, ...) end
local function check()
  if kind == 'list' then assert(run('LLEN') == #run('LRANGE', 0, -1))
  elseif kind == 'zset' then
    local members = {}
    for _, member in ipairs(run('ZRANGE', 0, -1)) do members[member] = true end
    for n = 0, 31 do assert(not run('ZSCORE', 'm' .. n) == not members['m' .. n]) end
  elseif run('EXISTS') == 1 then
    assert(run('XPENDING', 'g')[1] == #run('XPENDING', 'g', '-', '+', 99))
  end
end
check()
if count == 0 then return end
if kind == 'stream' and run('EXISTS') == 0 then run('XRESTORE', 'GROUP', 'g', 0, 0) end
for i = 1, count do
  local n = (seed + 7 * i) % 32
  if kind == 'list' then run('RPUSH', 'element ' .. n)
  elseif kind == 'zset' then run('ZADD', i, 'm' .. n)
  else run('XRESTORE', 'PENDING', 'g', 'c' .. i % 2, 1 + n % 16, 5, 1) end
end
if kind == 'list' then run('LTRIM', -6, -2)
elseif kind == 'zset' then run('ZREMRANGEBYRANK', seed % 3, -6)
else redis.call('XGROUP', 'DELCONSUMER', key, 'g', 'c' .. seed % 2) end
check()";

pub(super) async fn step(client: &Client) {
    let port = &client.port;
    let kind = KINDS[port.below(KINDS.len() as u64) as usize];
    let number = port.below(2);
    let key = format!("trimmed/{kind}/{number}");
    let other = format!("trimmed/{kind}/{}", 1 - number);
    let trim = eval(SCRIPT, &format!("1 {key} {kind} {} {}", port.below(24), port.below(96)));
    // This command races with the sweep.
    let next = match port.below(8) {
        0 => format!("RENAME {key} {other}"),
        1 => format!("COPY {key} {other} REPLACE"),
        2 => format!("DEL {key}"),
        3 => format!("PEXPIRE {key} {}", 1 + port.below(100)),
        _ => format!("EXISTS {key}"),
    };
    let _ = client.run(vec![trim, words(&next)]).await;
    // A step writes many more rows than those of other clients.
    port.sleep_up_to(2_000).await;
}

pub(in crate::calls) async fn read_all(client: Client) {
    for kind in KINDS {
        for number in 0..2 {
            client
                .insist(vec![eval(SCRIPT, &format!("1 trimmed/{kind}/{number} {kind} 0 0"))])
                .await;
        }
    }
}
