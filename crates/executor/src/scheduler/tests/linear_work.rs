//! Counts the runs, fetches and reads of calls whose work could be quadratic.

use super::count;
use super::node::{Replica, Rig};
use flotilla_api::redis::Value::{self, Array, Bulk, Integer};
use flotilla_types::{Key, Mutation};
use std::time::Duration;

/// The value of the key `r:N` is N + 1.
fn rig_with_keys(count: usize) -> Rig {
    let rig = Rig::new();
    for number in 1..=count {
        let key = Key::new(format!("r:{number}")).unwrap();
        rig.state().write(&Mutation::put(key, (number + 1).to_string()));
    }
    rig
}

fn eval(rig: &mut Rig, script: &str) -> Value {
    rig.run(&format!("EVAL \"{script}\" 0"))
}

/// Returns the next cursor, and the number of keys.
fn scan(rig: &mut Rig, cursor: &str) -> (String, usize) {
    let Array(reply) = rig.run(&format!("SCAN {cursor} MATCH r:* COUNT 102")) else { panic!() };
    let [Bulk(cursor), Array(keys)] = &reply[..] else { panic!("{reply:?}") };
    assert!(cursor.len() <= 14);
    (String::from_utf8_lossy(cursor).into(), keys.len())
}

fn count_keys_from(rig: &mut Rig, cursor: &str) -> usize {
    let (cursor, keys) = scan(rig, cursor);
    keys + if cursor == "0" { 0 } else { count_keys_from(rig, &cursor) }
}

#[test]
fn chain_of_undeclared_keys_costs_one_fetch_each() {
    let mut rig = rig_with_keys(1600);
    rig.state().replica = Replica::None;
    let script = "local n = 1 while n <= 1600 do n = 0 + redis.call('get', 'r:' .. n) end return n";
    assert_eq!(eval(&mut rig, script), Integer(1601));
    assert_eq!(rig.state().fetched_rows, 1600);
    assert_eq!(count(&rig.stats.runs), 10);
}

#[test]
fn absent_keys_after_a_chain_are_fetched_together() {
    let mut rig = rig_with_keys(20);
    rig.state().replica = Replica::None;
    let script = "local n = 1 while n <= 20 do n = 0 + redis.call('get', 'r:' .. n) end \
                  for i = 1, 5000 do redis.call('del', i) end return 1";
    assert_eq!(eval(&mut rig, script), Integer(1));
    assert_eq!(rig.state().waits, 256);
}

#[test]
fn remote_pages_repeat_only_their_command() {
    let mut rig = Rig::new();
    eval(&mut rig, "for i = 1, 500 do redis.call('zadd', 'z', i, i) end");
    rig.state().replica = Replica::None;
    let runs = count(&rig.stats.runs);
    let script = "for i = 1, 499 do redis.call('incrby', 'n', redis.call('zrem', 'z', i)) end";
    eval(&mut rig, script);
    assert!(count(&rig.stats.runs) - runs <= 12);
    assert_eq!(rig.run("GET n"), Value::bulk(499));
    assert_eq!(rig.run("ZRANGE z 0 -1"), Array(vec![Value::bulk(500)]));
}

#[test]
fn search_passes_more_remote_pages_than_a_call_may_fetch() {
    let mut rig = Rig::with(|options| {
        options.quick_bytes_max = 20_000;
        options.fetch_bytes_max = 100_000;
    });
    eval(&mut rig, "for i = 1, 2000 do redis.call('rpush', 'a', string.rep('x', 200)) end");
    rig.run("RPUSH a last");
    rig.state().replica = Replica::None;
    assert_eq!(rig.run("LPOS a last"), Integer(2000));
    rig.advance(1000);
    assert_eq!(rig.run("LSET a 1000 middle"), Value::OK);
    rig.advance(1000);
    rig.state().waits = 0;
    assert_eq!(rig.run("LREM a 0 middle"), Integer(1));
    assert!(rig.state().waits < 4000, "the pages came one by one");
}

#[test]
fn cold_pages_and_keys_are_read_together() {
    let mut rig = rig_with_keys(2000);
    eval(&mut rig, "for i = 1, 2000 do redis.call('hset', 'a', 'r:' .. i, i + 1) end");
    rig.state().read_time = Duration::from_millis(2);
    let names: String = (1..=2000).map(|number| format!(" r:{number}")).collect();
    for command in ["HMGET a", "MGET"] {
        rig.state().local_reads = 0;
        let values = rig.run(&format!("{command}{names}"));
        assert!(values == Array((2..=2001).map(Value::bulk).collect()));
        let state = rig.state();
        assert!(state.local_reads + state.waits < 200, "{} {}", state.local_reads, state.waits);
    }
}

#[test]
fn step_of_a_scan_reads_only_its_keys() {
    let mut rig = rig_with_keys(1000);
    assert_eq!(count_keys_from(&mut rig, "0"), 1000);
    assert_eq!(rig.state().scanned_keys, 1000);
}

#[test]
fn scan_misses_no_key_after_a_failover() {
    let mut rig = rig_with_keys(300);
    let (cursor, _) = scan(&mut rig, "0");
    rig.state().cursors.clear();
    assert_eq!(count_keys_from(&mut rig, &cursor), 300);
}

#[test]
fn scan_that_begins_after_keys_continues_in_later_calls() {
    let mut rig = rig_with_keys(300);
    let script = "redis.call('keys', 'r:*') local step = redis.call('scan', 0, 'match', 'r:*') \
                  return {tonumber(step[1]), #step[2]}";
    let Array(step) = eval(&mut rig, script) else { panic!("not a step") };
    let [Integer(cursor), Integer(100)] = step[..] else { panic!("{step:?}") };
    assert!((1..=1 << 46).contains(&cursor));
    assert_eq!(count_keys_from(&mut rig, &cursor.to_string()), 200);
}

#[test]
fn whole_scan_in_one_script_needs_few_runs_and_sees_its_writes() {
    let mut rig = rig_with_keys(2000);
    let script = "redis.call('mset', 'r:', 1, 'r:5x', 1, 'r:z', 1) local cursor, n = 0, 0 repeat \
                  local step = redis.call('scan', cursor, 'match', 'r:*') \
                  cursor = tonumber(step[1]) n = n + #step[2] redis.call('del', unpack(step[2])) \
                  until cursor == 0 return n";
    assert_eq!(eval(&mut rig, script), Integer(2003));
    assert!(rig.state().rows.is_empty());
    assert_eq!((count(&rig.stats.runs), rig.state().scanned_keys), (4, 2000));
}

#[test]
fn removal_frees_as_much_if_it_waits_for_its_pages() {
    let sizes = [Replica::Leader, Replica::None].map(|replica| {
        let mut rig = Rig::new();
        eval(&mut rig, "for i = 1, 2000 do redis.call('zadd', 'z', i, i) end");
        rig.state().replica = replica;
        eval(&mut rig, "for i = 1, 2e6 do end redis.call('zremrangebyrank', 'z', 0, 999)");
        assert_eq!(rig.run("ZCARD z"), Integer(1000));
        rig.run("MEMORY USAGE z")
    });
    assert_eq!(sizes[0], sizes[1]);
}
