//! The shards follow the limits of databases.

use super::*;
use flotilla_protocol::databases::Limit;
use flotilla_types::{Mutation, Space};

#[test]
fn new_limit_holds_before_the_next_tick() {
    for is_cache in [false, true] {
        let mut test = TestShards::leading(1, 1 << 20);
        let mut control = test.cx.control.clone();
        control.databases.limits.insert(Space::DEFAULT, Limit { bytes_max: 1_000, is_cache });
        test.adopt(control);
        for (reply_id, waiting) in [(0, 0), (1, 1), (2, 2)] {
            let put = Mutation::put(Key::new("k").expect("short"), vec![0; 2_000]);
            test.serve(reply_id, SHARD.group, Request::Write(put), 8);
            assert_eq!(test.shard().waiting.lock_waiters(), waiting, "cache: {is_cache}");
        }
    }
}
