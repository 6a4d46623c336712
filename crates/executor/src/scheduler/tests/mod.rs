//! The executor on a node that the tests control. The simulation runs it on real nodes.

mod collections;
mod departures;
mod full_disk;
mod functions;
mod large_strings;
mod linear_work;
mod memory;
mod node;
mod returning_clients;
mod tickets;

use flotilla_api::redis::Value::{self, Integer};
use flotilla_commands::{CallReply, CallRequest};
use flotilla_protocol::request::{Failure, FailureReason, Request};
use flotilla_types::{Outcome, Space};
use node::{Replica, Rig, key, request};
use std::assert_matches;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

fn count(counter: &AtomicU64) -> u64 {
    counter.load(Relaxed)
}

#[test]
fn waiting_calls_share_one_commit_and_run_once() {
    let mut rig = Rig::new();
    let mut ids = Vec::new();
    for _ in 0..64 {
        ids.push(rig.submit("INCR a"));
        rig.poll();
    }
    assert!(rig.reply(ids[0]).is_none(), "no reply comes before its commit");
    for (sum, id) in (1..).zip(ids) {
        assert_eq!(rig.value(id), Integer(sum));
    }
    assert_eq!((count(&rig.stats.commits), count(&rig.stats.runs)), (2, 64));
}

#[test]
fn calls_on_different_keys_commit_in_parallel() {
    let mut rig = Rig::new();
    rig.submit("HSET a f 1");
    rig.submit("HSET b f 1");
    rig.poll();
    let requests: Vec<_> = rig.state().requests.values().cloned().collect();
    let are_two = matches!(requests[..], [Request::Transaction(_), Request::Transaction(_)]);
    assert!(are_two, "{requests:?}");
}

#[test]
fn call_waits_behind_earlier_call_that_waits_for_another_key() {
    let mut rig = Rig::new();
    rig.submit("INCR a");
    rig.poll();
    let earlier = rig.submit("INCR a; INCR b");
    let later = rig.submit("INCR b");
    assert_eq!([rig.value(earlier), rig.value(later)], [Integer(1), Integer(2)]);
}

#[test]
fn error_from_stale_row_is_never_returned() {
    let mut rig = Rig::new();
    rig.put("a", "text");
    rig.freeze_replica();
    rig.put("a", "1");
    assert_eq!(rig.run("INCR a"), Integer(2));
    assert_eq!(count(&rig.stats.conflicts), 1);
}

#[test]
fn own_commits_are_read_before_the_follower_has_them() {
    let mut rig = Rig::new();
    rig.put("a", "1");
    rig.freeze_replica();
    rig.run("DEL a; SET b 1 PX 100; SET c 1 PX 200");
    assert_eq!(rig.run("EXISTS a b"), Integer(1));
    let deadline = rig.state().rows[&key("c")].head.deadline.unwrap();
    assert_eq!(rig.run("INCR c; PEXPIRETIME c"), Integer(deadline.0 as i64));
    assert_eq!(count(&rig.stats.conflicts), 0);
}

#[test]
fn stuck_follower_and_no_cache_do_not_stop_calls() {
    let mut rig = Rig::with(|options| options.cache_bytes_max = 0);
    rig.put("a", "1");
    rig.freeze_replica();
    for _ in 0..5 {
        assert_eq!(rig.run("RENAME a b; EXISTS a"), Integer(0));
        assert_eq!(rig.run("RENAMENX b a"), Integer(1));
    }
}

#[test]
fn right_guess_needs_one_run_and_wrong_guess_two() {
    let mut rig = Rig::new();
    rig.state().replica = Replica::None;
    assert_eq!(rig.run("INCR a"), Integer(1));
    assert_eq!(count(&rig.stats.runs), 1);
    rig.put("b", "5");
    rig.put("c", "6");
    assert_eq!(rig.run("RENAMENX b c"), Integer(0));
    assert_eq!((count(&rig.stats.runs), count(&rig.stats.conflicts)), (3, 0));
}

#[test]
fn wrong_guesses_of_new_calls_do_not_starve_old_ones() {
    let mut rig = Rig::new();
    rig.state().replica = Replica::None;
    let mut ids = Vec::new();
    for name in ["b", "c", "d", "e"] {
        rig.put(name, "1");
        ids.push(rig.submit(&format!("INCR a; INCR {name}")));
        rig.step();
    }
    assert!(rig.reply(ids[0]).is_some());
    assert_eq!(rig.run("GET a"), Value::bulk(4));
}

#[test]
fn losers_share_one_reservation_and_later_calls_try_again() {
    let mut rig = Rig::new();
    rig.state().hot = Some(key("a"));
    for _ in 0..9 {
        rig.submit("INCR b; INCR a");
    }
    assert_eq!(rig.run("INCR a"), Integer(1010));
    assert_eq!((count(&rig.stats.conflicts), count(&rig.stats.reservations)), (1, 1));
    rig.state().hot = None;
    rig.run("INCR a");
    assert_eq!(count(&rig.stats.reservations), 1);
}

#[test]
fn loser_reserves_all_keys_of_its_run() {
    let mut rig = Rig::new();
    rig.state().hot = Some(key("a"));
    let id = rig.submit("INCR a; EVAL \"return redis.call('incr', 'b')\" 0");
    while count(&rig.stats.conflicts) == 0 {
        assert!(rig.step());
    }
    rig.state().hot = Some(key("b"));
    assert_eq!(rig.value(id), Integer(1));
    assert_eq!(count(&rig.stats.conflicts), 1);
}

#[test]
fn script_that_loops_on_stale_rows_gets_fresh_ones() {
    let mut rig = Rig::new();
    rig.freeze_replica();
    rig.put("a", "1");
    assert_eq!(rig.run("EVAL \"while not redis.call('get', 'a') do end return 7\" 0"), Integer(7));
    assert_eq!(count(&rig.stats.slow_runs), 1);
}

#[test]
fn unknown_commit_repeats_only_calls_that_did_not_write() {
    let mut rig = Rig::new();
    rig.state().failure = Some((key("a"), Failure::unknown(FailureReason::Timeout, "")));
    let writer = rig.submit("INCR a");
    assert_eq!(rig.run("GET a"), Value::bulk(1));
    assert_eq!(rig.failure(writer).outcome, Outcome::Unknown);
}

#[test]
fn refused_commit_gives_each_call_its_own_result() {
    let mut rig = Rig::new();
    let full = Failure::not_applied(FailureReason::DiskFull, "");
    rig.state().failure = Some((key("b"), full.clone()));
    let ids = ["INCR a", "INCR a; INCR b", "INCR a"].map(|text| rig.submit(text));
    assert_eq!(rig.failure(ids[1]), full);
    assert_eq!([rig.value(ids[0]), rig.value(ids[2])], [Integer(1), Integer(2)]);
}

#[test]
fn call_on_shard_without_leader_waits_alone() {
    let mut rig = Rig::new();
    rig.state().leaderless = Some(key("b"));
    let stuck = rig.submit("INCR b; INCR a");
    assert_eq!(rig.run("INCR a"), Integer(1));
    rig.state().leaderless = None;
    assert_eq!(rig.value(stuck), Integer(2));
}

#[test]
fn read_at_the_end_of_a_call_blames_only_a_shard_without_a_leader() {
    for (has_leader, reason) in [(true, FailureReason::Locked), (false, FailureReason::NoQuorum)] {
        let mut rig = Rig::new();
        rig.state().leaderless = Some(key("b"));
        let id = rig.submit("INCR b; INCR a");
        rig.settle();
        rig.advance(9400);
        rig.state().leaderless.take_if(|_| has_leader);
        rig.fail_open_requests(&Failure::not_applied(FailureReason::NoQuorum, "not confirmed"));
        assert_eq!(rig.failure(id).reason, reason);
    }
}

#[test]
fn late_call_is_not_applied() {
    let mut rig = Rig::new();
    rig.submit("INCR a");
    rig.poll();
    let late = rig.submit("INCR a");
    rig.advance(8100);
    assert_eq!(rig.reply(late).unwrap().unwrap_err().outcome, Outcome::NotApplied);
    assert_eq!(rig.run("GET a"), Value::bulk(1));
}

#[test]
fn no_commit_begins_that_long_links_could_not_finish() {
    let mut rig = Rig::new();
    rig.submit("INCR a");
    rig.poll();
    rig.link_time = Duration::from_secs(4);
    let late = rig.submit("INCR a");
    rig.advance(6100);
    assert_eq!(rig.failure(late).outcome, Outcome::NotApplied);
}

#[test]
fn slow_run_leaves_its_commit_the_time_of_long_links() {
    for (link_seconds, commits) in [(0, true), (4, false)] {
        let mut rig = Rig::with(|options| options.quick_bytes_max = 1);
        rig.link_time = Duration::from_secs(link_seconds);
        rig.state().slow_run_wait = Duration::from_secs(8);
        let id = rig.submit("INCR a");
        for _ in 0..100 {
            rig.settle();
            rig.advance(100);
        }
        let outcome = rig.reply(id).expect("it has ended").err().map(|failure| failure.outcome);
        assert_eq!(outcome, (!commits).then_some(Outcome::NotApplied));
    }
}

#[test]
fn overdue_call_stays_ahead_of_newer_ones() {
    let mut rig = Rig::new();
    rig.submit("INCR a");
    rig.poll();
    let ids = [0, 8000, 0, 8000].map(|ms| {
        let mut call = request("INCR a");
        call.hints.overdue_ms = ms;
        rig.submit_body(call.encode())
    });
    assert_eq!(ids.map(|id| rig.value(id)), [4, 2, 5, 3].map(Integer));
}

#[test]
fn calls_beyond_the_limits_are_refused() {
    let mut rig = Rig::with(|options| options.waiting_bytes_max = 1);
    let ids = [rig.submit("INCR a"), rig.submit("INCR a")];
    assert!(rig.failure(ids[1]).detail.contains("--memory-bytes"));
    assert_eq!(rig.failure(rig.submit_body("junk".into())).outcome, Outcome::NotApplied);
    assert_eq!(rig.run("INCR a"), Integer(2));

    let mut rig = Rig::new();
    let ids: Vec<_> = (0..=10_000).map(|_| rig.submit("INCR a")).collect();
    assert_eq!(rig.failure(ids[10_000]).reason, FailureReason::Overloaded);
    assert_eq!(rig.value(ids[9_999]), Integer(10_000));
    assert_eq!(count(&rig.stats.commits), 10, "a batch has at most 1,000 calls");
}

#[test]
fn waiting_commits_of_a_cache_stop_no_other_database() {
    for command in ["INCR k#", "INCR hot", "SETRANGE k# 20000 x"] {
        let mut rig = Rig::with(|options| options.waiting_bytes_max = 100_000);
        rig.state().cache = Some(Space::DEFAULT);
        let first = rig.submit(command);
        for number in 0..500 {
            rig.submit(&command.replace('#', &number.to_string()));
            rig.poll();
        }
        let waiting = std::mem::take(&mut rig.state().requests);
        let other = CallRequest { space: Space::database(1).unwrap(), ..request("INCR job") };
        assert_eq!(rig.value(rig.submit_body(other.encode())), Integer(1), "{command}");
        rig.state().requests = waiting;
        assert_matches!(rig.value(first), Integer(_));
    }
}

#[test]
fn writers_that_wait_for_an_index_stop_no_queue_and_no_cache() {
    let [indexed, plain, cache] = [0, 1, 2].map(|number| Space::database(number).unwrap());
    let mut rig = Rig::with(|options| options.waiting_bytes_max = 100_000);
    rig.state().cache = Some(cache);
    rig.state().lagging_index = Some(flotilla_types::index::IndexScope {
        id: flotilla_types::index::IndexId(1),
        term_rules: 1,
        database: indexed,
        name: "i".into(),
        has_documents: false,
        prefixes: vec!["a:".into()],
    });
    let writers = Vec::from_iter((0..500).map(|number| {
        let id = rig.submit(&format!("HSET a:{number} text {}", "x".repeat(2_000)));
        rig.poll();
        id
    }));
    let waiting = std::mem::take(&mut rig.state().requests);
    for space in [indexed, plain, cache] {
        let push = CallRequest { space, ..request("LPUSH jobs a") };
        assert_eq!(rig.value(rig.submit_body(push.encode())), Integer(1), "{space:?}");
    }
    rig.state().requests = waiting;
    assert_eq!(rig.value(writers[0]), Integer(1));
}

#[test]
fn slow_call_delays_only_its_keys_and_ends_at_its_limit() {
    let mut rig = Rig::with(|options| options.limits.time_max = Duration::from_millis(20));
    // Each rewrite of the value counts as 0.16 ms.
    let slow_call =
        |rewrites| format!("INCR n; SETRANGE a 1000000 x{}", ";EXPIRE a 9".repeat(rewrites));
    let slow = rig.submit(&slow_call(100));
    let behind = rig.submit("INCR n");
    let quick = rig.submit("INCR b");
    rig.step();
    rig.poll();
    assert!(rig.reply(quick).is_some() && rig.reply(slow).is_none());
    assert_eq!(rig.value(behind), Integer(2));
    assert_eq!(count(&rig.stats.slow_runs), 1);
    assert_matches!(rig.run(&slow_call(200)), Value::Error(text) if text.contains("20ms"));
    assert_eq!(rig.run("GET n"), Value::bulk(2));
}

#[test]
fn slow_run_past_its_deadline_is_not_applied() {
    let mut rig = Rig::new();
    rig.state().lacks_cpu = true;
    let slow = rig.submit(&format!("INCR n; SETRANGE a 1000000 x{}", ";EXPIRE a 9".repeat(100)));
    rig.settle();
    assert_eq!(count(&rig.stats.slow_runs), 1);
    rig.advance(9900);
    assert_eq!(rig.reply(slow).unwrap().unwrap_err().outcome, Outcome::NotApplied);
    rig.state().lacks_cpu = false;
    rig.advance(1);
    rig.settle();
    assert_eq!(rig.run("INCR n"), Integer(1));
}

#[test]
fn slow_call_renews_its_reservation_until_its_commit() {
    let mut rig = Rig::new();
    rig.state().hot = Some(key("a"));
    let id = rig.submit("EVAL \"for i = 1, 2e6 do end\" 0; INCR a");
    while count(&rig.stats.conflicts) == 0 {
        assert!(rig.step());
    }
    rig.state().lacks_cpu = true;
    for _ in 0..8 {
        rig.settle();
        rig.advance(250);
    }
    rig.state().lacks_cpu = false;
    assert_eq!(rig.value(id), Integer(1001));
    rig.advance(1000);
    rig.settle();
    assert_eq!(rig.state().renewals, 8);
}

#[test]
fn call_that_waits_for_the_second_thread_reserves_nothing() {
    let mut rig = Rig::new();
    let slow = "EVAL \"for i = 1, 2e6 do end\" 0";
    rig.state().hot = Some(key("a"));
    let id = rig.submit(&format!("{slow}; INCR a"));
    while count(&rig.stats.commits) == 0 {
        assert!(rig.step());
        rig.poll();
    }
    rig.state().lacks_cpu = true;
    rig.submit(slow);
    rig.settle();
    assert_eq!((count(&rig.stats.conflicts), count(&rig.stats.reservations)), (1, 0));
    rig.state().lacks_cpu = false;
    assert_eq!(rig.value(id), Integer(1001));
}

#[test]
fn call_with_many_keys_reserves_all_after_conflicts() {
    let mut rig = Rig::new();
    rig.state().hot = Some(key("4000"));
    let script = "for i = 1, 2e6 do end \
                  for i = 1, 8000 do redis.call('get', i) end return redis.call('incr', 'a')";
    assert_eq!(rig.run(&format!("EVAL \"{script}\" 0")), Integer(1));
    assert_eq!(rig.state().reserved.len(), 8001);
}

#[test]
fn longest_waiting_client_is_served_first() {
    let mut rig = Rig::new();
    let ids = [5, 900, 70].map(|ms| {
        rig.submit_body(CallRequest { waited_ms: Some(ms), ..request("INCR a") }.encode())
    });
    rig.advance(2);
    assert_eq!(ids.map(|id| rig.value(id)), [3, 1, 2].map(Integer));
}

#[test]
fn woken_client_waits_only_for_the_nodes_that_have_asked_lately() {
    let mut rig = Rig::new();
    let wake = |rig: &mut Rig, node, ms| {
        let body = CallRequest { waited_ms: Some(ms), ..request("INCR a") }.encode();
        let id = rig.submit_with(body, tickets::ticket(node));
        rig.settle();
        id
    };
    wake(&mut rig, 1, 5);
    rig.advance(2);
    let alone = wake(&mut rig, 1, 5);
    assert_eq!(rig.value(alone), Integer(2));
    for count in [3, 5] {
        let ids = [wake(&mut rig, 2, 5), wake(&mut rig, 1, 900)];
        assert_eq!(ids.map(|id| rig.value(id)), [count + 1, count].map(Integer));
    }
}

#[test]
fn only_last_writer_of_a_commit_gets_the_version() {
    let mut rig = Rig::new();
    let body = CallRequest { is_all_or_nothing: true, ..request("RPUSH a x") }.encode();
    let ids = [rig.submit_body(body.clone()), rig.submit_body(body)];
    rig.settle();
    let versions = ids.map(|id| match rig.reply(id) {
        Some(Ok(CallReply::Done(answer))) => answer.version,
        other => panic!("{other:?}"),
    });
    assert_eq!(versions, [None, Some(rig.state().rows[&key("a")].head.version)]);
}

#[test]
fn deadline_counts_from_the_time_of_the_node_if_the_shard_is_ahead() {
    let mut rig = Rig::new();
    rig.state().ahead_ms = 900_000;
    assert_eq!(rig.run("SET a 1 EXAT 160; TTL a"), Integer(60));
    assert_eq!(rig.run("RPUSH b x; EXPIREAT b 160; EXPIREAT b 170 GT; TTL b"), Integer(70));
    assert_eq!(rig.run("EXISTS a b"), Integer(2));
    assert_eq!(rig.run("EXPIREAT a 100; EXISTS a"), Integer(0));
}

#[test]
fn time_rises_from_command_to_command() {
    let mut rig = Rig::new();
    let time = |micros| Value::Array(vec![Value::bulk(1000), Value::bulk(micros)]);
    assert_eq!([rig.run("TIME; TIME"), rig.run("TIME")], [time(1), time(2)]);
}

#[test]
fn list_of_keys_is_fetched_and_has_own_writes() {
    let mut rig = Rig::new();
    rig.run("MSET a1 1 a2 1 a3 1 a4 1 b 1");
    let keys = rig.run("DEL a1 a2 a3; SET a5 1; SET c 1; KEYS a*");
    assert_eq!(keys, Value::Array(vec![Value::bulk("a4"), Value::bulk("a5")]));
}

#[test]
fn idle_executor_has_no_timer_and_no_memory() {
    let mut rig = Rig::new();
    rig.run("MSET a 1 b 2");
    assert!(count(&rig.stats.cache_bytes) > 0);
    rig.advance(1000);
    assert_eq!((count(&rig.stats.cache_bytes), count(&rig.stats.waiting_bytes)), (0, 0));
    assert_eq!(rig.state().timers, 0);
}
