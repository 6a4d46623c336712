//! `WATCH` of keys that are absent, both then and at `EXEC`.

use super::{Client, start_with};
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_types::ByteSize;

const RAN: &str = "+OK; +QUEUED; *1 +OK";
const REFUSED: &str = "+OK; +QUEUED; *-1";

async fn exec(client: &mut Client) -> String {
    client.pipeline("MULTI; SET result 1; EXEC").await
}

async fn connect(server: &Server) -> Client {
    let address = server.started.advertised_resp.as_ref().expect("a listener");
    Client::open(address.parse().expect("an address")).await
}

#[test]
fn string_that_came_and_went_through_another_node_stops_exec() {
    on_one_thread(async |directory| {
        let (first, _) = start_with(&directory.path().join("n1"), |_| ()).await;
        let joining = config(&directory.path().join("n2"), |settings| {
            settings.name = Some("second".to_owned());
            settings.join = Some(first.url());
            settings.resp_addr = Some("127.0.0.1:0".to_owned());
        });
        let second = start(joining).await.expect("a join");
        let (mut watcher, mut writer) = (connect(&second).await, connect(&first).await);
        watcher.ask_until("DBSIZE", ":0").await;
        for (key, reply) in [("{k}a", REFUSED), ("{k}b", RAN), ("{k}c", REFUSED), ("z", RAN)] {
            watcher.expect("WATCH {k}c {k}a x -> +OK").await;
            writer.expect(&format!("SET {key} 1 -> +OK\nDEL {key} x -> :1")).await;
            watcher.expect(&format!("WATCH {key} -> +OK")).await;
            assert_eq!(exec(&mut watcher).await, reply, "{key}");
        }
        futures_util::future::join(second.stop(), first.stop()).await;
    });
}

#[test]
fn collections_and_expired_keys_stop_exec_in_their_database() {
    on_one_thread(async |directory| {
        let (server, _) = start_with(directory.path(), |_| ()).await;
        let (mut watcher, mut writer) = (connect(&server).await, connect(&server).await);
        watcher.expect("SELECT 3 -> +OK\nWATCH k -> +OK").await;
        writer.expect("SET k 1 -> +OK\nDEL k -> :1\nSELECT 3 -> +OK").await;
        assert_eq!(exec(&mut watcher).await, RAN);
        for script in [
            "RPUSH k a -> :1\nLPOP k -> $1 a",
            "HSET k f v -> :1\nRENAME k other -> +OK",
            "SET k 1 PX 1 -> +OK",
            "EVAL redis.call('SADD','k',1)redis.call('DEL','k') 0 -> $-1",
        ] {
            watcher.expect("WATCH k -> +OK").await;
            writer.expect(script).await;
            writer.ask_until("EXISTS k", ":0").await;
            assert_eq!(watcher.pipeline("MULTI; SADD s 1; EXEC").await, REFUSED, "{script}");
            watcher.expect("EXISTS s -> :0\nWATCH k -> +OK").await;
            assert_eq!(exec(&mut watcher).await, RAN, "{script}");
        }
        for (name, reply) in [("k", REFUSED), ("{k}other", "+OK; +QUEUED; *1 :0")] {
            watcher.expect(&format!("WATCH k -> +OK\nSET {name} 1 -> +OK\nDEL {name} -> :1")).await;
            assert_eq!(watcher.pipeline("MULTI; LLEN k; EXEC").await, reply, "it only reads");
        }
        watcher.expect("WATCH k -> +OK\nSET k 1 -> +OK\nDEL k -> :1\nUNWATCH -> +OK").await;
        assert_eq!(exec(&mut watcher).await, RAN);
        server.stop().await;
    });
}

#[test]
fn keys_are_followed_through_many_changes_a_split_and_a_merge() {
    on_one_thread(async |directory| {
        let (server, _) = start_with(directory.path(), |config| {
            config.shards = Some(1);
        })
        .await;
        let (mut touched, mut untouched) = (connect(&server).await, connect(&server).await);
        let pairs = Vec::from_iter((0..500).map(|number| format!("k{number} v"))).join(" ");
        for step in ["split?slot=8192", "merge?with=1"] {
            // `a` and `d` move, while `b` and `c` stay.
            touched.expect("WATCH a b -> +OK").await;
            untouched.expect(&format!("WATCH c d -> +OK\nMSET {pairs} -> +OK")).await;
            server.ask_until(200, "POST", &format!("/v1/shards/0/{step}"), "").await;
            untouched.expect("SET a 1 -> +OK\nDEL a -> :1").await;
            assert_eq!(exec(&mut touched).await, REFUSED, "{step}");
            // A shard that takes over slots does not know their removals.
            assert_eq!(exec(&mut untouched).await, REFUSED, "{step}");
        }
        server.stop().await;
    });
}

#[test]
fn exec_is_exact_after_the_history_has_overflowed() {
    on_one_thread(async |directory| {
        let config = config(directory.path(), |settings| {
            settings.resp_addr = Some("127.0.0.1:0".to_owned());
            settings.watch_history_bytes = Some(ByteSize(1 << 20));
            settings.value_bytes_max = Some(ByteSize(256 << 10));
        });
        let server = start(config).await.expect("a start");
        let mut client = connect(&server).await;
        for (name, reply) in [("{k}other", RAN), ("k", REFUSED)] {
            client.expect(&format!("WATCH k -> +OK\nSET {name} 1 -> +OK\nDEL {name} -> :1")).await;
            client
                .expect(&format!("SET {{k}}busy {} -> +OK\n", "v".repeat(200_000)).repeat(10))
                .await;
            assert_eq!(exec(&mut client).await, reply);
        }
        server.stop().await;
    });
}

/// A rival creates and removes the key in one step, and counts these steps.
#[test]
fn exec_that_races_with_a_short_lived_key_commits_only_before_it() {
    on_one_thread(async |directory| {
        let (server, _) = start_with(directory.path(), |_| ()).await;
        let (mut watcher, mut rival) = (connect(&server).await, connect(&server).await);
        for round in 0..100 {
            watcher.expect(&format!("WATCH k -> +OK\nSET {{k}}steps {round}0 -> +OK")).await;
            let write = if round % 2 == 0 { "SET {k}result 1" } else { "SADD {k}set 1" };
            let commands = format!("MULTI; {write}; GET {{k}}steps; EXEC");
            let step = rival.pipeline("MULTI; SET k 1; DEL k; APPEND {k}steps 1; EXEC");
            let (reply, _) = futures_util::future::join(watcher.pipeline(&commands), step).await;
            assert!(reply.ends_with("*-1") || reply.ends_with(&format!(" {round}0")), "{reply}");
        }
        server.stop().await;
    });
}
