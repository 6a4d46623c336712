//! Reads of a few bits at a follower.

use super::count;
use super::node::{Rig, last_value, request};
use crate::{Host, read};
use flotilla_api::redis::Value;
use std::assert_matches;

/// The bit, the calls that the read has needed, and the rows that it has fetched.
fn get_bit(rig: &mut Rig) -> (Value, u64, usize) {
    let (node, limits, request) = (rig.node.clone(), rig.limits, request("GETBIT a 800000"));
    let calls = count(&rig.stats.calls);
    rig.state().fetched_rows = 0;
    let reply = rig.finish(read(&node, &*node.local_store(), &limits, &request, 1));
    (last_value(reply), count(&rig.stats.calls) - calls, rig.state().fetched_rows)
}

#[test]
fn follower_uses_its_copy_of_a_large_string_only_while_that_is_current() {
    let mut rig = Rig::new();
    rig.run("SETBIT a 800000 1");
    rig.freeze_replica();
    assert_eq!(get_bit(&mut rig), (Value::Integer(1), 0, 0));
    rig.run("SETBIT a 800000 0");
    assert_matches!(get_bit(&mut rig), (Value::Integer(0), 1, _));
    rig.run("DEL a");
    assert_eq!(get_bit(&mut rig), (Value::Integer(0), 0, 0));
}
