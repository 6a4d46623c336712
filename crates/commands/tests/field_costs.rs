//! The cost and the space of field deadlines. These tests need the optimized library.

use flotilla_api::redis::Value;
use flotilla_commands::MemoryStore;
use flotilla_commands::testing::{check_rows, fill, purge_all, run_remotely};
use std::time::Duration;

/// A hash with `count` fields that expire within a second, one that expires much later, and one
/// without a deadline. The counts are printed for docs/guides/field-deadlines.md.
fn check_cost_and_space(count: usize, freed_items_max: u64) {
    const BATCH: usize = 1000;
    let mut store = MemoryStore::default();
    store.limits.freed_items_max = freed_items_max;
    for batch in 0..count / BATCH {
        let command = format!("HSETEX k PX {} FIELDS {BATCH}", 1 + batch);
        fill(&mut store, &command, &format!("{batch}:# value"), BATCH as i64);
    }
    store.run("HSETEX k EX 3600 FIELDS 1 late 1");
    store.run("HSET k lasting 1");
    let rows = store.rows().len();
    let cost = |store: &mut MemoryStore, line: &str, pages_max: usize| {
        let (reply, _, pages) = run_remotely(store, line);
        println!("{line}: {pages} pages");
        assert!(pages <= pages_max && !matches!(reply, Value::Error(_)), "{line}: {reply:?}");
        reply
    };
    let lines = [
        "HGET k 1:5",
        "HTTL k FIELDS 1 1:5",
        "HRANDFIELD k",
        "HPEXPIRE k 500 FIELDS 1 1:5",
        "HDEL k 2:7",
        "HSETEX k PX 9 FIELDS 1 new 1",
        "HDEL k new",
    ];
    for line in lines {
        cost(&mut store, line, 20);
    }
    cost(&mut store, "HLEN k", 0);

    store.advance(Duration::from_secs(1));
    let all = cost(&mut store, "HGETALL k", 20 + freed_items_max as usize / 4);
    assert_eq!(
        all,
        Value::Pairs(["late", "lasting"].map(|name| (Value::bulk(name), Value::bulk(1))).into())
    );
    for line in lines {
        cost(&mut store, line, 30);
    }
    let steps = purge_all(&mut store);
    println!("{rows} rows became {} in {steps} steps", store.rows().len());
    assert!(steps <= count / freed_items_max as usize / 8 + 1 && store.rows().len() <= 4);
    check_rows(&store);
}

#[test]
fn cost_is_logarithmic_and_space_is_freed() {
    check_cost_and_space(10_000, 16);
}

#[test]
#[ignore = "writes a million fields"]
fn million_fields_cost_as_little() {
    check_cost_and_space(1_000_000, 512);
}
