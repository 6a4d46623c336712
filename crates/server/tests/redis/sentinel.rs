//! The commands of the Sentinel port. `crates/flotilla/tests/serve/sentinel.rs` has the failovers.

use super::Client;
use crate::secure;
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_client::Connection;
use flotilla_config::ServerConfig;
use std::net::SocketAddr;
use std::path::Path;

const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME shop";

fn sentinel_config(directory: &Path, join: Option<&Server>) -> ServerConfig {
    config(directory, |settings| {
        settings.resp_addr = Some("127.0.0.1:0".to_owned());
        settings.sentinel_addr = Some("127.0.0.1:0".to_owned());
        settings.sentinel_master_name = Some("shop".to_owned());
        settings.join = join.map(Server::url);
    })
}

fn sentinel_of(server: &Server) -> SocketAddr {
    server.started.advertised_sentinel.as_ref().expect("a Sentinel").parse().expect("an address")
}

fn redis_of(server: &Server) -> SocketAddr {
    server.started.advertised_resp.as_ref().expect("a listener").parse().expect("an address")
}

#[test]
fn sentinel_answers_the_handshakes_and_questions_of_clients() {
    on_one_thread(async |directory| {
        let mut config = sentinel_config(directory.path(), None);
        config.redis.as_mut().expect("it is on").advertised = Some("db1:6380".to_owned());
        let server = start(config).await.expect("a start");
        let mut client = Client::open(sentinel_of(&server)).await;
        client.ask_until(ASK, "*2 $3 db1 $4 6380").await;
        let info = client.ask("INFO").await;
        assert!(info.contains("redis_mode:sentinel") && info.contains("name=shop,status=ok"));
        let script = "AUTH not-needed -> +OK
            CLIENT SETINFO LIB-NAME test -> +OK
            CLIENT SETNAME me -> +OK
            CLIENT TRACKING ON OPTIN -> +OK
            CLIENT CACHING YES -> +OK
            CLIENT NO-EVICT ON -> +OK
            CLIENT REPLY ON -> +OK
            CLIENT GETREDIR -> :-1
            COMMAND DOCS -> *0
            CLIENT GETNAME -> $2 me
            ROLE -> *2 $8 sentinel *1 $4 shop
            sentinel masters -> *1 *20 $4 name $4 shop $2 ip $3 db1 $4 port $4 6380
            SENTINEL GET-MASTER-ADDR-BY-NAME other -> *-1
            SENTINEL MASTER other -> -ERR No such master with that name
            SENTINEL SLAVES shop -> *0
            SENTINEL CKQUORUM shop -> +OK 1 usable
            SENTINEL FAILOVER shop -> -ERR this Sentinel is read-only
            SENTINEL MASTER -> -ERR unknown subcommand or wrong number
            SENTINEL -> -ERR wrong number
            GET a -> -ERR unknown command 'get': this is the Sentinel port
            PSUBSCRIBE * -> *3 $10 psubscribe $1 * :1
            PING -> *2 $4 pong $0
            UNSUBSCRIBE -> *3 $11 unsubscribe $-1 :1
            PUNSUBSCRIBE -> *3 $12 punsubscribe $1 * :0
            HELLO 3 AUTH someone not-needed -> %6 $6 server
            SENTINEL MASTER shop -> %10 $4 name
            SUBSCRIBE +switch-master -> >3 $9 subscribe
            PING -> +PONG";
        client.expect(script).await;
        client.expect(&format!("SUBSCRIBE{} -> -ERR a Sentinel allows", " a".repeat(64))).await;
        let large = "x".repeat(8 << 10);
        client
            .expect(&format!("ECHO {large} -> -ERR the command is too large\nPING -> closed"))
            .await;
        server.stop().await;
    });
}

#[test]
fn secure_sentinel_needs_tls_but_no_token() {
    on_one_thread(async |directory| {
        let mut config = sentinel_config(directory.path(), None);
        config.redis.as_mut().expect("it is on").requires_tls = true;
        config.sentinel.as_mut().expect("it is on").requires_tls = true;
        // Two connections without credentials may stay when another one arrives.
        config.limits.http_connections_max = 8;
        let server = start(config).await.expect("a start");
        let address = sentinel_of(&server);
        let token = server.create_user("app").await;
        let authorities = server.ask_until(200, "GET", "/ca.pem", "").await;
        Client::open(address).await.expect("PING -> -ERR this node needs TLS").await;
        let open = async || {
            let stream = secure::connect(address, &authorities, None).await.expect("a handshake");
            let mut client = Client(Connection::new(Box::new(stream)));
            client.ask_until(ASK, "127.0.0.1").await;
            client
        };
        let mut user = open().await;
        user.expect(&format!("AUTH {token} -> +OK")).await;
        let mut strangers = [open().await, open().await, open().await, open().await];
        assert_eq!(strangers[0].reply().await, "closed");
        user.expect("PING -> +PONG").await;

        let mut subscribers = Vec::new();
        for reply in ["*3", "*3", "*3", "-ERR max number of clients"] {
            let mut subscriber = open().await;
            subscriber.expect(&format!("SUBSCRIBE +switch-master -> {reply}")).await;
            subscribers.push(subscriber);
        }
        for subscriber in &mut subscribers[..3] {
            open().await;
            subscriber.expect("PING -> *2 $4 pong").await;
        }
        server.stop().await;
    });
}

#[test]
fn redis_port_is_not_a_sentinel_and_its_clients_are_counted_on_other_nodes() {
    on_one_thread(async |directory| {
        let first = sentinel_config(&directory.path().join("a"), None);
        let first = start(first).await.expect("a start");
        let second = sentinel_config(&directory.path().join("b"), Some(&first));
        let second = start(second).await.expect("a start");
        let mut client = Client::open(redis_of(&first)).await;
        let script = "SENTINEL MASTERS -> -ERR unknown command
            INFO sentinel -> $0
            ROLE -> *3 $6 master
            MSET a 1 b 2 c 3 -> +OK";
        client.expect(script).await;
        assert!(client.ask("SENTINEL MASTERS").await.contains("--sentinel-addr"));
        let mut worker = Client::open(redis_of(&second)).await;
        worker.send("BLPOP jobs 0").await;
        let counts = r#""counts":{"keys":3,"connected_clients":2,"blocked_clients":1}"#;
        while !first.ask("GET", "/v1/stats?counts=true", "").await.1.contains(counts) {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        second.stop().await;
        first.stop().await;
    });
}

#[test]
fn administrators_reach_a_node_whose_places_are_taken() {
    on_one_thread(async |directory| {
        let mut config = sentinel_config(directory.path(), None);
        config.limits.http_connections_max = 2;
        let server = start(config).await.expect("a start");
        let token = server.create_user("shop").await;
        let mut leaked = Vec::new();
        for _ in 0..200 {
            let mut client = Client::open(redis_of(&server)).await;
            client.ask("CLIENT SETNAME leak").await;
            leaked.push(client);
        }
        let refusal = "-ERR max number of clients reached\nPING -> closed";
        for script in [
            format!("GET k -> {refusal}"),
            format!("INFO -> {refusal}"),
            format!("AUTH {token} -> +OK\nCLIENT LIST -> {refusal}"),
        ] {
            Client::open(redis_of(&server)).await.expect(&script).await;
        }
        assert_eq!(server.ask("GET", "/v1/kv/k", "").await.0, 503);
        assert_eq!(server.ask("GET", "/v1/cluster", "").await.0, 200);
        assert!(server.ask("GET", "/metrics", "").await.1.contains("_connections_free 0\n"));
        assert_eq!(server.ask("DELETE", "/v1/users/shop", "").await.0, 200);
        let mut sentinel = Client::open(sentinel_of(&server)).await;
        sentinel.ask_until(ASK, "127.0.0.1").await;
        sentinel.expect("SUBSCRIBE +switch-master -> -ERR max number").await;
        let mut admin = Client::open(redis_of(&server)).await;
        assert!(admin.ask("CLIENT LIST").await.contains("name=leak"));
        admin.expect("CLIENT KILL TYPE normal -> :").await;
        server.ask_until(404, "GET", "/v1/kv/k", "").await;
        server.stop().await;
    });
}
