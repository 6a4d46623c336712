//! The writes that have cheaper forms in the log: pipelines of `SET` and `SETBIT`, and
//! changes of a large sorted set. Their result follows from the number of rounds.

use crate::redis::Redis;
use flotilla_api::redis::Value;

const COUNT: u64 = 16;
/// A string of 64 KiB.
const LAST_BIT: u64 = (64 << 13) - 1;

/// The keys begin with `name`. The first round is 0.
pub(super) fn write(redis: &mut Redis, name: &str, round: u64) {
    let each = |line: &dyn Fn(u64) -> String| Vec::from_iter((0..COUNT).map(line));
    let ttl = ["", " EX 999999"][round as usize % 2];
    redis.pipeline(&each(&|n| format!("SET {name}/{n} {round}{ttl}")));
    redis.run(&format!("SETBIT {name}/bits {LAST_BIT} 0"));
    redis.pipeline(&each(&|n| format!("SETBIT {name}/bits {} 1", LAST_BIT / COUNT * n + round)));
    redis.pipeline(&each(&|n| format!("ZADD {name}/ranking {n} member-of-round-{round}-{n}")));
    verify(redis, name, round + 1);
}

pub(super) fn verify(redis: &mut Redis, name: &str, rounds: u64) {
    let gets = Vec::from_iter((0..COUNT).map(|n| format!("GET {name}/{n}")));
    assert_eq!(redis.pipeline(&gets), vec![Value::bulk(rounds - 1); COUNT as usize]);
    for line in [format!("BITCOUNT {name}/bits"), format!("ZCOUNT {name}/ranking -inf inf")] {
        assert_eq!(redis.run(&line), Value::Integer((COUNT * rounds) as i64), "{line}");
    }
}
