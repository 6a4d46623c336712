//! The Redis listener of a real node, where it differs from Redis. `flotilla-harness compare-redis`
//! tests where it does not.

mod absent_keys;
mod applications;
mod batches;
mod blocking;
mod caching;
mod calls;
mod confined_messages;
mod confinement;
mod databases;
mod defaults;
mod documents;
mod events;
mod figures;
mod health_checks;
mod info;
mod many_keys;
mod newer_commands;
mod no_effect;
mod operator;
mod parts;
mod pipelines;
mod pubsub;
mod sentinel;
mod single_server;
mod slow_readers;
mod spaces;

use crate::secure;
use crate::servers::{Server, config, on_one_thread, start};
use bytes::Bytes;
use flotilla_client::{Connection, Stream, encode_command};
use flotilla_commands::{Command, Flags};
use flotilla_config::ServerConfig;
use flotilla_types::Key;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

pub(crate) async fn start_with(
    directory: &Path,
    change: impl FnOnce(&mut ServerConfig),
) -> (Server, SocketAddr) {
    let mut config =
        config(directory, |settings| settings.resp_addr = Some("127.0.0.1:0".to_owned()));
    change(&mut config);
    let server = start(config).await.expect("a start");
    let address =
        server.started.advertised_resp.as_ref().expect("a listener").parse().expect("an address");
    (server, address)
}

pub(crate) struct Client(Connection<Box<dyn Stream>>);

impl Client {
    pub(crate) async fn open(address: SocketAddr) -> Client {
        Client(Connection::open_with(address, None).await.expect("a connection"))
    }

    /// The lines of the reply, separated by blanks.
    pub(crate) async fn ask(&mut self, command: &str) -> String {
        let _ = self.0.send(&encode_command(&command.split_whitespace().collect::<Vec<_>>())).await;
        self.reply().await
    }

    /// Repeats a command until its reply contains `part`.
    async fn ask_until(&mut self, command: &str, part: &str) -> String {
        self.ask_while(command, |reply| !reply.contains(part)).await
    }

    async fn ask_while(&mut self, command: &str, is_early: impl Fn(&str) -> bool) -> String {
        for _ in 0..6_000 {
            let reply = self.ask(command).await;
            if !is_early(&reply) {
                return reply;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("{command} still returns {}", self.ask(command).await);
    }

    /// Sends commands, which are separated by semicolons, in one write.
    pub(crate) async fn send(&mut self, commands: &str) {
        let encode = |command: &str| encode_command(&Vec::from_iter(command.split_whitespace()));
        let bytes: Vec<u8> = commands.split(';').flat_map(encode).collect();
        self.0.send(&bytes).await.expect("an open connection");
    }

    /// Like [`Client::send`], and returns the replies in the same form.
    pub(crate) async fn pipeline(&mut self, commands: &str) -> String {
        self.send(commands).await;
        let mut replies = Vec::new();
        for _ in commands.split(';') {
            replies.push(self.reply().await);
        }
        replies.join("; ")
    }

    pub(crate) async fn reply(&mut self) -> String {
        String::from_utf8_lossy(self.0.read_redis_reply().await.unwrap_or(b"closed"))
            .trim_end()
            .replace("\r\n", " ")
    }

    /// Each line is `command -> start of the reply`.
    pub(crate) async fn expect(&mut self, script: &str) {
        for (command, start) in
            script.lines().map(|line| line.split_once(" -> ").expect("an arrow"))
        {
            let reply = self.ask(command).await;
            assert!(reply.starts_with(start), "{command:.80}: {reply:.200}");
        }
    }
}

/// A line with the right number of arguments.
fn example(command: &Command) -> String {
    let mut words = Vec::from_iter(command.name.split('|').map(Bytes::from));
    if command.name == "xreadgroup" {
        words.extend(["group", "g", "c"].map(Bytes::from));
    }
    if command.name.starts_with("xread") {
        words.push("streams".into());
    }
    while Command::find(&words).is_err() {
        words.push("1".into());
    }
    if command.has(Flags::RUNS_SCRIPT) {
        words.push("key".into());
    }
    String::from_utf8(words.join(&b' ')).expect("text")
}

#[test]
fn users_need_tls_a_token_and_rights() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.redis.as_mut().expect("it is on").requires_tls = true
        })
        .await;
        let (token, authorities) =
            (server.create_user("shop").await, server.ask_until(200, "GET", "/ca.pem", "").await);
        Client::open(address).await.expect("PING -> -ERR this node needs TLS").await;
        let open = async || loop {
            match secure::connect(address, &authorities, None).await {
                Ok(stream) => break Client(Connection::new(Box::new(stream))),
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        open()
            .await
            .expect("DEL 1 2 3 4 5 6 7 8 9 10 -> -ERR Protocol error: unauthenticated")
            .await;
        open()
            .await
            .expect(&format!(
                "AUTH {0} {0} -> -ERR Protocol error: unauthenticated",
                "x".repeat(3_000)
            ))
            .await;
        open()
            .await
            .expect(&("AUTH wrong -> -WRONGPASS\n".repeat(10) + "AUTH wrong -> closed"))
            .await;

        let (mut anonymous, mut user) = (open().await, open().await);
        user.expect(&format!(
            "HELLO 3 -> -NOAUTH\nAUTH other {token} -> -WRONGPASS\nHELLO 2 AUTH shop {token} -> \
             *14"
        ))
        .await;
        for command in Command::all()
            .filter(|command| !command.has(Flags::NO_AUTH) && !command.has(Flags::CONTAINER))
        {
            let words = example(command);
            assert!(anonymous.ask(&words).await.contains("NOAUTH"), "{words}");
            // A confined user has its own libraries, and indexes of its own prefixes.
            let may_be_own = words.starts_with("function") || words.starts_with("ft.");
            if command.has(Flags::READ_ONLY | Flags::WRITE) && !may_be_own {
                user.expect(&format!("{words} -> -NOPERM")).await;
            }
        }
        user.expect(
            "MSET w/1 1 rw/1 1 -> +OK
             MSET w/1 1 r/1 1 -> -NOPERM
             INCR w/1 -> -NOPERM
             APPEND w/1 1 -> -NOPERM
             SET w/1 1 GET -> -NOPERM
             GETDEL r/1 -> -NOPERM
             WATCH other -> -NOPERM
             KEYS r* -> -NOPERM
             KEYS rw/* -> *1 $4 rw/1
             MULTI -> +OK
             INCR rw/1 -> +QUEUED",
        )
        .await;
        server.ask_until(200, "DELETE", "/v1/users/shop", "").await;
        user.expect("EXEC -> -EXECABORT\nGET rw/1 -> -NOAUTH").await;
        assert_eq!(server.read("rw/1").await, "1");
        server.stop().await;
    });
}

#[test]
fn scan_misses_no_key_after_a_restart() {
    on_one_thread(async |directory| {
        let (mut server, mut address) = start_with(directory.path(), |_| ()).await;
        let keys: BTreeSet<String> = (0..100).map(|number| format!("k{number}")).collect();
        let pairs: String = keys.iter().map(|key| format!(" {key} v")).collect();
        Client::open(address).await.expect(&format!("MSET {pairs} -> +OK\nDBSIZE -> :100")).await;
        let (mut cursor, mut found) = ("0".to_owned(), Vec::new());
        for call in 0..30 {
            if call == 5 {
                server.stop().await;
                (server, address) = start_with(directory.path(), |_| ()).await;
            }
            let reply = Client::open(address).await.ask(&format!("SCAN {cursor} COUNT 7")).await;
            found.extend(reply.split(' ').filter(|word| word.starts_with('k')).map(str::to_owned));
            cursor = reply.split(' ').nth(2).expect("a cursor").to_owned();
            if cursor == "0" {
                break;
            }
        }
        assert!(
            (101..130).contains(&found.len()),
            "only a part of one shard is repeated: {found:?}"
        );
        assert_eq!(BTreeSet::from_iter(found), keys);
        server.stop().await;
    });
}

#[test]
#[ignore = "long"]
fn limits_are_errors_and_the_connection_continues() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.limits.http_connections_max = 1;
            // With this total, commands have their lowest limits.
            config.limits.memory.total_bytes = 16 << 20;
        })
        .await;
        let (mut client, keys) = (Client::open(address).await, " k".repeat(10_000));
        let script = format!(
            "SET k {large} -> -ERR the command is too large
             SETRANGE k 8388607 x -> :8388608
             APPEND k x -> -ERR string exceeds
             MGET k k k k k k k k k -> -ERR the values in the results exceed 64MiB
             MULTI -> +OK
             MGET k k k k k k k k -> +QUEUED
             GETDEL k -> +QUEUED
             EXEC -> -ERR the values in the results exceed 64MiB
             WATCH k {keys} -> -ERR
             MULTI -> +OK
             DEL k -> +QUEUED
             EXEC -> -EXECABORT
             WATCH k {large} -> -ERR the command is too large
             MULTI -> +OK
             EXEC -> -EXECABORT
             WATCH -> -ERR wrong number
             MULTI -> +OK
             EXEC -> -EXECABORT
             DEL k {keys} -> -ERR the command has 10001 keys
             MULTI -> +OK
             DEL {keys} -> +QUEUED
             PING -> -ERR the transaction is too large
             DBSIZE -> -ERR Command not allowed
             EXEC -> -EXECABORT
             STRLEN k -> :8388608",
            large = "x".repeat(17 << 20)
        );
        client.expect(&script).await;
        Client::open(address).await.expect("PING -> -ERR max number of clients").await;
        assert_eq!(server.ask("GET", "/v1/kv/k", "").await.0, 503);
        assert_eq!(server.ask("GET", "/livez", "").await.0, 200);
        client.expect("POST / HTTP/1.1 -> -ERR\nFLUSHALL -> closed").await;
        server.stop().await;
    });
}

#[test]
fn small_commands_cause_limited_work() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client
            .expect(&format!("MULTI -> +OK{}", "\nINCRBYFLOAT f 1e-4000 -> +QUEUED".repeat(40)))
            .await;
        assert_eq!(client.ask("EXEC").await.matches("-ERR").count(), 8);

        let pairs: String = (0..1_000).map(|number| format!(" {number:04000} v")).collect();
        client.expect(&format!("MSET {pairs} -> +OK")).await;
        assert!(client.ask("SCAN 0 COUNT 10000").await.len() < 3 << 20);
        server.stop().await;
    });
}

#[test]
fn pipeline_does_not_wait_for_its_own_large_results() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(8)).await;
        let (mut client, keys) = (
            Client::open(address).await,
            Vec::from_iter((0..24).map(|number| format!("k{number}"))),
        );
        for key in &keys {
            while !client.ask(&format!("SETRANGE {key} 8388607 x")).await.starts_with(':') {}
        }
        // After small values, the listener runs many reads together.
        client.expect("SET small v -> +OK").await;
        let small = (0..24).map(|_| ["GET", "small"]).collect();
        for commands in [small, Vec::from_iter(keys.iter().map(|key| ["GETDEL", key]))] {
            client
                .0
                .send(&commands.iter().flat_map(|words| encode_command(words)).collect::<Vec<u8>>())
                .await
                .expect("it reads");
            for _ in commands {
                let reply = client.0.read_redis_reply().await.expect("a reply");
                assert!(reply.starts_with(b"$"), "{}", reply.escape_ascii());
            }
        }
        server.stop().await;
    });
}

#[test]
fn open_transactions_leave_space_for_requests() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.limits.memory.request_bytes = 1 << 20;
            config.limits.memory.reply_bytes = 1 << 20;
        })
        .await;
        let (mut clients, value) = (Vec::new(), "x".repeat(10_000));
        for _ in 0..120 {
            let mut client = Client::open(address).await;
            client.expect(&format!("MULTI -> +OK\nECHO {value} -> ")).await;
            clients.push(client);
        }
        assert_eq!(server.ask("PUT", "/v1/kv/k", &value.repeat(2)).await.0, 201);
        server.stop().await;
    });
}

#[test]
fn limit_of_results_does_not_depend_on_the_shards() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(16)).await;
        let mut client = Client::open(address).await;
        let mut of_shard = BTreeMap::new();
        for key in (0..200).map(|number| format!("k{number}")) {
            let slot = Key::new(key.clone()).expect("a key").slot();
            of_shard.insert(slot.0 / 1_024, key);
        }
        let keys = Vec::from_iter(of_shard.into_values());
        assert_eq!(keys.len(), 16);
        for key in &keys {
            server.put(key, &"x".repeat(64 << 10)).await;
        }
        let each = keys.join(" ") + " ";
        let too_large = "-ERR the values in the results exceed 64MiB";
        // With the other shards, this is exactly the limit.
        let mostly_one = format!("{} ", keys[7]).repeat(1_008) + &each;
        for (keys, reply, writes) in [(each.repeat(65), too_large, 0), (mostly_one, "*", 1)] {
            let script = format!(
                "MGET {keys} -> {reply}
                 MULTI -> +OK
                 INCR writes -> +QUEUED
                 MGET {keys} -> +QUEUED
                 EXEC -> {reply}
                 INCRBY writes 0 -> :{writes}"
            );
            client.expect(&script).await;
        }
        server.stop().await;
    });
}

#[test]
fn pipelined_rewrites_succeed_although_one_transaction_may_not_copy_them() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.limits.memory.total_bytes = 256 << 20)
                .await;
        let mut client = Client::open(address).await;
        client.expect("SETRANGE k 2999999 x -> :3000000").await;
        let appends = ["APPEND k x"; 4].join(";");
        client.pipeline(&format!("MULTI; {appends}")).await;
        client.expect("EXEC -> -ERR").await;
        assert_eq!(client.pipeline(&appends).await, ":3000001; :3000002; :3000003; :3000004");
        server.stop().await;
    });
}

#[test]
fn commands_that_the_docs_leave_out_are_unknown() {
    let docs = include_str!("../../../../docs/reference/redis-commands.md");
    let (_, section) = docs.split_once("## Commands that stay out").expect("the section");
    let cells = section.lines().filter_map(|row| row.split('|').nth(2));
    let names = Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    assert!(names.contains(&"SWAPDB"));
    for name in names {
        assert!(Command::named(name.replace(' ', "|").as_bytes()).is_none(), "{name} exists");
    }
}
