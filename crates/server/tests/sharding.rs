//! Clients of a real node during splits and merges. The simulation tests the protocol.

use crate::feeds::Events;
use crate::redis::{Client, start_with};
use crate::servers::on_one_thread;
use crate::transactions::{put, send};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;

/// Adds one page to `found`, and returns the next cursor.
async fn scan(client: &mut Client, cursor: &str, found: &mut BTreeSet<String>) -> String {
    let reply = client.ask(&format!("SCAN {cursor} COUNT 5")).await;
    assert!(reply.starts_with("*2 "), "{reply}");
    let mut strings =
        reply.split(' ').filter(|word| !word.starts_with(['*', '$'])).map(str::to_owned);
    let cursor = strings.next().expect("a cursor");
    found.extend(strings);
    cursor
}

#[test]
fn cursors_counts_watches_and_retries_continue_through_split_and_merge() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(1)).await;
        let mut client = Client::open(address).await;
        let keys: BTreeSet<String> = (0..40).map(|number| format!("k{number}")).collect();
        let put_all = async |value: &str| {
            let body = json!({"then": Vec::from_iter(keys.iter().map(|key| put(key, value)))});
            let (status, response) =
                send(&server, &[&format!("Idempotency-Key: {value}")], &body).await;
            assert_eq!(status, 200, "{response}");
            response
        };
        let mut responses = vec![("first", put_all("first").await)];
        let mut events = Events::open(&server, "prefix=k", None).await;

        for (step, path, shards) in [
            ("split", "/v1/shards/0/split?slot=8192", 2),
            ("merge", "/v1/shards/0/merge?with=1", 1),
        ] {
            let mut found = BTreeSet::new();
            let mut cursor = scan(&mut client, "0", &mut found).await;
            assert_ne!(cursor, "0");
            while server.ask("POST", path, "").await.0 != 200 {
                assert_eq!(client.ask("DBSIZE").await, ":40", "during the {step}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            assert!(
                server
                    .ask("GET", "/v1/cluster", "")
                    .await
                    .1
                    .contains(&format!("\"shards_total\":{shards},"))
            );
            while cursor != "0" {
                cursor = scan(&mut client, &cursor, &mut found).await;
            }
            assert_eq!((&found, &*client.ask("DBSIZE").await), (&keys, ":40"), "after the {step}");
            for (value, response) in &responses {
                assert_eq!(put_all(value).await, *response, "retry of {value} after the {step}");
            }

            // Neither the migration nor the retries have created events.
            responses.push((step, put_all(step).await));
            while !found.is_empty() {
                let event = events.next().await;
                let item: Value =
                    serde_json::from_str(event.trim_start_matches("put ")).expect(&event);
                assert!(
                    item["value"] == step && found.remove(item["key"].as_str().expect("a key")),
                    "{event} after the {step}"
                );
            }
        }
        server.stop().await;
    });
}

#[test]
fn list_continues_after_many_changes_and_a_split() {
    on_one_thread(async |directory| {
        let (server, _) = start_with(directory.path(), |config| config.shards = Some(1)).await;
        let value = "x".repeat(10_000);
        for number in 0..30 {
            server.put(&format!("k{number:02}"), &value).await;
        }
        let mut events = Events::open(&server, "initial=true", None).await;
        assert_eq!([&events.next().await[..5], &events.next().await[..3]], ["reset", "put"]);
        // These changes need several replies.
        for _ in 0..30 {
            server.ask("PUT", "/v1/kv/k00", &value).await;
        }
        server.ask_until(200, "POST", "/v1/shards/0/split?slot=8192", "").await;

        let mut events =
            Events::open(&server, &format!("initial=true&timeout=30s&from={}", events.id), None)
                .await;
        for _ in 0..30 + 29 {
            assert!(events.next().await.starts_with("put"));
        }
        assert_eq!(events.next().await, "synced {}");
        server.stop().await;
    });
}
