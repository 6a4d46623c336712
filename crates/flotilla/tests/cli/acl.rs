//! Passwords, and rules for commands and channels. `migrate/users.rs` compares them with Redis.

use super::TestCluster;
use crate::redis::Redis;
use crate::releases::cluster::send;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_api::redis::Value;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

const FILE: &str = "\u{feff}# from Redis\r\nuser default on >first ~* &* +@all\r\n\r\n\
    user worker on >work ~* &jobs:* +@all -flushall -flushdb -incrby \r\n\
    user former off >work ~* +@all";
const CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----
MIIBbzCCARWgAwIBAgIUPkc1cN/T1lrLZT+NCXHT9H+As9AwCgYIKoZIzj0EAwIw
DDEKMAgGA1UEAwwBeDAgFw0yNzAxMDkxOTQ3MDVaGA8yMTI2MTIxNjE5NDcwNVow
DDEKMAgGA1UEAwwBeDBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IABIIeDm08cn3H
Du2mTuCm5vFofY7XrF0nb74PpuaHDI8oNonhv/jW6OLvLxiDK715t+FHjNoUdMCJ
Y3BPW/4YVSqjUzBRMB0GA1UdDgQWBBQsV3axfeebIDGhnuuLUZnCRYIaPTAfBgNV
HSMEGDAWgBQsV3axfeebIDGhnuuLUZnCRYIaPTAPBgNVHRMBAf8EBTADAQH/MAoG
CCqGSM49BAMCA0gAMEUCIQDw/v8lYORjz7YDgHx9a6ahD2/g/+npOWudU9sOYYto
AgIgPIkaBnFjFCKeZoxTvtFZtOcEbE2Mt7+2K8e2G/zoqKc=
-----END CERTIFICATE-----
";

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

    /// A node answers `LOADING` instead until its list of users is confirmed.
    fn wait_for_logout(&self, redis: &mut Redis) {
        self.wait_for("a logout", || {
            matches!(redis.try_run("ACL WHOAMI"), Value::Error(error) if error.contains("NOAUTH"))
                .then_some(())
        });
    }

    /// Returns the lines after the first event.
    fn watch_as(&self, credentials: &str) -> impl Iterator<Item = String> + use<> {
        let mut socket = TcpStream::connect(self.spec(0).http).expect("a connection");
        socket.set_read_timeout(Some(crate::WAIT_MAX)).expect("a timeout");
        let header = format!("Authorization: Basic {}", BASE64_STANDARD.encode(credentials));
        let request = format!(
            "GET /v1/watch?prefix=s HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             {header}\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).expect("sent");
        let mut lines = BufReader::new(socket).lines().map(|line| line.expect("a line"));
        assert!(lines.any(|line| line.starts_with("event:")));
        lines
    }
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
    assert!(warnings.contains("worker is not an administrator"), "{warnings}");

    let mut stranger = Redis::at(cluster.redis_address());
    stranger.assert_error("GET a", "NOAUTH");
    for credentials in ["work", "worker first", "former work", "nobody work"] {
        stranger.assert_error(&format!("AUTH {credentials}"), "WRONGPASS");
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
        worker.assert_error(line, "NOPERM");
    }
    worker.run("MULTI");
    worker.run("APPEND a 0");
    admin.run("ACL SETUSER worker -append");
    worker.assert_error("EXEC", "NOPERM");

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
    worker.assert_error("FLUSHDB", "NOPERM");
    admin.run("ACL SETUSER worker -get -set");
    worker.assert_error("GET a", "NOPERM");
    worker.assert_error("SET a 2", "NOPERM");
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
    cluster.log_in(1, "app new").assert_error("AUTH app old", "WRONGPASS");
    admin.assert_error("ACL SETUSER app <old", "does not exist");
    connected.run("GET a");
    let replace = ["user", "password", "app", "--now"];
    assert_eq!(cluster.pipe(b"newest", &replace).1, "password set\n");
    assert!(matches!(connected.try_run("GET a"), Value::Error(_)));
    cluster.wait_for_logout(&mut connected);
    let mut connected = cluster.log_in(1, "app newest");
    assert_eq!(admin.run("ACL DELUSER app absent"), Value::Integer(1));
    assert!(matches!(connected.try_run("GET a"), Value::Error(_)));
    cluster.wait_for_logout(&mut connected);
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
    other.log_in(0, "worker work").assert_error("FLUSHALL", "NOPERM");
}

#[test]
fn off_and_urgent_changes_log_out() {
    let cluster = TestCluster::small();
    let token = cluster.succeed(&["user", "create", "root", "--admin"]);
    let mut admin = cluster.log_in(0, token.trim());
    admin.run("ACL SETUSER app on >old ~* +@all");
    let mut idle = cluster.log_in(0, "app old");
    admin.run("ACL SETUSER app off");
    admin.run("ACL SETUSER app resetpass >new on");
    idle.assert_error("GET a", "NOAUTH");

    for is_urgent in [false, true] {
        let mut anonymous = Redis::at(cluster.redis_address());
        anonymous.run("GET a");
        admin.run("ACL SETUSER default >first -flushall");
        anonymous.run("GET a");
        anonymous.assert_error("FLUSHALL", "NOPERM");
        if is_urgent {
            assert_eq!(cluster.pipe(b"second", &["user", "password", "default", "--now"]).0, 0);
        } else {
            admin.run("ACL SETUSER default off");
            admin.run("ACL SETUSER default on");
        }
        anonymous.assert_error("GET a", "NOAUTH");
        cluster.succeed(&["user", "delete", "default"]);
    }

    cluster.succeed(&["user", "create", "default", "--read=a"]);
    for rule in [">third", "<third", "-flushall"] {
        admin.run(&format!("ACL SETUSER default {rule}"));
        Redis::at(cluster.redis_address()).assert_error("FLUSHALL", "NOAUTH");
    }
}

#[test]
fn reset_leaves_no_token_of_a_former_certificate_user() {
    let cluster = TestCluster::small();
    let file = cluster.path("client.pem").display().to_string();
    std::fs::write(&file, CERTIFICATE).expect("written");
    cluster.succeed(&["user", "create", "app", "--read=", "--cert", &file]);
    let rotate = |flags: &[&str]| cluster.run(&[&["user", "rotate", "app"], flags].concat());
    assert_eq!(rotate(&[]).0, 0);
    let mut admin = Redis::at(cluster.redis_address());
    for rule in ["resetpass", "reset", "off nopass"] {
        admin.assert_error(&format!("ACL SETUSER app {rule}"), "user rotate --now");
    }
    let token = rotate(&["--now"]).1;
    let mut app = cluster.log_in(0, token.trim());
    admin.run("ACL SETUSER app resetpass");
    app.assert_error("GET a", "NOAUTH");
}

#[test]
fn new_rules_hold_for_waiting_clients_and_logs_hide_passwords() {
    let cluster = TestCluster::small();
    let mut admin = Redis::at(cluster.redis_address());
    admin.run("ACL SETUSER app on >secret ~* &* +@all -flushall");
    let mut watch = cluster.watch_as("app:secret");
    let mut app = cluster.log_in(0, "app secret");
    let pop = std::thread::spawn(move || app.assert_error("BLPOP jobs 0", "NOPERM"));
    cluster.wait_for("a blocked client", || {
        format!("{:?}", admin.run("INFO clients")).contains("blocked_clients:1").then_some(())
    });
    admin.run("ACL SETUSER app -@all");
    admin.run("RPUSH jobs one");
    admin.run("SET s hidden");
    pop.join().expect("a refusal");
    assert_eq!(admin.run("LLEN jobs"), Value::Integer(1));
    assert!(!watch.any(|line| line.contains("hidden")));

    admin.run("CONFIG SET slowlog-log-slower-than 0");
    admin.assert_error("ACL SETUSER >hunter2", "invalid name");
    let log = format!("{:?}", admin.run("SLOWLOG GET"));
    assert!(log.contains("SETUSER") && !log.contains("hunter2"), "{log}");
}

#[test]
fn outdated_node_accepts_no_password_and_keeps_no_anonymous_client() {
    let mut cluster = TestCluster::start_with(3, &["--shards", "1", "--insecure"]);
    let mut admin = Redis::at(cluster.redis_address());
    admin.run("ACL SETUSER app on >old ~* +@all");
    cluster.log_in(2, "app old");
    cluster.stop(2);
    admin.run("ACL SETUSER app resetpass >new");
    admin.run("ACL SETUSER default >secret");
    cluster.kill_all();
    cluster.restart(2);
    let address = cluster.spec(2).resp.expect("a Redis port");
    cluster.wait_for("the Redis port", || TcpStream::connect(address).ok());
    let (mut app, mut anonymous) = (Redis::at(address), Redis::at(address));
    anonymous.run("ACL WHOAMI");
    for login in ["AUTH app old", "HELLO 2 AUTH app old", "AUTH app new"] {
        app.assert_error(login, "LOADING");
    }
    let header = format!("Authorization: Basic {}", BASE64_STANDARD.encode("app:old"));
    let response = send(cluster.spec(2).http, "GET /metrics", &header, b"");
    assert_eq!(response.expect("an answer").status, 503);

    cluster.restart(0);
    cluster.restart(1);
    cluster.wait_for_logout(&mut anonymous);
    cluster.wait_for("a login", || {
        (!matches!(app.try_run("AUTH app new"), Value::Error(_))).then_some(())
    });
    app.assert_error("AUTH app old", "WRONGPASS");
}

#[test]
fn idle_connection_outlasts_the_first_password() {
    let cluster = TestCluster::small();
    let mut idle = Redis::at(cluster.redis_address());
    let mut admin = Redis::at(cluster.redis_address());
    admin.run("ACL SETUSER default >secret");
    idle.run("SET a 1");
}
