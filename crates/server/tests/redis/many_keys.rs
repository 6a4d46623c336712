//! Commands with many keys, and clients with many subscriptions.

use super::{Client, start_with};
use crate::servers::{Server, on_one_thread};
use flotilla_node::MemoryBudget;
use futures_util::future::join_all;
use std::net::SocketAddr;
use std::path::Path;

pub(super) async fn start_with_mib(directory: &Path, mib: usize) -> (Server, SocketAddr) {
    start_with(directory, |config| config.limits.memory = MemoryBudget::of(mib << 20)).await
}

fn words(count: usize, word: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(word)).join(" ")
}

fn assert_commands_take(count: usize, budget_mib: usize) {
    on_one_thread(async |directory| {
        let (server, address) = start_with_mib(directory.path(), budget_mib).await;
        let keys = words(count, |number| format!("key:{number}"));
        let pairs = words(count, |number| format!("key:{number} v"));
        let limit = MemoryBudget::of(budget_mib << 20).command_keys_max();
        let script = format!(
            "MSET {pairs} -> +OK
             MGET {keys} -> *{count} $1 v
             EXISTS {keys} -> :{count}
             MULTI -> +OK
             DEL {keys} -> +QUEUED
             EXEC -> *1 :{count}
             WATCH {keys} -> +OK
             SET other 1 -> +OK
             MULTI -> +OK
             EXEC -> *0
             WATCH {keys} -> +OK
             SET key:9999 1 -> +OK
             DEL key:9999 -> :1
             MULTI -> +OK
             EXEC -> *-1
             DEL k {} -> -ERR the command has {} keys: the limit is {limit} with this --memory",
            "k ".repeat(limit),
            limit + 1
        );
        Client::open(address).await.expect(&script).await;
        server.stop().await;
    });
}

#[test]
fn keys_of_a_command_follow_the_budget() {
    assert_commands_take(12_000, 96);
}

#[test]
#[ignore = "long"]
fn command_has_200_000_keys_in_a_container_of_1_gib() {
    assert_commands_take(200_000, 614);
}

#[test]
fn commands_with_many_keys_take_turns_and_small_ones_succeed() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.limits.memory.request_bytes = 1 << 20)
                .await;
        let mut clients = join_all((0..100).map(|_| Client::open(address))).await;
        // Each has 600 bytes, and needs 100 KB while it runs.
        let command = format!("DEL {}", words(100, |number| format!("{{a}}{number}")));
        let replies =
            join_all(clients.iter_mut().map(async |client| {
                client.pipeline(&format!("{command}; SET k v; {command}")).await
            }));
        for reply in replies.await {
            assert_eq!(reply, ":0; +OK; :0");
        }
        server.stop().await;
    });
}

#[test]
fn watch_without_memory_is_refused_before_it_runs() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.limits.memory.request_bytes = 1 << 20)
                .await;
        let watch = |count| format!("WATCH {}", words(count, |number| number.to_string()));
        let mut first = Client::open(address).await;
        first.expect(&format!("{} -> +OK", watch(5_000))).await;
        let mut second = Client::open(address).await;
        let refusal = second.ask(&watch(5_000)).await;
        assert!(refusal.starts_with("-TRYAGAIN") && refusal.contains("--request-bytes-max"));
        second.expect("SET k v -> +OK\nMULTI -> +OK\nEXEC -> -EXECABORT").await;
        first.expect("MULTI -> +OK\nEXEC -> *0").await;
        second.expect(&format!("{} -> +OK", watch(5_000))).await;
        server.stop().await;
    });
}

#[test]
fn node_in_a_container_of_1_gib_has_100_000_subscriptions() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_mib(directory.path(), 614).await;
        let mut subscriber = Client::open(address).await;
        // It reads no reply until all subscriptions exist.
        for round in 0..100 {
            let names = words(1_000, |number| format!("{:053}", round * 1_000 + number));
            subscriber.send(&format!("SUBSCRIBE {names}")).await;
        }
        let publish = format!("PUBLISH {:053} done", 99_999);
        Client::open(address).await.ask_until(&publish, ":1").await;
        for count in 1..=100_000 {
            assert!(subscriber.reply().await.ends_with(&format!(":{count}")));
        }
        assert!(subscriber.reply().await.ends_with("done"));
        server.stop().await;
    });
}
