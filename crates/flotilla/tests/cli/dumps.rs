//! The dumps of other tools, and files of commands, in `import`.

use super::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use serde_json::json;
use std::assert_matches;
use std::fs::File;
use std::process::Command;

#[test]
fn dump_keeps_its_types_ttls_and_databases() {
    let cluster = TestCluster::small();
    let long = Vec::from_iter((0..12_000).map(|number| number.to_string()));
    let entries = json!([{"id": "1-1", "body": {"f": "v"}}]);
    let dump = json!([
        {"key": "user:1", "type": "hash", "ttl": 900, "value": {"name": "Ann"}},
        {"key": "long", "type": "set", "ttl": 900, "value": long, "db": 3},
        {"key": "events", "type": "stream", "ttl": -1, "value": entries},
        {"key": "idle", "type": "stream", "value": []},
        {"key": "vanished", "type": "none", "ttl": -2, "value": ""},
    ]);
    let (code, _, error) = cluster.pipe(dump.to_string().as_bytes(), &["import"]);
    assert!(code == 0 && error.contains("--ttl-unit") && error.contains("skipped: 1"), "{error}");

    let mut redis = Redis::at(cluster.redis_address());
    assert_eq!(redis.run("HGET user:1 name"), Value::Bulk("Ann".into()));
    assert_matches!(redis.run("TTL user:1"), Value::Integer(600..=960));
    assert_eq!(redis.run("XLEN events"), Value::Integer(1));
    assert_eq!(redis.run("TTL events"), Value::Integer(-1));
    assert_eq!(redis.run("EXISTS idle vanished"), Value::Integer(1));
    redis.run("SELECT 3");
    assert_eq!(redis.run("SCARD long"), Value::Integer(12_000));
    assert_matches!(redis.run("TTL long"), Value::Integer(600..=960));
}

#[test]
#[ignore = "needs redis-cli"]
fn file_of_commands_is_refused_and_loads_with_redis_cli() {
    let cluster = TestCluster::small();
    let address = cluster.redis_address();
    for (name, commands) in [
        ("inline", "DEL     h\nHMSET   h name 'Ann Lee'\nEXPIRE  h 900\n"),
        ("resp", "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n"),
        ("appendonly.aof.1.incr.aof", "*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n"),
    ] {
        std::fs::write(cluster.path(name), commands).expect("written");
        let (code, _, error) = cluster.run(&["import", name]);
        assert_eq!(code, 1, "{error}");
        assert_eq!(error.contains("only the latest changes"), name.ends_with(".aof"), "{error}");
        let output = Command::new("redis-cli")
            .args(["-h", &address.ip().to_string(), "-p", &address.port().to_string(), "--pipe"])
            .stdin(File::open(cluster.path(name)).expect("the file"))
            .output()
            .expect("redis-cli runs");
        assert!(output.status.success(), "{output:?}");
    }
    let mut redis = Redis::at(address);
    assert_eq!(redis.run("HGET h name"), Value::Bulk("Ann Lee".into()));
    assert_eq!(redis.run("GET a"), Value::Bulk("1".into()));
}
