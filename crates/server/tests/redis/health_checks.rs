//! What the health checks of Redis clients see, with and without `--strict-ping`.

use super::Client;
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_config::Settings;
use std::path::Path;

async fn start_node(directory: &Path, change: impl FnOnce(&mut Settings)) -> (Server, Client) {
    let config = config(directory, |settings| {
        settings.resp_addr = Some("127.0.0.1:0".to_owned());
        settings.strict_ping = Some(true);
        change(settings);
    });
    let server = start(config).await.expect("a start");
    let client = connect(&server).await;
    (server, client)
}

async fn connect(server: &Server) -> Client {
    let address = server.started.advertised_resp.as_ref().expect("a listener");
    Client::open(address.parse().expect("an address")).await
}

async fn expect_healthy(client: &mut Client) {
    client.ask_until("PING", "+PONG").await;
    client.expect("ROLE -> *3 $6 master").await;
    let info = client.ask("INFO").await;
    assert!(info.contains(" role:master ") && info.contains(" loading:0 "), "{info}");
}

async fn expect_outage(client: &mut Client, error: &str) {
    client.ask_until("PING", error).await;
    client.expect(&format!("PING text -> {error}\nROLE -> *5 $5 slave")).await;
    client.expect("PING a b -> -ERR wrong number\nECHO text -> $4 text").await;
    assert_eq!(client.pipeline("MULTI; PING; EXEC").await, "+OK; +QUEUED; *1 +PONG");
    let info = client.ask("INFO replication").await;
    assert!(info.contains(" role:slave master_link_status:down "), "{info}");
    assert!(client.ask("CLUSTER INFO").await.contains("cluster_state:fail"));
    assert!(client.ask("HELLO 2").await.contains("replica"));
}

/// Returns a node whose only peer has stopped, and two of its subscribers.
async fn lose_majority(directory: &Path, strict_ping: bool) -> (Server, [Client; 2]) {
    let (first, _) = start_node(&directory.join("1"), |_| ()).await;
    let (second, mut client) = start_node(&directory.join("2"), |settings| {
        settings.join = Some(first.url());
        settings.strict_ping = Some(strict_ping);
    })
    .await;
    expect_healthy(&mut client).await;
    let mut subscribers = [client, connect(&second).await];
    subscribers[0].expect("SUBSCRIBE news -> *3").await;
    subscribers[1].expect("HELLO 3 -> %\nSUBSCRIBE news -> >3").await;
    second.ask_until(200, "GET", "/readyz", "").await;
    first.stop().await;
    (second, subscribers)
}

#[test]
fn only_strict_checks_fail_without_a_leader_and_never_for_subscribers() {
    on_one_thread(async |directory| {
        let (lenient, _) = lose_majority(&directory.path().join("lenient"), false).await;
        let (strict, mut subscribers) = lose_majority(directory.path(), true).await;
        expect_outage(&mut connect(&strict).await, "-MASTERDOWN ").await;
        subscribers[0].expect("PING -> *2 $4 pong").await;
        subscribers[1].expect("PING -> +PONG").await;
        // This node has been without a leader for longer.
        connect(&lenient).await.expect("PING -> +PONG\nROLE -> *3 $6 master").await;
        tokio::join!(strict.stop(), lenient.stop());
    });
}

#[test]
fn restore_shows_in_info_and_fails_strict_checks_also_without_replicas() {
    on_one_thread(async |directory| {
        let one_replica = |settings: &mut Settings| settings.replicas = Some(1);
        let (first, mut with_replicas) = start_node(&directory.path().join("1"), one_replica).await;
        // With this weight, a node gets no replica.
        let join = |settings: &mut Settings| {
            settings.join = Some(first.url());
            settings.weight = Some(1);
        };
        let (strict, mut forwarding) = start_node(&directory.path().join("2"), join).await;
        let (lenient, mut liveness) = start_node(&directory.path().join("3"), |settings| {
            join(settings);
            settings.strict_ping = Some(false);
        })
        .await;
        // The first of several blocks closes the shards.
        expect_healthy(&mut with_replicas).await;
        with_replicas.ask_until("SETRANGE large 2000000 x", ":2000001").await;
        with_replicas.expect("COPY large second -> :1\nCOPY large third -> :1").await;
        let backup = first.send("GET", "/v1/backup", &[], "").await.body;
        with_replicas.expect("FLUSHALL -> +OK").await;
        let incomplete = first.send("POST", "/v1/restore", &[], &backup[..backup.len() - 1]).await;
        assert_eq!(incomplete.problem().1, "bad_backup");

        for client in [&mut with_replicas, &mut forwarding] {
            expect_outage(client, "-LOADING ").await;
            assert!(client.ask("INFO persistence").await.contains(" loading:1 "));
        }
        assert_eq!(first.metric("flotilla_redis_failures_total").await, 0);
        liveness.ask_until("INFO persistence", " loading:1 ").await;
        liveness.expect("GET large -> -LOADING\nPING -> +PONG\nROLE -> *3 $6 master").await;

        assert_eq!(first.send("POST", "/v1/restore", &[], &backup).await.status, 200);
        expect_healthy(&mut with_replicas).await;
        expect_healthy(&mut forwarding).await;
        tokio::join!(strict.stop(), lenient.stop());
        first.stop().await;
    });
}
