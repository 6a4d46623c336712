//! Keys that expire while all nodes are down.

use super::{TestCluster, wait_for};
use crate::redis::Redis;
use flotilla_api::redis::Value;
use std::net::TcpStream;
use std::time::{Duration, Instant};

#[test]
fn first_commands_after_an_outage_see_no_expired_key() {
    const TTL: Duration = Duration::from_millis(700);
    let mut cluster = TestCluster::replicated();
    let address = cluster.redis_address();
    let checks = [
        ("GET string", Value::Null),
        ("SETNX lock 2", Value::Integer(1)),
        ("HLEN hash", Value::Integer(0)),
        ("EVAL return(redis.call('LLEN',KEYS[1])) 1 list", Value::Integer(0)),
        ("SADD set a", Value::Integer(1)),
        ("HLEN some", Value::Integer(1)),
        ("EXISTS all", Value::Integer(0)),
    ];
    let mut redis = Redis::at(address);
    for line in ["MSET string 1 lock 1", "HSET hash f 1", "RPUSH list a", "SADD set a"] {
        redis.run(line);
    }
    for key in ["string", "lock", "hash", "list", "set"] {
        redis.run(&format!("PEXPIRE {key} {}", TTL.as_millis()));
    }
    redis.run("HSET some lasting 1");
    for key in ["some", "all"] {
        redis.run(&format!("HSETEX {key} PX {} FIELDS 1 f 1", TTL.as_millis()));
    }
    let written = Instant::now();
    cluster.kill_all();
    wait_for("the deadline", || (written.elapsed() > 2 * TTL).then_some(()));

    cluster.restart(0);
    wait_for("the Redis port", || TcpStream::connect(address).ok());
    std::thread::scope(|scope| {
        for (line, expected) in checks {
            scope.spawn(move || assert_eq!(Redis::at(address).run(line), expected, "{line}"));
        }
        cluster.restart(1);
        cluster.restart(2);
    });
}
