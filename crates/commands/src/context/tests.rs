//! The memory count, through the commands that once passed it.

use crate::{CallLimits, CallReply, MemoryStore};
use flotilla_api::redis::Value::{self, Array, Integer};
use flotilla_types::VALUE_BYTES_DEFAULT_MAX;
use std::assert_matches;

const MEMORY_BYTES: usize = 1 << 20;

fn eval(store: &mut MemoryStore, script: &str) -> Value {
    store.run_words(&["EVAL".into(), script.to_owned().into(), "0".into()])
}

/// Runs a command with these Lua arguments for each `i` from 1 to `count`.
fn repeat(store: &mut MemoryStore, count: usize, arguments: &str) {
    let script = format!("for i = 1, {count} do redis.call({arguments}) end");
    assert_eq!(eval(store, &script), Value::Null);
}

/// Each kind of data is larger than the memory of a call.
fn large_store() -> MemoryStore {
    let mut store = MemoryStore::default();
    repeat(&mut store, 100, "'XADD', 's' .. i % 4, '*', 'f', string.rep('x', 20000)");
    repeat(&mut store, 100, "'HSET', 'doc:' .. i, 'body', (200 - i) .. string.rep('x', 20000)");
    repeat(&mut store, 100, "'RPUSH', 'docs', i");
    repeat(&mut store, 12_000, "'GEOADD', 'geo', 13 + i / 1e5, 52, i");
    repeat(&mut store, 12_000, "'SADD', 'set', i");
    repeat(&mut store, 12_000, "'XADD', 'jobs', i, 'f', 'v'");
    store.run("XGROUP CREATE jobs g 0");
    store.run("XREADGROUP GROUP g c STREAMS jobs >");
    store.limits.memory_bytes_max = MEMORY_BYTES;
    store
}

#[test]
fn everything_that_a_call_keeps_shares_one_limit() {
    let mut store = large_store();
    let refusal = Value::error(store.limits.memory_text());
    for line in [
        "XREAD STREAMS s0 s1 s2 s3 0 0 0 0",
        "SORT docs BY doc:*->body ALPHA",
        "SORT docs GET doc:*->body",
        "GEOSEARCH geo FROMLONLAT 13 52 BYRADIUS 100 km COUNT 3000 WITHCOORD WITHDIST",
        "XPENDING jobs g - + 12000",
        "XINFO STREAM jobs FULL COUNT 1500",
        "SINTER set set",
        &format!("SUNION{}", " absent".repeat(8000)),
        &format!("GEOPOS geo{}", " 1".repeat(8000)),
    ] {
        assert!(store.run(line) == refusal, "{}", &line[..14]);
    }
    let range = MemoryStore::words("XRANGE s0 - +");
    assert_matches!(store.run_words(&range), Array(_));
    assert!(store.call(&store.request(vec![range; 3])) == CallReply::Refused(refusal.clone()));

    let strings = "local t = {} for i = 1, 60 do t[i] = i .. string.rep('x', 1e4) end";
    let keys = "for i = 1, 1200 do redis.call('GET', i) end";
    assert_eq!([eval(&mut store, strings), eval(&mut store, keys)], [Value::Null, Value::Null]);
    assert_eq!(eval(&mut store, &format!("{strings} {keys}")), refusal);
    assert_eq!(eval(&mut store, &format!("{keys} {strings}")), refusal);
}

#[test]
fn search_is_limited_only_by_what_it_keeps() {
    let mut store = large_store();
    let names = |names: &[u32]| Array(names.iter().map(Value::bulk).collect());
    for (line, reply) in [
        ("XPENDING jobs g IDLE 1000000000 - + 10", names(&[])),
        ("XPENDING jobs g IDLE 1000000000 - + 10 c", names(&[])),
        ("SORT docs BY doc:*->body ALPHA LIMIT 0 1", names(&[100])),
        ("SORT set DESC LIMIT 1 2", names(&[11_999, 11_998])),
        ("GEOSEARCH geo FROMLONLAT 14 52 BYRADIUS 100 km COUNT 2", names(&[12_000, 11_999])),
        ("ZDIFF 2 geo set", names(&[])),
        ("ZINTERCARD 2 geo set", Integer(12_000)),
    ] {
        assert_eq!(store.run(line), reply, "{line}");
    }
    repeat(&mut store, 100, "'HGET', 'doc:' .. i, 'body'");
}

#[test]
#[ignore = "long"]
fn script_in_a_container_of_1_gib_uses_200_000_keys() {
    let mut store = MemoryStore::new(CallLimits::within(614 << 20, VALUE_BYTES_DEFAULT_MAX));
    repeat(&mut store, 200_000, "'DEL', 'bull:mail:' .. i .. ':dependencies'");
}

#[test]
#[ignore = "long"]
fn script_in_a_container_of_1_gib_moves_30_mb_of_jobs() {
    let mut store = MemoryStore::default();
    for half in ["1e8", "2e8"] {
        let job = format!("string.rep({half} + i .. ' ', 100)");
        repeat(&mut store, 15_000, &format!("'ZADD', 'due', i, {job}"));
    }
    store.limits = CallLimits::within(614 << 20, VALUE_BYTES_DEFAULT_MAX);
    let script = "
        local jobs = redis.call('ZRANGEBYSCORE', 'due', '-inf', '+inf')
        redis.call('ZREMRANGEBYRANK', 'due', 0, #jobs - 1)
        for i = 1, #jobs, 100 do redis.call('RPUSH', 'queue', unpack(jobs, i, i + 99)) end
        return jobs";
    assert_matches!(eval(&mut store, script), Array(jobs) if jobs.len() == 30_000);
    assert_eq!(store.run("LLEN queue"), Integer(30_000));
}
