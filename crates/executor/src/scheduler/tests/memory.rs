//! Small requests that need much memory.

use super::count;
use super::node::{Replica, Rig, key, last_value, request};
use super::tickets::ticket;
use crate::{NoReplicas, read};
use flotilla_api::redis::Value::{self, Integer};
use flotilla_protocol::request::{Failure, FailureReason, Request};
use flotilla_types::{Key, Mutation, Outcome};

const READ_BYTES_MAX: usize = 100_000;

fn small_rig() -> Rig {
    Rig::with(|options| {
        options.fetch_bytes_max = READ_BYTES_MAX;
        options.waiting_bytes_max = READ_BYTES_MAX;
    })
}

fn put_zeros(rig: &Rig, name: String, length: usize) {
    rig.state().write(&Mutation::put(Key::new(name).unwrap(), vec![0; length]));
}

/// The number of calls that have succeeded. The others must have been refused for now.
fn successes(rig: &mut Rig, ids: &[u64]) -> usize {
    rig.settle();
    let failures: Vec<_> = ids.iter().filter_map(|id| rig.reply(*id).unwrap().err()).collect();
    for failure in &failures {
        assert_eq!(failure.reason, FailureReason::Overloaded);
        assert_eq!(failure.outcome, Outcome::NotApplied);
    }
    assert_eq!(count(&rig.stats.waiting_bytes), 0);
    ids.len() - failures.len()
}

#[test]
fn lists_of_keys_share_one_limit() {
    let mut rig = small_rig();
    for number in 0..45 {
        put_zeros(&rig, format!("{number:01000}"), 1);
    }
    let ids = [(); 20].map(|()| rig.submit("KEYS *"));
    assert_eq!(successes(&mut rig, &ids), 1);
}

#[test]
fn undeclared_keys_of_waiting_calls_share_one_limit() {
    let mut rig = small_rig();
    rig.submit("INCR a");
    rig.poll();
    let script = "for i = 1, 200 do redis.call('get', ARGV[1] .. i) end redis.call('incr', 'a')";
    let ids = ["b", "c", "d"].map(|prefix| rig.submit(&format!("EVAL \"{script}\" 0 {prefix}")));
    assert_eq!(successes(&mut rig, &ids), 1);
    assert_eq!(rig.run("GET a"), Value::bulk(2));
}

#[test]
fn slow_runs_wait_for_large_commits() {
    let mut rig = small_rig();
    // Each rewrite of the value counts as 0.16 ms.
    let slow = |key| format!("SETRANGE {key} 1000000 x{}", format!(";EXPIRE {key} 9").repeat(80));
    let ids = ["a", "b", "c"].map(|key| rig.submit(&slow(key)));
    rig.step();
    rig.poll();
    assert_eq!(rig.state().requests.values().filter(|one| Request::is_write(one)).count(), 1);
    assert_eq!(successes(&mut rig, &ids), 3);
}

#[test]
fn slow_call_may_replace_more_than_it_may_read() {
    let mut rig = Rig::with(|options| {
        options.fetch_bytes_max = READ_BYTES_MAX;
        options.cache_bytes_max = 0;
    });
    let ids = ["a", "b", "c"].map(|key| {
        put_zeros(&rig, key.to_owned(), 2 * READ_BYTES_MAX);
        rig.submit(&format!("SET {key} 1; EVAL \"for i = 1, 2e6 do end\" 0"))
    });
    assert_eq!(successes(&mut rig, &ids), 3);
    assert_eq!(count(&rig.stats.slow_runs), 3);
}

#[test]
fn large_value_can_be_fetched_again_after_conflicts() {
    let mut rig = Rig::with(|options| {
        options.fetch_bytes_max = READ_BYTES_MAX;
        options.cache_bytes_max = 0;
    });
    put_zeros(&rig, "b".to_owned(), 90_000);
    rig.state().replica = Replica::None;
    rig.state().hot = Some(key("a"));
    assert_eq!(rig.run("INCR a; STRLEN b"), Integer(90_000));
}

#[test]
fn read_of_several_large_items_becomes_a_call() {
    let mut rig = Rig::new();
    let item = "x".repeat(300_000);
    let mut push = request("RPUSH a");
    push.commands[0].words.extend([item.clone().into(), item.clone().into()]);
    assert_eq!(rig.value(rig.submit_body(push.encode())), Integer(2));
    let node = rig.node.clone();
    let limits = rig.limits;
    for (text, items, calls) in [("LRANGE a 0 0", 1, 1), ("LRANGE a 0 1", 2, 2)] {
        let reply = rig.finish(read(&node, &NoReplicas, &limits, &request(text), 1));
        assert!(last_value(reply) == Value::Array(vec![Value::bulk(&item); items]));
        assert_eq!(count(&rig.stats.calls), calls);
    }
}

#[test]
fn commits_that_wait_for_a_quorum_do_not_stop_other_shards() {
    let mut rig = small_rig();
    rig.state().leaderless = Some(key("b"));
    rig.state().has_stale_route = true;
    let waiting = rig.submit(&format!("SET a 1; SETRANGE b {} x", 2 * READ_BYTES_MAX));
    rig.advance(600);
    assert_eq!(rig.run("INCR {a}other"), Integer(1));
    for text in ["INCR {b}other", "EVAL \"redis.call('incr', '{b}other')\" 1 {a}other"] {
        let id = rig.submit_with(request(text).encode(), ticket(1));
        assert_eq!(rig.failure(id).reason, FailureReason::NoQuorum);
    }
    rig.state().leaderless = None;
    assert_eq!(rig.value(waiting), Integer(2 * READ_BYTES_MAX as i64 + 1));
    assert_eq!(rig.run("INCR {b}other"), Integer(1));
}

#[test]
fn small_call_does_not_wait_for_a_large_one() {
    let mut rig = small_rig();
    let mut large = request("HSET b f");
    large.commands[0].words.push(vec![0; 3 << 20].into());
    rig.state().leaderless = Some(key("b"));
    rig.state().has_stale_route = true;
    let ids = [(); 2].map(|()| rig.submit_body(large.encode()));
    rig.poll();
    assert_eq!(rig.run("HINCRBY a f 1"), Integer(1));
    assert_eq!(rig.failure(ids[1]), Failure::executor_is_full());
    rig.state().leaderless = None;
    assert_eq!(rig.value(ids[0]), Integer(1));
}

#[test]
fn calls_that_grow_large_run_one_at_a_time() {
    let mut rig = Rig::with(|options| {
        options.quick_bytes_max = 1 << 20;
        options.waiting_bytes_max = 1 << 20;
    });
    let ids = ["a", "b", "c"].map(|key| rig.submit(&format!("SETRANGE {key} 2000000 x")));
    rig.poll();
    assert_eq!(count(&rig.stats.slow_runs), 1);
    assert_eq!(successes(&mut rig, &ids), 3);
}

#[test]
fn crowd_of_slow_calls_is_refused_long_before_its_deadline() {
    for keys in [1, 40] {
        let mut rig = Rig::new();
        let slow = |number: u32| format!("EVAL_RO \"for i = 1, 2e6 do end\" 1 k{}", number % keys);
        rig.state().slow_run_time = std::time::Duration::from_millis(300);
        let ids: Vec<u64> = (0..40).map(|number| rig.submit(&slow(number))).collect();
        // Three show the time of a call, and 16 more fit into five seconds.
        assert_eq!(successes(&mut rig, &ids), 19, "{keys} keys");
    }
}
