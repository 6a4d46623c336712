//! What the health checks of Redis clients see, with and without `--strict-ping`.

use super::{Client, start_with};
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

/// A node that only forwards requests.
fn without_replicas(settings: &mut Settings, first: &Server) {
    settings.join = Some(first.url());
    settings.weight = Some(0);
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
}

#[test]
fn strict_checks_fail_without_a_leader_except_for_subscribers() {
    on_one_thread(async |directory| {
        let (first, _) = start_with(&directory.path().join("1"), |_| ()).await;
        let join = |settings: &mut Settings| without_replicas(settings, &first);
        let (strict, mut probe) = start_node(&directory.path().join("2"), join).await;
        let (lenient, mut liveness) = start_node(&directory.path().join("3"), |settings| {
            join(settings);
            settings.strict_ping = None;
        })
        .await;
        expect_healthy(&mut probe).await;
        let mut subscribers = [connect(&strict).await, connect(&strict).await];
        subscribers[0].expect("SUBSCRIBE news -> *3").await;
        subscribers[1].expect("HELLO 3 -> %\nSUBSCRIBE news -> >3").await;

        first.stop().await;
        expect_outage(&mut probe, "-MASTERDOWN ").await;
        subscribers[0].expect("PING -> *2 $4 pong").await;
        subscribers[1].expect("PING -> +PONG").await;
        lenient.ask_until(503, "GET", "/readyz", "").await;
        liveness.expect("PING -> +PONG\nROLE -> *3 $6 master").await;
        tokio::join!(strict.stop(), lenient.stop());
    });
}

#[test]
fn restore_shows_in_info_and_fails_strict_checks_also_without_replicas() {
    on_one_thread(async |directory| {
        let (first, mut with_replicas) = start_node(&directory.path().join("1"), |_| ()).await;
        let join = |settings: &mut Settings| without_replicas(settings, &first);
        let (strict, mut forwarding) = start_node(&directory.path().join("2"), join).await;
        let (lenient, mut liveness) = start_node(&directory.path().join("3"), |settings| {
            join(settings);
            settings.strict_ping = None;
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
