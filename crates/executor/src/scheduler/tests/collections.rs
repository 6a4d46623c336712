//! Pages that are remote, stale, damaged or garbage.

use super::count;
use super::node::{Replica, Rig, key, last_value, request};
use crate::{NoReplicas, read};
use flotilla_api::redis::Value;
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Failure, FailureReason, Request};
use flotilla_types::{Key, Mutation, Purpose, Timestamp};
use futures_util::FutureExt;

/// The list `a` has the numbers below 100, and the cache is empty.
fn rig_with_list() -> Rig {
    let mut rig = Rig::new();
    let numbers: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    rig.run(&format!("RPUSH a {}", numbers.join(" ")));
    rig.advance(1000);
    assert!(rig.state().rows.len() > 4);
    rig
}

fn start_read(rig: &Rig, text: &'static str) -> impl Future<Output = Value> + Unpin + use<> {
    let node = rig.node.clone();
    let limits = rig.limits;
    Box::pin(async move { last_value(read(&node, &NoReplicas, &limits, &request(text), 1).await) })
}

/// Removes the head of the list as the state machine does, and returns the marker.
fn leave_garbage(rig: &Rig) -> Key {
    let mut state = rig.state();
    let pages = state.rows.remove(&key("a")).unwrap().pages().unwrap();
    state.write(&Mutation::put(pages.marker(pages.slot), pages.encode().to_vec()));
    state.has_garbage = true;
    pages.marker(pages.slot)
}

#[test]
fn pages_are_fetched_without_a_replica() {
    let mut rig = rig_with_list();
    rig.state().replica = Replica::None;
    let ids = [(); 40].map(|()| rig.submit("LPOP a"));
    assert_eq!(ids.map(|id| rig.value(id)), std::array::from_fn(Value::bulk));
}

#[test]
fn stale_head_is_not_taken_for_damage() {
    let mut rig = rig_with_list();
    let old_head = rig.state().rows[&key("a")].clone();
    rig.run("LSET a 50 new; RENAME a b");
    rig.advance(1000);
    let mut mixed = rig.state().rows.clone();
    mixed.insert(key("a"), old_head);
    rig.state().replica = Replica::Stale(mixed);
    rig.submit("EXISTS b; RENAME a b");
    assert_eq!(rig.run("LINDEX b 50"), Value::bulk("new"));
    rig.advance(1000);
    assert_eq!(rig.run("LINDEX a 50"), Value::Null);
}

#[test]
fn lost_pages_name_their_key_and_allow_its_deletion() {
    let mut rig = rig_with_list();
    rig.state().rows.retain(|key, _| !key.space().is_internal());
    let failure = rig.failure(rig.submit("LINDEX a 50"));
    assert!(failure.detail.contains("\"a\" is damaged"), "{failure:?}");
    assert_eq!(rig.run("DEL a"), Value::Integer(1));
}

#[test]
fn read_needs_no_executor_even_with_stale_pages() {
    let mut rig = rig_with_list();
    rig.freeze_replica();
    rig.run("LSET a 50 new");
    let calls = count(&rig.stats.calls);
    assert_eq!(rig.finish(start_read(&rig, "LINDEX a 50")), Value::bulk("new"));
    assert_eq!(count(&rig.stats.calls), calls);
}

#[test]
fn read_becomes_a_call_if_a_page_changes() {
    let mut rig = rig_with_list();
    let mut reading = start_read(&rig, "LINDEX a 50");
    assert!((&mut reading).now_or_never().is_none());
    rig.run("LSET a 50 new");
    assert_eq!(rig.finish(reading), Value::bulk("new"));
}

#[test]
fn read_becomes_a_call_at_an_undeclared_key() {
    let mut rig = Rig::new();
    rig.run("RPUSH a 1; SET name1 one");
    let names = rig.finish(start_read(&rig, "SORT_RO a GET name*"));
    assert_eq!(names, Value::Array(vec![Value::bulk("one")]));
}

#[test]
fn sweeper_retries_until_pages_and_marker_are_gone() {
    let mut rig = rig_with_list();
    let pages = rig.state().rows.len() - 1;
    let marker = leave_garbage(&rig);
    rig.state().failure = Some((marker, Failure::not_applied(FailureReason::NoQuorum, "")));
    rig.settle();
    rig.state().failure = None;
    rig.advance(1000);
    rig.settle();
    assert!(rig.state().rows.is_empty());
    assert_eq!(count(&rig.stats.swept_pages), pages as u64);
}

#[test]
fn late_sweep_spares_restored_pages() {
    let mut rig = rig_with_list();
    let backup = rig.state().rows.clone();
    leave_garbage(&rig);
    rig.step();
    rig.step();
    rig.poll();
    assert!(rig.state().requests.values().any(Request::is_write));
    rig.state().rows = backup.clone();
    rig.settle();
    assert_eq!(rig.state().rows, backup);
}

/// Trims a list to 10 of 2,000 elements, and returns the marker. The sweeper has yet to start.
fn detach_pages(rig: &mut Rig) -> Key {
    rig.run(&format!("RPUSH a{}", " an-item-with-its-own-page".repeat(2000)));
    rig.state().has_full_disk = true;
    assert_eq!(rig.run("LTRIM a 0 9"), Value::OK);
    let mut state = rig.state();
    state.has_full_disk = false;
    state.has_garbage = true;
    state.rows.keys().find(|key| key.internal_name(Purpose::Detached).is_some()).unwrap().clone()
}

#[test]
fn sweeper_frees_detached_pages_despite_lost_replies_and_leaves_the_head_alone() {
    let mut rig = Rig::new();
    let marker = detach_pages(&mut rig);
    let head = rig.state().rows[&key("a")].clone();
    rig.state().failure = Some((marker.clone(), Failure::unknown(FailureReason::Timeout, "")));
    rig.settle();
    assert!(rig.state().rows.contains_key(&marker));
    for _ in 0..3 {
        rig.advance(1000);
        rig.settle();
    }
    assert_eq!(rig.state().rows[&key("a")], head);
    let bytes: usize = rig.state().rows.values().map(|stored| stored.value.len()).sum();
    assert_eq!(rig.run("MEMORY USAGE a"), Value::Integer(1 + bytes as i64));
}

#[test]
fn late_sweep_of_detached_pages_needs_its_marker() {
    let mut rig = Rig::new();
    let marker = detach_pages(&mut rig);
    while !rig.state().requests.values().any(Request::is_write) {
        assert!(rig.step());
        rig.poll();
    }
    rig.state().rows.remove(&marker);
    let restored = rig.state().rows.len();
    rig.settle();
    assert_eq!(rig.state().rows.len(), restored);
}

#[test]
fn node_that_starts_with_a_wrong_clock_expires_no_field() {
    let mut rig = Rig::new();
    rig.run("HSETEX a EX 60 FIELDS 1 session 1");
    rig.state().lone_time = Some(Timestamp(1 << 42));
    rig.run("HSET a other 1");
    rig.state().lone_time = None;
    assert_eq!(rig.run("HLEN a"), Value::Integer(2));
}

#[test]
fn node_that_starts_with_a_wrong_clock_turns_no_deadline_into_a_delete() {
    let mut rig = Rig::new();
    let deadline = rig.node.time().0 + 60_000;
    rig.run("HSET a field 1");
    rig.state().lone_time = Some(Timestamp(1 << 42));
    let expire = format!(r#"EVAL "return redis.call('PEXPIREAT', 'a', {deadline})" 0"#);
    assert_eq!(rig.run(&expire), Value::Integer(1));
    assert_ne!(rig.run(r#"EVAL "return redis.call('PTTL', 'a')" 0"#), Value::Integer(0));
    rig.state().lone_time = None;
    assert_eq!(rig.run("HLEN a"), Value::Integer(1));
}
