//! A recorded node whose log has the cheaper writes of level 6: packed puts, amendments of a large
//! string and patches of pages. Its tables have whole filters.

use super::collections::start_with;
use super::current_binary;
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use std::assert_matches;

const COUNT: i64 = 300;
/// A century.
const TTL_SECONDS: i64 = 3_153_600_000;

/// The keys of one round begin with its name.
pub(super) fn fill(redis: &mut Redis, round: &str) {
    let each = |line: &dyn Fn(i64) -> String| Vec::from_iter((0..COUNT).map(line));
    redis.pipeline(&each(&|n| format!("SET {round}/plain{n} {n}")));
    redis.pipeline(&each(&|n| format!("SET {round}/expiring{n} {n} EX {TTL_SECONDS}")));
    redis.run(&format!("SETBIT {round}/bits 999999 0"));
    redis.pipeline(&each(&|n| format!("SETBIT {round}/bits {} 1", 1_000 * n)));
    redis.pipeline(&each(&|n| format!("ZADD {round}/ranking 0 member-with-a-long-name-{n}")));
    for n in 0..10 {
        redis.run(&format!("ZINCRBY {round}/ranking 1 member-with-a-long-name-{}", 20 * n));
    }
}

#[test]
fn node_with_packed_writes_opens_whole() {
    let mut recorded = TestCluster::unpack("level-6", "one-packed");
    let mut redis = start_with(&mut recorded, current_binary());
    for round in ["stored", "logged"] {
        for n in 0..COUNT {
            for kind in ["plain", "expiring"] {
                assert_eq!(
                    redis.run(&format!("GET {round}/{kind}{n}")),
                    Value::bulk(n.to_string())
                );
            }
            assert_eq!(redis.run(&format!("GETBIT {round}/bits {}", 1_000 * n)), Value::Integer(1));
        }
        let ttl = redis.run(&format!("TTL {round}/expiring0"));
        assert_matches!(ttl, Value::Integer(1..=TTL_SECONDS));
        for (line, count) in [
            (format!("BITCOUNT {round}/bits"), COUNT),
            (format!("ZCOUNT {round}/ranking 0 0"), COUNT - 10),
            (format!("ZCOUNT {round}/ranking 1 1"), 10),
        ] {
            assert_eq!(redis.run(&line), Value::Integer(count), "{line}");
        }
    }
}
