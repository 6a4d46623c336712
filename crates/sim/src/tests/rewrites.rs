//! Clients send far more rewrites of a large value than the stores can apply.

use super::driver::{quiet, send, start};
use super::{request, seconds};
use crate::scenario::Latency;
use flotilla_node::{Reply, Request};
use flotilla_types::{Edit, Key, Mutation, Outcome};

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
    scenario.node.persist_bytes = 1 << 20;
    let mut world = start(scenario);
    let reply = request(&mut world, 0, put("big", 2 << 20), seconds(10));
    assert!(matches!(reply, Some(Reply::Written(_))), "{reply:?}");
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
        assert!(matches!(reply, Some(Reply::Written(_))), "{reply:?}");
    }
    assert!(world.violation.is_none(), "{:?}", world.violation);
}
