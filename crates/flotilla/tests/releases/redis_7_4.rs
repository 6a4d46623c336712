//! A recorded node, backup and export with field deadlines, a library and keyspace events.

use super::collections::start_with;
use super::current_binary;
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;

const DEADLINE_MS: i64 = 4_102_444_800_000;
/// The second hash has pages.
const HASHES: [(&str, i64); 2] = [("small", 2), ("large", 300)];

pub(super) fn fill(redis: &mut Redis) {
    redis.run("CONFIG SET notify-keyspace-events Kh");
    redis.run("FUNCTION LOAD #!lua\tname=l\nredis.register_function('f',function()return(7)end)");
    for (key, count) in HASHES {
        let fields: String = (0..count).map(|number| format!(" f{number} v")).collect();
        redis.run(&format!("HSETEX {key} PXAT {DEADLINE_MS} FIELDS {count}{fields}"));
        redis.run(&format!("HPERSIST {key} FIELDS 1 f0"));
    }
}

fn assert_whole(redis: &mut Redis) {
    assert_eq!(redis.run("FCALL f 0"), Value::Integer(7));
    for (key, count) in HASHES {
        assert_eq!(redis.run(&format!("HLEN {key}")), Value::Integer(count));
        let deadlines = Value::Array(vec![Value::Integer(-1), Value::Integer(DEADLINE_MS)]);
        assert_eq!(redis.run(&format!("HPEXPIRETIME {key} FIELDS 2 f0 f1")), deadlines);
    }
}

#[test]
fn node_backup_and_export_open_whole() {
    let mut recorded = TestCluster::unpack("level-3", "one-redis-7-4");
    let mut redis = start_with(&mut recorded, current_binary());
    assert_whole(&mut redis);
    let setting = ["notify-keyspace-events", "hK"].map(Value::bulk).into();
    assert_eq!(redis.run("CONFIG GET notify*"), Value::Array(setting));
    for (command, file) in [("restore", "backup"), ("import", "export")] {
        let mut empty = TestCluster::new(1);
        let mut redis = start_with(&mut empty, current_binary());
        empty.command_of(current_binary(), &format!("{command} {}", recorded.path(file).display()));
        assert_whole(&mut redis);
    }
}
