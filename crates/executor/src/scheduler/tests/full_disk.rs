//! Calls while the disk accepts only removals.

use super::node::{Rig, key};
use flotilla_api::redis::Value;
use flotilla_protocol::request::{Failure, FailureReason};

fn full_rig() -> Rig {
    let mut rig = Rig::new();
    let pairs: String = (0..30).map(|number| format!(" {number} {number}")).collect();
    rig.run(&format!("RPUSH l{pairs}; HSET h{pairs}; SADD s{pairs}; ZADD z{pairs}"));
    rig.run("RPUSH small a b; XADD x 1 f v; XADD x 2 f v; XADD x 3 f v; XGROUP CREATE x g 0");
    rig.state().has_full_disk = true;
    rig
}

#[test]
fn removals_pass() {
    let mut rig = full_rig();
    for (text, count) in [
        ("LPOP small; LLEN small", 1),
        ("LTRIM l 10 -1; BRPOP none l 0; LLEN l", 49),
        ("RPOPLPUSH l active; LLEN active", 1),
        ("HDEL h 1 2", 2),
        ("SREM s 1", 1),
        ("EVAL \"return(redis.call('zrem',KEYS[1],1))\" 1 z", 1),
        ("XREADGROUP GROUP g c STREAMS x >; XACK x g 1", 1),
        ("XDEL x 1", 1),
        ("XTRIM x MAXLEN 1", 1),
    ] {
        assert_eq!(rig.run(text), Value::Integer(count), "{text}");
    }
}

#[test]
fn removal_does_not_let_other_writes_of_its_call_pass() {
    let mut rig = full_rig();
    for text in ["RPUSH l x", "PUBLISH c m", "COPY h i", "EVAL \"redis.call('incr','n')\" 0"] {
        let id = rig.submit(&format!("LPOP l; {text}"));
        assert_eq!(rig.failure(id).reason, FailureReason::DiskFull, "{text}");
    }
    assert_eq!(rig.run("LLEN l"), Value::Integer(60));
}

#[test]
fn pop_passes_between_refused_pushes() {
    let mut rig = full_rig();
    let [before, pop, after] = ["LPUSH l x", "LPOP l", "LPUSH l y"].map(|text| rig.submit(text));
    assert_eq!(rig.value(pop), Value::bulk(0));
    assert_eq!([before, after].map(|id| rig.failure(id).reason), [FailureReason::DiskFull; 2]);
}

#[test]
fn removal_fails_if_the_reserve_is_spent() {
    let mut rig = full_rig();
    let full = Failure::not_applied(FailureReason::DiskFull, "");
    rig.state().failure = Some((key("l"), full.clone()));
    assert_eq!(rig.failure(rig.submit("LPOP l")), full);
}
