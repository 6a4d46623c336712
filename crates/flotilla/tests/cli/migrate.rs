//! `flotilla import --from`, against a real Redis.

use super::bad_gateway::Loss;
use super::key_files::Identity;
use super::writer::Writer;
use super::{TestCluster, flotilla, outcome, wait_for};
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_local_cluster::{free_addresses, spawn_bound};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

struct Source {
    process: Child,
    address: SocketAddr,
    redis: Redis,
}

impl Source {
    fn start(cluster: &TestCluster, flags: &str) -> Source {
        let address = free_addresses(1, None).expect("a port")[0];
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--port", &address.port().to_string()]);
        command.args(flags.split_whitespace()).current_dir(&cluster.dir).stdout(Stdio::null());
        let process = spawn_bound(&mut command).expect("redis-server is installed");
        wait_for("Redis", || TcpStream::connect(address).ok());
        Source { process, address, redis: Redis::at(address) }
    }

    /// Calls `write` until the import has finished its first copy.
    fn follow(&mut self, cluster: &TestCluster, mut write: impl FnMut(&mut Redis)) -> Child {
        let url = format!("redis://{}", self.address);
        let mut command = cluster.prepare(&["import", "--from", &url, "--follow"]);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut import = spawn_bound(&mut command).expect("started");
        let mut copy = Redis::at(cluster.redis_address());
        // The scan may find the first value, but not the second.
        for value in ["first", "second"] {
            self.redis.run(&format!("SET marker {value}"));
            wait_for("copy of the marker", || {
                write(&mut self.redis);
                let has_ended = import.try_wait().expect("a process").is_some();
                (has_ended || copy.run("GET marker") == Value::bulk(value)).then_some(())
            });
        }
        import
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn interrupt(import: Child) -> (i32, String, String) {
    let kill = format!("kill -INT {}", import.id());
    Command::new("sh").args(["-c", &kill]).status().expect("a signal");
    outcome(import.wait_with_output().expect("an end"))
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
        let (code, _, error) = outcome(import.wait_with_output().expect("an end"));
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
    let (code, _, error) = cluster.run(&["import", "--from", &url]);
    assert!(code == 0 && error.contains("is a replica"), "{error}");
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

    let (code, _, error) = import(&url);
    assert!(
        code == 1 && error.contains("key is empty") && error.contains("database 17"),
        "{error}"
    );
    cluster.succeed(&["import", "--from", &format!("{url}/17"), "--from-ca", "cert", "--db", "0"]);
    assert_eq!(cluster.succeed(&["scan"]), "a\t1\nb\t2\nlist\t(list, length 300)\n");
    let ttl = Redis::at(cluster.redis_address()).run("TTL a");
    assert!(matches!(ttl, Value::Integer(800..=1000)), "{ttl:?}");
}
