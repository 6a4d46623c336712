//! Passwords, and rules for commands and channels. `migrate/users.rs` compares them with Redis.

use super::TestCluster;
use crate::redis::Redis;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_api::redis::Value;

const FILE: &str = "\u{feff}# from Redis\r\nuser default on >first ~* &* +@all\r\n\r\n\
    user worker on >work ~* &jobs:* +@all -flushall -flushdb -incrby \r\n\
    user former off >work ~* +@all";

impl TestCluster {
    fn import_users(&self, file: &str, flags: &[&str]) -> (i32, String, String) {
        self.pipe(file.as_bytes(), &[&["user", "import", "-"], flags].concat())
    }

    fn log_in(&self, node: usize, credentials: &str) -> Redis {
        let mut redis = Redis::at(self.spec(node).resp.expect("a Redis port"));
        redis.run(&format!("AUTH {credentials}"));
        redis
    }

    fn status_for(&self, credentials: &str, line: &str) -> u16 {
        let header = format!("Authorization: Basic {}\r\n", BASE64_STANDARD.encode(credentials));
        self.request(line, &header, b"").status
    }
}

#[track_caller]
fn assert_error(redis: &mut Redis, line: &str, part: &str) {
    let reply = redis.try_run(line);
    assert!(matches!(&reply, Value::Error(error) if error.contains(part)), "{line}: {reply:?}");
}

#[test]
fn rules_hold_in_transactions_scripts_functions_and_http() {
    let cluster = TestCluster::small();
    let (code, _, error) = cluster.import_users(&format!("{FILE}\nuser odd on ~a*b"), &[]);
    assert!(code != 0 && error.contains("line 6") && error.contains("'~a*b'"), "{error}");
    let (code, _, error) = cluster.import_users("user a on >x\nuser b on nopass", &[]);
    assert!(code != 0 && error.contains("user b") && error.contains("'nopass'"), "{error}");
    assert!(cluster.succeed(&["user", "list"]).starts_with("no users"));
    let (_, out, warnings) = cluster.import_users(FILE, &[]);
    assert_eq!(out, "imported default, worker, former\n");
    assert!(warnings.contains("user worker is no administrator"), "{warnings}");

    let mut stranger = Redis::at(cluster.redis_address());
    assert_error(&mut stranger, "GET a", "NOAUTH");
    for credentials in ["work", "worker first", "former work", "nobody work"] {
        assert_error(&mut stranger, &format!("AUTH {credentials}"), "WRONGPASS");
    }
    stranger.run("HELLO 3 AUTH worker work");
    let mut admin = cluster.log_in(0, "first");
    let code = "redis.register_function('add',function()return(redis.call('incrby','a',1))end)";
    admin.run(&format!("FUNCTION LOAD #!lua\tname=library\n{code}"));
    let mut worker = cluster.log_in(0, "worker work");
    worker.run("SET a 1");
    worker.run("PUBLISH jobs:new 1");
    for line in [
        "FLUSHALL",
        "INCRBY a 1",
        "EVAL return(redis.call('incrby','a',1)) 0",
        "FCALL add 0",
        "PUBLISH other 1",
        "SUBSCRIBE __keyevent@0__:del",
        "ACL SETUSER worker +@all",
    ] {
        assert_error(&mut worker, line, "NOPERM");
    }
    worker.run("MULTI");
    worker.run("APPEND a 0");
    admin.run("ACL SETUSER worker -append");
    assert_error(&mut worker, "EXEC", "NOPERM");

    for (credentials, line, status) in [
        ("worker:work", "GET /v1/kv/a", 200),
        ("worker:work", "DELETE /v1/kv?prefix=a", 403),
        ("worker:work", "POST /v1/kv/a/incr", 403),
        ("worker:work", "GET /v1/users", 403),
        ("worker:other", "GET /v1/kv/a", 401),
        ("former:work", "GET /v1/kv/a", 401),
        (":first", "GET /v1/users", 200),
    ] {
        assert_eq!(cluster.status_for(credentials, line), status, "{credentials}: {line}");
    }
    assert_eq!(worker.run("GET a"), Value::bulk("1"));
    let updated = cluster.run(&["user", "update", "worker", "--read=", "--write="]);
    assert_eq!(updated.0, 0, "{updated:?}");
    assert_error(&mut worker, "FLUSHDB", "NOPERM");
    admin.run("ACL SETUSER worker -get -set");
    assert_error(&mut worker, "GET a", "NOPERM");
    assert_error(&mut worker, "SET a 2", "NOPERM");
    assert_eq!(cluster.status_for("worker:work", "GET /v1/kv/a"), 403);
    assert_eq!(cluster.status_for("worker:work", "PUT /v1/kv/a"), 403);
    let audit = std::fs::read_to_string(cluster.spec(0).data_dir.join("audit.log")).expect("a log");
    assert!(!audit.contains("first"), "{audit}");
}

#[test]
fn rotation_reaches_all_nodes_and_keeps_connections() {
    let cluster = TestCluster::start_with(2, &["--shards", "1"]);
    let create = ["user", "create", "app", "--read=", "--commands=+@read", "--password"];
    assert_eq!(cluster.pipe("\u{feff}old\r\n".as_bytes(), &create).1, "created\n");
    assert_eq!(cluster.pipe(b"other", &create).0, 1);
    assert!(cluster.pipe(b"\n", &create).2.contains("empty"));
    let mut connected = cluster.log_in(1, "app old");
    let mut admin = Redis::at(cluster.redis_address());
    admin.run("ACL SETUSER app >new");
    cluster.log_in(1, "app new");
    let listed = cluster.succeed(&["user", "list"]);
    assert_eq!(listed, "app (2 passwords): read all keys; commands -@all +@read\n");
    admin.run("ACL SETUSER app <old");
    assert_error(&mut cluster.log_in(1, "app new"), "AUTH app old", "WRONGPASS");
    assert_error(&mut admin, "ACL SETUSER app <old", "does not exist");
    connected.run("GET a");
    let replace = ["user", "password", "app", "--now"];
    assert_eq!(cluster.pipe(b"newest", &replace).1, "password set\n");
    assert_error(&mut connected, "GET a", "NOAUTH");
    let mut connected = cluster.log_in(1, "app newest");
    assert_eq!(admin.run("ACL DELUSER app absent"), Value::Integer(1));
    assert_error(&mut connected, "GET a", "NOAUTH");
}

#[test]
fn single_backup_has_the_users() {
    let cluster = TestCluster::small();
    assert_eq!(cluster.import_users(FILE, &[]).0, 0);
    assert_eq!(cluster.import_users(FILE, &[]).0, 0, "the same file changes nothing");
    let token = cluster.succeed(&["user", "create", "shop", "--read=shop/"]);
    assert!(cluster.import_users("user shop on", &[]).2.contains("--replace"));
    assert_eq!(cluster.import_users("user former", &["--replace"]).0, 0);
    let file = cluster.path("backup").display().to_string();
    cluster.succeed(&["backup", &file]);

    let other = TestCluster::small();
    other.succeed(&["restore", &file, "--users"]);
    let users = "/v1/users?hashes=true";
    assert_eq!(other.json(users), cluster.json(users));
    other.log_in(0, token.trim());
    assert_error(&mut other.log_in(0, "worker work"), "FLUSHALL", "NOPERM");
}
