//! Generates the tables of limits in the docs. `UPDATE_GOLDENFILES=1` rewrites them.

#![allow(clippy::disallowed_methods, reason = "it reads and rewrites a file")]

use crate::executor::executor_options;
use crate::memory::choose_default;
use crate::{Limits, Settings};
use flotilla_api::redis::ARGUMENTS_MAX;
use flotilla_commands::{Blocking, CallLimits};
use flotilla_host::memory::HostMemory;
use flotilla_node::memory::{MemoryBudget, PoolLimit};
use flotilla_redis::channel_bytes;
use flotilla_types::{KEY_BYTES_MAX, PoolId, Transaction};

const DOCS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs");
const CONTAINERS_MIB: [u64; 3] = [256, 1 << 10, 8 << 10];
const MEMORY: &str = "`--memory-bytes`";
const REQUESTS: &str = "`--request-bytes-max`";

fn limits_in(container_mib: u64) -> Limits {
    let cgroup_bytes = Some(container_mib << 20);
    let host = HostMemory { cgroup_bytes, ..HostMemory::default() };
    let memory_bytes = Some(choose_default(&host, 1).expect("enough memory"));
    Limits::check(&Settings { memory_bytes, ..Settings::default() }).expect("valid settings")
}

fn calls(Limits { memory, .. }: &Limits) -> CallLimits {
    executor_options(memory, memory.value_bytes_max, 0).limits
}

fn pool(limits: &Limits, id: PoolId) -> usize {
    limits.memory.create_pools()[id].bytes_max()
}

fn subscriptions(limits: &Limits, shards: usize) -> usize {
    pool(limits, PoolId::Subscriptions) / channel_bytes(&[0; 53], shards)
}

fn count(number: usize) -> String {
    if number < 1_000 {
        number.to_string()
    } else {
        format!("{},{:03}", count(number / 1_000), number % 1_000)
    }
}

/// Rounds down.
fn mib(bytes: usize) -> String {
    match (bytes * 10) >> 20 {
        tenths @ ..100 if tenths % 10 > 0 => format!("{}.{}", tenths / 10, tenths % 10),
        tenths => count(tenths / 10),
    }
}

fn size(bytes: usize) -> String {
    mib(bytes) + " MiB"
}

fn table(titles: &str, rows: &[String]) -> String {
    let line = "|---".repeat(titles.split('|').count() + CONTAINERS_MIB.len());
    format!("| {titles} | 256 MiB | 1 GiB | 8 GiB |\n{line}|\n{}", rows.concat())
}

fn row(start: &str, cell: &dyn Fn(&Limits) -> String) -> String {
    let cells = CONTAINERS_MIB.map(|container| cell(&limits_in(container)));
    format!("| {start} | {} |\n", cells.join(" | "))
}

fn limit(name: &str, setting: &str, cell: fn(&Limits) -> String) -> String {
    row(&format!("{name} | {setting}"), &cell)
}

fn command_table() -> String {
    let rows = [
        limit("bytes of a key", "fixed", |_| count(KEY_BYTES_MAX)),
        limit("a value or an item", "`--value-bytes-max`", |it| size(it.memory.value_bytes_max)),
        limit("keys of a command or `MULTI`", MEMORY, |it| count(it.memory.command_keys_max())),
        limit("size of a command or `MULTI`", MEMORY, |it| size(it.memory.command_bytes_max())),
        limit("values that it returns", REQUESTS, |it| size(it.memory.result_bytes_max())),
        limit("arguments of a command", "fixed", |_| count(ARGUMENTS_MAX as usize)),
        limit("keys of a blocking command", "fixed", |_| count(Blocking::KEYS_MAX)),
        limit("operations of an HTTP transaction", "fixed", |_| count(Transaction::OPERATIONS_MAX)),
    ];
    table("Limit | Setting", &rows)
}

fn writes(limits: &Limits) -> usize {
    CallLimits::operations_within(calls(limits).memory_bytes_max)
}

fn call_table() -> String {
    let rows = [
        limit("memory", MEMORY, |it| size(calls(it).memory_bytes_max)),
        limit("small or absent keys, about", MEMORY, |it| count(calls(it).keys_max())),
        limit("written keys", MEMORY, |it| count(writes(it))),
        limit("the same, with keyspace events or `NOLOOP`", MEMORY, |it| count(writes(it) / 3)),
        limit("written bytes", MEMORY, |it| size(calls(it).new_bytes_max)),
        limit("reply", MEMORY, |it| size(calls(it).reply_bytes_max)),
        limit("CPU time", "fixed", |it| format!("{} s", calls(it).time_max.as_secs())),
    ];
    table("Limit | Setting", &rows)
}

fn node_table() -> String {
    let rows = [
        limit("memory budget", MEMORY, |it| size(it.memory.total_bytes)),
        limit("connections", "`--http-connections-max`", |it| count(it.http_connections_max)),
        limit("requests in progress", "`--requests-max`", |it| count(it.requests_max)),
        limit("their bodies", REQUESTS, |it| size(it.memory.request_bytes)),
        limit("subscriptions, with 6 shards", MEMORY, |it| count(subscriptions(it, 6))),
        limit("subscriptions, with 64 shards", MEMORY, |it| count(subscriptions(it, 64))),
        limit("unread messages", MEMORY, |it| size(pool(it, PoolId::Messages))),
    ];
    table("Limit | Setting", &rows)
}

fn share_table() -> String {
    let mut rows = Vec::new();
    for (at, part) in MemoryBudget::default().parts().iter().enumerate() {
        rows.push(row(&format!("`{}`", part.name), &|it| mib(it.memory.parts()[at].share_bytes)));
    }
    table("Part", &rows)
}

fn pool_table() -> String {
    let cell = |pool: PoolLimit| match pool.overdraft_bytes {
        0 => mib(pool.bytes),
        overdraft => format!("{} + {}", mib(pool.bytes), mib(overdraft)),
    };
    let mut rows = Vec::new();
    for (part_at, part) in MemoryBudget::default().parts().iter().enumerate() {
        for (at, pool) in part.pools.iter().enumerate() {
            let start = format!("`{}` | {}", part.name, pool.name);
            rows.push(row(&start, &|it| cell(it.memory.parts()[part_at].pools[at])));
        }
    }
    table("Part | Pool", &rows)
}

fn sum_table() -> String {
    let sum = |Limits { memory, .. }: &Limits, bytes: fn(PoolLimit) -> usize| {
        size(memory.reserve_bytes() + memory.pool_limits().map(bytes).sum::<usize>())
    };
    let rows = [
        row("all limits, and the reserve", &|it| sum(it, |pool| pool.bytes)),
        row("with all overdrafts", &|it| sum(it, |pool| pool.bytes + pool.overdraft_bytes)),
    ];
    table("Sum", &rows)
}

#[test]
fn pages_have_the_values_of_the_code() {
    check_page(
        "reference/limits.md",
        [("commands", command_table()), ("calls", call_table()), ("node", node_table())],
    );
    check_page(
        "internals/memory.md",
        [("shares", share_table()), ("pools", pool_table()), ("sums", sum_table())],
    );
}

fn check_page(name: &str, tables: [(&str, String); 3]) {
    let path = format!("{DOCS}/{name}");
    let stored = std::fs::read_to_string(&path).expect("the page");
    let mut page = stored.clone();
    for (name, table) in tables {
        let marker = format!("<!-- generated: {name} -->\n");
        let (before, rest) = page.split_once(&marker).expect("a marker");
        let (_, after) = rest.split_once("\n\n").expect("an empty line after the table");
        page = format!("{before}{marker}{table}\n{after}");
    }
    if std::env::var("UPDATE_GOLDENFILES").is_ok() {
        std::fs::write(path, page).expect("a writable page");
    } else {
        assert!(page == stored, "run this test with UPDATE_GOLDENFILES=1 to get:\n{page}");
    }
}

#[test]
fn container_of_1_gib_has_room_for_backlogs() {
    let limits = limits_in(1 << 10);
    assert!(limits.memory.command_keys_max() >= 200_000);
    assert!(calls(&limits).keys_max() >= 200_000);
    assert!(subscriptions(&limits, 16) >= 100_000);
}
