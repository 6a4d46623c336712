//! The limits of documents. `testscripts/json` has the replies.

use crate::{CallLimits, ErrorKind, MemoryStore};
use flotilla_api::redis::Value;
use flotilla_json::{DEPTH_MAX, VALUES_MAX};
use flotilla_types::VALUE_BYTES_DEFAULT_MAX;
use std::assert_matches;

fn run(store: &mut MemoryStore, line: &str) -> Value {
    store.run_words(&Vec::from_iter(line.split(' ').map(|word| word.to_owned().into())))
}

/// The command must name the limit, and leave the key `k` as it is.
#[track_caller]
fn assert_refused(store: &mut MemoryStore, line: &str, limit: &str) {
    let before = store.run("JSON.GET k");
    let reply = run(store, line);
    assert_matches!(&reply, Value::Error(text) if text.contains(limit), "{line:.60}: {reply:?}");
    assert_eq!(ErrorKind::of(&reply), Some(ErrorKind::Limit));
    assert!(store.run("JSON.GET k") == before);
}

/// With the budget of a container of 256 MiB.
fn small_node() -> MemoryStore {
    MemoryStore::new(CallLimits::within(153 << 20, VALUE_BYTES_DEFAULT_MAX))
}

#[test]
fn no_change_makes_a_document_too_deep_or_too_large() {
    let mut store = MemoryStore::default();
    let deepest = "[".repeat(DEPTH_MAX) + &"]".repeat(DEPTH_MAX);
    assert_eq!(run(&mut store, &format!("JSON.SET k $ {deepest}")), Value::OK);
    assert_matches!(store.run("JSON.RESP k"), Value::Array(_));
    assert_refused(&mut store, &format!("JSON.SET k $ [{deepest}]"), "127 levels");
    assert_refused(&mut store, "JSON.ARRAPPEND k $..* []", "127 levels");
    assert_refused(&mut store, &format!("JSON.GET k ${}.a", "..*".repeat(9)), "5000000 steps");

    store.limits.value_bytes_max = 8;
    assert_eq!(run(&mut store, r#"JSON.SET k $ "123456""#), Value::OK);
    assert_refused(&mut store, r#"JSON.STRAPPEND k "7""#, "--value-bytes-max");
}

#[test]
fn small_node_edits_the_most_values_and_the_longest_string() {
    let mut store = small_node();
    let zeros = format!("JSON.SET k $ [{}0]", "0,".repeat(VALUES_MAX - 2));
    assert_eq!(run(&mut store, &zeros), Value::OK);
    assert_eq!(store.run("JSON.NUMINCRBY k [-1] 1"), Value::bulk(1));
    assert_refused(&mut store, "JSON.ARRAPPEND k $ 0", "250000 values");

    let text = "a".repeat(VALUE_BYTES_DEFAULT_MAX - 9);
    assert_eq!(run(&mut store, r#"JSON.SET k $ {"s":""}"#), Value::OK);
    assert_eq!(run(&mut store, &format!(r#"JSON.SET k s "{text}""#)), Value::OK);
    assert_eq!(run(&mut store, r#"JSON.STRAPPEND k s "b""#), Value::Integer(text.len() as i64 + 1));
}

#[test]
fn small_request_cannot_take_much_memory() {
    let mut store = small_node();
    let text = "a".repeat(10_000);
    let strings = format!("JSON.SET k $ [{}[]]", r#""",[],"#.repeat(10_000));
    assert_eq!(run(&mut store, &strings), Value::OK);
    for line in [
        format!(r#"JSON.SET k $[*] "{text}""#),
        format!(r#"JSON.MERGE k $[*] "{text}""#),
        format!(r#"JSON.STRAPPEND k $[*] "{text}""#),
        format!(r#"JSON.ARRAPPEND k $[*] "{text}""#),
    ] {
        assert_refused(&mut store, &line, "--value-bytes-max");
    }
    assert_refused(&mut store, &format!("JSON.GET k INDENT {text}"), "--memory-bytes");
    let repeated = format!("JSON.GET k $[{}*]", "*,".repeat(100));
    assert_refused(&mut store, &repeated, "5000000 steps");
    store.limits.memory_bytes_max /= 2;
    assert_refused(&mut store, &repeated, "--memory-bytes");
}
