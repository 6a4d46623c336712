//! `flotilla import --from`, against a real Redis, another cluster, or a stand-in for Redis.

mod completeness;
mod connections;
mod field_deadlines;
mod functions;
mod indexes;
mod large_keys;
mod left_out;
mod redis_cluster;
mod relay;
mod sentinel;
mod source;
mod stand_in;
mod users;
mod way_back;

use super::bad_gateway::Loss;
use super::key_files::Identity;
use super::writer::Writer;
use super::{TestCluster, flotilla, outcome};
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_local_cluster::{free_addresses, spawn_bound};
use source::Source;
use std::assert_matches;
use std::process::{Child, Command, Stdio};

/// The exit code, standard output and standard error.
type Outcome = (i32, String, String);

/// `line` has the URL of Redis, and flags.
fn spawn(cluster: &TestCluster, line: &str) -> Child {
    let mut command = cluster.prepare(&["import", "--from"]);
    command.args(line.split_whitespace()).stdout(Stdio::piped()).stderr(Stdio::piped());
    spawn_bound(&mut command).expect("started")
}

fn finish(import: Child) -> Outcome {
    outcome(import.wait_with_output().expect("the end"))
}

fn import(cluster: &TestCluster, line: &str) -> Outcome {
    finish(spawn(cluster, line))
}

#[track_caller]
fn assert_outcome((code, _, error): Outcome, expected_code: i32, message: &str) {
    assert!(code == expected_code && error.contains(message), "exit code {code}: {error:.600}");
}

fn key_count(cluster: &TestCluster) -> usize {
    cluster.succeed(&["scan"]).lines().count()
}

fn interrupt(import: Child) -> Outcome {
    let kill = format!("kill -INT {}", import.id());
    Command::new("sh").args(["-c", &kill]).status().expect("a signal");
    finish(import)
}

#[test]
fn url_without_from_is_explained_and_not_repeated() {
    let (code, _, error) = flotilla(&["import", "--dry-run", "redis://:secret@localhost"]);
    assert!(code == 2 && error.contains("--from") && !error.contains("secret"), "{error}");
}

#[test]
#[ignore = "needs redis-server"]
fn follow_under_writes_gives_equal_contents_and_deadlines() {
    let cluster = TestCluster::replicated();
    let mut source = Source::start(&cluster, "");
    source.redis.fill();
    let writer = Writer::start(source.address);
    let mut round = 0;
    let import = source.follow(&cluster, |redis| {
        round += 1;
        for line in ["SELECT 3", "LMOVE list list LEFT RIGHT", "SELECT 0", "INCR counter"] {
            redis.run(line);
        }
        redis.run(&format!("HSET new{} f{round} v", round % 7));
        redis.run(&format!("DEL new{}", round % 5));
    });
    writer.rounds().wait_for_new();
    writer.stop();
    for line in [
        "RENAME hash set",
        "PERSIST list",
        "MOVE zset 9",
        "PEXPIRE bitmap 0",
        "XACK stream g 3-1",
        "XGROUP DESTROY empty idle",
    ] {
        source.redis.run(line);
    }
    let (code, out, error) = interrupt(import);
    assert_eq!((code, &*out, error.lines().count()), (0, "", 1), "{error}");
    assert!(error.starts_with("Following changes"), "{error}");
    source.redis.assert_equals(&mut Redis::at(cluster.redis_address()));

    let url = format!("redis://{}", source.address);
    assert!(cluster.run(&["import", "--from", &url, "--follow"]).2.contains("needs an empty one"));
}

#[test]
#[ignore = "needs redis-server"]
fn follow_into_a_smaller_cache_names_its_evictions() {
    let cluster = TestCluster::small();
    super::databases::set(&cluster, "0 --cache --bytes-max=1MiB");
    let mut source = Source::start(&cluster, "");
    source.redis.commit((0..300).map(|number| format!("SET k{number} {}", "x".repeat(10_000))));
    let url = source.url();
    let mut import = spawn(&cluster, &format!("{url} --follow"));
    crate::wait_for("the refusal", || import.try_wait().expect("a process"));
    let outcome = finish(import);
    assert!(!outcome.2.contains("Following changes"), "{outcome:?}");
    assert_outcome(outcome, 1, "the keys that database 0 evicts");
    Redis::at(cluster.redis_address()).run("FLUSHALL");
    let import = source.follow_through(&cluster, &format!("{url} --allow-incomplete"), |_| ());
    assert_outcome(interrupt(import), 0, "has probably evicted");
}

#[test]
#[ignore = "needs redis-server"]
fn copy_survives_a_502() {
    for loss in Loss::ALL {
        let cluster = TestCluster::small();
        let mut source = Source::start(&cluster, "");
        source.redis.fill();
        let line = format!("import --from redis://{}", source.address);
        cluster.survive(loss, &["GET /v1/cluster", "POST /v1/batch"], &line);
        source.redis.assert_equals(&mut Redis::at(cluster.redis_address()));
    }
}

#[test]
#[ignore = "needs redis-server"]
fn follow_fails_if_it_may_miss_changes() {
    for (line, expected) in [("FLUSHDB", "was flushed"), ("CLIENT KILL TYPE normal", "Redis")] {
        let cluster = TestCluster::small();
        let mut source = Source::start(&cluster, "");
        let import = source.follow(&cluster, |_| ());
        source.redis.run(line);
        let (code, _, error) = finish(import);
        assert!(code == 1 && error.contains("incomplete") && error.contains(expected), "{error}");
    }
}

#[test]
#[ignore = "needs redis-server"]
fn follow_fails_after_changes_that_tracking_does_not_report() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    let primary = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let demote = format!("REPLICAOF 127.0.0.1 {}", primary.local_addr().expect("bound").port());
    for (line, expected) in [("SWAPDB 0 1", "SWAPDB"), (&demote, "become a replica")] {
        let import = source.follow(&cluster, |_| ());
        source.redis.run(line);
        let (code, _, error) = interrupt(import);
        assert!(code == 1 && error.contains(expected), "{error}");
        Redis::at(cluster.redis_address()).run("FLUSHALL");
    }
    let url = format!("redis://{}", source.address);
    assert!(cluster.run(&["import", "--from", &url, "--follow"]).2.contains("needs the primary"));
}

#[test]
#[ignore = "needs redis-server"]
fn copy_over_tls_lists_keys_that_it_leaves_out() {
    let cluster = TestCluster::small();
    let identity = Identity::new();
    std::fs::write(cluster.path("cert"), identity.certificate_pem()).expect("written");
    std::fs::write(cluster.path("key"), identity.key_pem()).expect("written");
    let tls = free_addresses(1, None).expect("a port")[0];
    let flags = format!(
        "--tls-port {} --tls-cert-file cert --tls-key-file key --tls-auth-clients no \
         --requirepass secret --databases 20 --rename-command PEXPIRETIME hidden",
        tls.port()
    );
    let mut source = Source::start(&cluster, &flags);
    let push = format!("RPUSH list{}", " v".repeat(300));
    for line in ["AUTH secret", "SET a 1 EX 1000", &push, "SET  unnamed", "SELECT 17", "SET b 2"] {
        source.redis.run(line);
    }
    let import = |url: &str| cluster.run(&["import", "--from", url, "--from-ca", "cert"]);
    let url = format!("rediss://default:secret@{tls}");
    assert!(cluster.run(&["import", "--from", &url]).2.contains("--from-ca"));
    assert!(import(&format!("rediss://{tls}")).2.contains("needs a password"));
    let (_, _, error) = import(&format!("rediss://:secret2@{tls}"));
    assert!(error.contains("WRONGPASS") && !error.contains("secret"), "{error}");

    assert_outcome(import(&url), 1, "database 17");
    assert_eq!(key_count(&cluster), 0);
    let (code, _, error) =
        cluster.run(&["import", "--from", &url, "--from-ca", "cert", "--allow-incomplete"]);
    assert!(
        code == 0 && error.contains("key is empty") && error.contains("database 17"),
        "{error}"
    );
    let (code, _, notice) =
        cluster.run(&["import", "--from", &format!("{url}/17"), "--from-ca", "cert", "--db", "0"]);
    assert!(code == 0 && notice.lines().count() == 1 && notice.contains("user import"), "{notice}");
    assert_eq!(cluster.succeed(&["scan"]), "a\t1\nb\t2\nlist\t(list, length 300)\n");
    let ttl = Redis::at(cluster.redis_address()).run("TTL a");
    assert_matches!(ttl, Value::Integer(800..=1000));
}
