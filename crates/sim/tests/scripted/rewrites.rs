//! Clients send far more rewrites of a large value than the stores can apply.

use super::driver::{Repeaters, quiet, send, start};
use super::{request, seconds};
use flotilla_protocol::request::{Reply, Request};
use flotilla_sim::scenario::Latency;
use flotilla_types::{Edit, Key, Mutation, Operation, Outcome, Transaction};
use std::assert_matches;
use std::time::Duration;

#[test]
fn surplus_rewrites_are_not_applied_and_other_keys_stay_usable() {
    let key = |name: &'static str| Key::new(name).expect("short");
    let put = |name, bytes| Request::Write(Mutation::put(key(name), vec![0; bytes]));
    let rewrite = |name| {
        Request::Write(Mutation::edit(
            key(name),
            Edit::SetDeadline { ttl: None, rules: Vec::new() },
        ))
    };
    let mut scenario = quiet(3, 1);
    // Each rewrite is an apply job of its own.
    scenario.node.memory.checkpoint_bytes = 1 << 20;
    let mut world = start(scenario);
    let reply = request(&mut world, 0, put("big", 2 << 20), seconds(10));
    assert_matches!(reply, Some(Reply::Written(_)));
    world.scenario.store = Latency { min_us: 100_000, max_us: 100_000 };
    for _ in 0..200 {
        send(&mut world, 0, rewrite("big"), seconds(16));
    }
    match request(&mut world, 0, rewrite("big"), seconds(1)) {
        Some(Reply::Failed(failure)) => assert_eq!(failure.outcome, Outcome::NotApplied),
        reply => panic!("{reply:?}"),
    }
    for other in [put("small", 1), rewrite("small")] {
        let reply = request(&mut world, 0, other, seconds(5));
        assert_matches!(reply, Some(Reply::Written(_)));
    }
    assert!(world.violation.is_none(), "{:?}", world.violation);
}

#[test]
fn surplus_rewrites_wait_during_the_pause_of_a_backup() {
    let mut world = start(quiet(3, 1));
    world.scenario.link = Latency { min_us: 100_000, max_us: 100_000 };
    let edit = Edit::SetDeadline { ttl: None, rules: Vec::new() };
    let rewrite = Request::Write(Mutation::edit(Key::new("k").expect("short"), edit));
    let mut clients = Repeaters::new(std::iter::repeat_n(rewrite, 2_000));
    clients.run_for(&mut world, Duration::from_millis(100));
    send(&mut world, 0, Request::Pause(2_000), seconds(1));
    clients.run_for(&mut world, seconds(1));
    assert_eq!(clients.run_for(&mut world, Duration::from_millis(900)).len(), 0);
    assert!(!clients.run_for(&mut world, seconds(1)).is_empty());
}

#[test]
fn a_transaction_that_copies_too_much_is_refused() {
    let key = |name: &'static str| Key::new(name).expect("short");
    let put = |name| Mutation::put(key(name), vec![0; 600 << 10]);
    let edit = Edit::SetDeadline { ttl: None, rules: Vec::new() };
    let rewrites = |name, count| vec![Mutation::edit(key(name), edit.clone()); count];
    let mut scenario = quiet(3, 2);
    // The limit is 1 MiB.
    scenario.node.memory.total_bytes = 32 << 20;
    let mut world = start(scenario);
    let mut is_applied = |mutations: Vec<Mutation>| {
        let transaction = Transaction::of(mutations.into_iter().map(Operation::Write).collect());
        match request(&mut world, 0, Request::Transaction(transaction.into()), seconds(10)) {
            Some(Reply::Transaction(_)) => true,
            Some(Reply::Failed(failure)) if failure.detail.contains("--memory-bytes") => {
                assert_eq!(failure.outcome, Outcome::NotApplied);
                false
            }
            reply => panic!("{reply:?}"),
        }
    };
    // The keys `a` and `b` are in different shards.
    assert!(is_applied(vec![put("a")]));
    assert!(!is_applied(rewrites("a", 3)));
    assert!(!is_applied([vec![put("b")], rewrites("b", 3)].concat()));
    assert!(!is_applied([vec![put("b")], rewrites("a", 3)].concat()));
    assert!(is_applied(rewrites("a", 2)));
    let other = request(&mut world, 0, Request::Get { key: key("b") }, seconds(10));
    assert_eq!(other, Some(Reply::Absent));
}
