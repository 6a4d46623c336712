//! The binary under the names of Redis' programs. The harness tests them in the image.

use super::binary;
use crate::{block_on, wait_for};
use flotilla_client::{Client, Method, Request};
use flotilla_local_cluster::{flotilla_command, free_addresses, spawn_bound};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// A directory in the place of `/data`, with the node that runs on it.
struct Site {
    directory: tempfile::TempDir,
    redis: SocketAddr,
    http: SocketAddr,
    node: Option<Child>,
}

impl Site {
    fn new() -> Site {
        let addresses = free_addresses(2, None).expect("free ports");
        let directory = tempfile::tempdir().expect("a directory");
        Site { directory, redis: addresses[0], http: addresses[1], node: None }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn command(&self) -> Command {
        let mut command = flotilla_command(&binary());
        command.env("FLOTILLA_REDIS_DIR", self.directory.path());
        command.env("XDG_RUNTIME_DIR", self.path("run")).stdin(Stdio::null());
        command
    }

    /// Kills the node, and starts another one. Returns the output, once it is ready or has ended.
    fn start(&mut self, flags: &str) -> String {
        self.kill();
        let (port, http) = (self.redis.port(), self.http);
        let line = format!("{flags} --bind 127.0.0.1 --port {port} --http-addr {http}");
        let output = File::create(self.path("output")).expect("created");
        let mut command = self.command();
        command
            .args(line.split_whitespace())
            .stdout(output.try_clone().expect("a copy"))
            .stderr(output);
        let path = self.path("output");
        let node = self.node.insert(spawn_bound(&mut command).expect("started"));
        wait_for("the end of the start", || {
            let has_ended = node.try_wait().expect("our child").is_some();
            let text = fs::read_to_string(&path).expect("the output");
            (has_ended || text.contains("Ready to accept connections")).then_some(text)
        })
    }

    fn kill(&mut self) {
        if let Some(mut node) = self.node.take() {
            node.kill().expect("our child");
            node.wait().expect("our child");
        }
    }

    /// Returns the exit code and the output.
    fn cli(&self, line: &str) -> (i32, String) {
        let mut command = self.command();
        command.arg0("/usr/local/bin/redis-cli").args(["-p", &self.redis.port().to_string()]);
        let output = command.args(line.split(' ')).output().expect("it runs");
        (output.status.code().expect("no signal"), String::from_utf8(output.stdout).expect("text"))
    }

    fn reply(&self, line: &str) -> String {
        self.cli(line).1.trim_end().to_owned()
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.kill();
    }
}

#[test]
fn each_start_replaces_what_the_last_one_has_declared() {
    let mut site = Site::new();
    fs::write(site.path("users.acl"), "user worker on >work ~job:* +@all\n").unwrap();
    site.start(
        "redis-server --requirepass first-secret --aclfile users.acl --notify-keyspace-events Ex \
         --maxmemory 64mb --maxmemory-policy allkeys-lru --databases 2",
    );
    assert_eq!(site.reply("-a first-secret set k kept"), "OK");
    assert_eq!(site.reply("--user worker --pass work set job:1 x"), "OK");
    assert_eq!(site.reply("-a first-secret acl setuser manual on >own ~* +@all"), "OK");
    // The next start would undo a saved change of `worker`.
    assert!(site.reply("-a first-secret acl save").contains("make the change there too"));
    assert!(site.reply("-a first-secret config get notify-keyspace-events").ends_with("\nxE"));
    let limit = "max_bytes_db1:67108864";
    wait_for(limit, || site.reply("-a first-secret info all").contains(limit).then_some(()));
    // Health checks rely on the first exit code.
    assert_eq!(site.cli("ping"), (0, "NOAUTH Authentication required.\n\n".to_owned()));
    assert_eq!(site.cli("-e ping").0, 1);

    let http = Client::new(vec![site.http.into()], Duration::from_secs(10));
    let response = block_on(http.send(&Request::new(Method::GET, "/v1/kv/k")));
    assert_eq!(response.expect("a response").status, 401);
    let id = site.node.as_ref().expect("it runs").id();
    let arguments = fs::read_to_string(format!("/proc/{id}/cmdline")).expect("readable");
    assert!(!arguments.contains("first-secret"), "{arguments}");

    // Without a command, as in Redis' image.
    site.start("--requirepass p@ss");
    assert_eq!(site.reply(&format!("-u redis://:p%40ss@{}/0 get k", site.redis)), "kept");
    assert_eq!(site.reply("--user manual --pass own get k"), "kept");
    for login in ["-a first-secret", "--user worker --pass work"] {
        assert!(site.reply(&format!("{login} get job:1")).starts_with("NOAUTH"), "{login}");
    }
    assert!(site.reply("-a p@ss config get notify-keyspace-events").ends_with("\ng$xKE"));
    wait_for("no limit", || {
        let info = site.reply("-a p@ss info all");
        (info.contains("max_bytes_db0:0") && !info.contains(limit)).then_some(())
    });

    site.start("--protected-mode no");
    assert_eq!(site.reply("get k"), "kept");
    site.kill();
    assert_eq!(site.cli("ping").0, 1);

    let serve = site.command().args(["serve", "--data-dir"]).arg(site.path("other")).output();
    let error = String::from_utf8(serve.expect("it runs").stderr).expect("text");
    assert!(error.contains("the command `redis-server` again"), "{error}");
}

#[test]
fn refused_start_creates_nothing() {
    let mut site = Site::new();
    let refusal = site.start("redis-server --appendonly yes");
    assert!(refusal.contains("--requirepass") && refusal.contains("--protected-mode no"));
    fs::write(site.path("open.acl"), "user default on nopass ~* +@all\n").unwrap();
    assert!(site.start("--aclfile open.acl --requirepass x").contains("replace it with >PASSWORD"));
    let taken = std::net::TcpListener::bind(site.redis).expect("the port is free");
    assert!(site.start("--requirepass x").contains("choose another --port"));
    drop(taken);
    assert!(site.start("sh -c true").contains("has no shell"));

    for (file, flags) in [
        ("dump.rdb", "--requirepass x"),
        ("appendonly.aof", "--requirepass x"),
        ("snapshot", "--requirepass x --dbfilename snapshot"),
    ] {
        fs::write(site.path(file), b"REDIS0014\xfa\x09redis-ver").unwrap();
        let refusal = site.start(flags);
        assert!(refusal.contains(file) && refusal.contains("Redis 8.8 or later"), "{refusal}");
        assert!(refusal.contains("flotilla import --from"), "{refusal}");
        fs::remove_file(site.path(file)).unwrap();
    }
    fs::create_dir(site.path("appendonlydir")).unwrap();
    let serve = site.command().args(["serve", "--data-dir"]).arg(site.path("other")).output();
    let error = String::from_utf8(serve.expect("it runs").stderr).expect("text");
    assert!(error.contains("refusing to start empty"), "{error}");
    assert!(!site.path("flotilla").exists() && !site.path("other").exists());
}
