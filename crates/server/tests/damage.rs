//! Tests nodes that start with damaged files.
#![allow(clippy::disallowed_methods, reason = "real servers need files and time")]

use crate::server::{is_settled, node, start_three, until};
use crate::servers::{Server, config, on_one_thread, start};
use bytes::Bytes;
use flotilla_node::boot::Identity;
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{LogBatch, LogOptions, LogRecord, RaftLog};
use flotilla_storage::store::{
    EngineOptions, EngineStore, StateStore, StoreView, WriteBatch, layout,
};
use flotilla_types::{GroupId, Member, NodeId, ReplicaId, ReplicaKey};
use std::ops::ControlFlow;
use std::path::Path;

/// The key of a replica's state row.
fn state_row(store: &EngineStore) -> Bytes {
    let mut found = None;
    let from = layout::state_key(ReplicaKey { group: GroupId(1), replica: ReplicaId(0) });
    let visit = &mut |key: &[u8], _: &[u8]| {
        found = Some(Bytes::copy_from_slice(key));
        ControlFlow::Break(())
    };
    store
        .view()
        .and_then(|view| view.scan(&from, &[layout::TABLE_STATE + 1], visit))
        .expect("a readable store");
    found.expect("a shard has a state")
}

#[test]
fn increments_count_once_after_a_state_row_is_damaged() {
    on_one_thread(async |directory| {
        let config = || config(directory.path(), |settings| settings.shards = Some(1));
        let first = start(config()).await.expect("a start");
        first.ask_until(200, "GET", "/readyz", "").await;
        for _ in 0..50 {
            assert_eq!(first.ask("POST", "/v1/kv/counter/incr", "").await.0, 200);
        }
        first.stop().await;
        {
            let store =
                EngineStore::open(&directory.path().join("store"), EngineOptions::default())
                    .expect("its store");
            let mut batch = WriteBatch::with_capacity(1);
            batch.put(state_row(&store), Bytes::from_static(b"not a state"));
            store.write(batch).and_then(|()| store.persist()).expect("a write");
        }
        let second = start(config()).await.expect("it is rebuilt from the log");
        second.ask_until(200, "GET", "/readyz", "").await;
        assert_eq!(second.ask("GET", "/v1/kv/counter", "").await, (200, "50".to_owned()));
        second.stop().await;
    });
}

/// Flips a bit in the file of the log that contains `text`.
fn flip_in_log(data_dir: &Path, text: &[u8]) {
    for entry in std::fs::read_dir(data_dir.join("log"))
        .expect("a log")
        .map(|entry| entry.expect("an entry"))
    {
        let mut bytes = std::fs::read(entry.path()).expect("a file");
        if let Some(at) = bytes.windows(text.len()).position(|window| window == text) {
            bytes[at] ^= 1;
            return std::fs::write(entry.path(), bytes).expect("a write");
        }
    }
    panic!("the log does not have it");
}

#[test]
fn only_replica_of_a_damaged_shard_is_kept_and_recovered() {
    on_one_thread(async |directory| {
        let config = || config(directory.path(), |_| ());
        let first = start(config()).await.expect("a start");
        first.ask_until(200, "GET", "/readyz", "").await;
        let keys: Vec<String> = (0..40).map(|number| format!("key{number}")).collect();
        for key in &keys {
            assert_eq!(
                first.ask("PUT", &format!("/v1/kv/{key}"), &format!("value of {key}.")).await.0,
                201
            );
        }
        first.stop().await;
        flip_in_log(directory.path(), b"value of key7.");

        let second = start(config()).await.expect("the other shards are whole");
        recover(&second).await;
        for key in &keys {
            assert_eq!(
                second.ask("GET", &format!("/v1/kv/{key}"), "").await,
                (200, format!("value of {key}."))
            );
        }
        second.stop().await;
    });
}

/// Recovers the damaged shards with their remaining rows.
async fn recover(server: &Server) {
    loop {
        let plan = server.ask_until(200, "POST", "/v1/cluster/recover?dry_run=true", "").await;
        let plan: serde_json::Value = serde_json::from_str(&plan).expect("a plan");
        let lost = plan["lost"].as_array().expect("a list");
        assert!(
            lost.iter().any(|group| group["keeps"]["keys"].as_u64() > Some(0)),
            "a shard continues with its rows: {plan}"
        );
        let recover = format!("/v1/cluster/recover?plan={}", plan["plan"].as_str().expect("an id"));
        match server.ask_leader("POST", &recover, "").await {
            (200 | 202, _) => break,
            // Meanwhile, another shard has elected its leader.
            (409, refusal) => assert!(refusal.contains("unsafe_step"), "{refusal}"),
            other => panic!("{other:?}"),
        }
    }
    server.ask_until(200, "GET", "/readyz", "").await;
}

#[test]
fn node_finds_its_cluster_after_damage_to_the_log() {
    on_one_thread(async |directory| {
        let config = || config(directory.path(), |_| ());
        let first = start(config()).await.expect("a start");
        first.ask_until(200, "GET", "/readyz", "").await;
        for number in 0..20 {
            assert_eq!(first.ask("PUT", &format!("/v1/kv/key{number}"), "value").await.0, 201);
        }
        let started = first.started.clone();
        first.stop().await;
        // The batch that created the cluster, with all replicas. The log has the identity twice.
        flip_in_log(directory.path(), started.peer.to_string().as_bytes());

        let second = start(config()).await.expect("it knows its cluster");
        assert_eq!(second.started.cluster, started.cluster);
        second.ask_until(200, "GET", "/readyz", "").await;
        for number in 0..20 {
            assert_eq!(
                second.ask("GET", &format!("/v1/kv/key{number}"), "").await,
                (200, "value".to_owned())
            );
        }
        second.stop().await;
    });
}

/// Changes the stored control state as if two nodes had joined, but had no data yet.
fn desire_two_more_voters(data_dir: &Path) {
    let disk = FileDisk::open(data_dir.join("log")).expect("a log");
    let (mut log, recovered) = RaftLog::open(disk, LogOptions::default()).expect("a log");
    let mut identity =
        Identity::decode(recovered.identity.expect("it has one")).expect("our own encoding");
    let mut control = identity.last_control().expect("our own encoding").expect("it has a cluster");
    for record in control.groups.values_mut() {
        record
            .voters
            .extend([7, 8].map(|id| Member { replica: ReplicaId(1000 + id), node: NodeId(id) }));
    }
    identity.control = control.encode();
    log.append(&LogBatch { records: vec![LogRecord::Identity(identity.encode())] })
        .and_then(|()| log.sync())
        .expect("space");
}

fn damage_table(directory: &Path) {
    let tables = std::fs::read_dir(directory.join("store/tables"))
        .expect("tables")
        .map(|entry| entry.expect("an entry"));
    // On a slow machine, there are also small ones.
    let table = tables
        .max_by_key(|entry| entry.metadata().expect("a file").len())
        .expect("the stop has written a checkpoint")
        .path();
    let mut bytes = std::fs::read(&table).expect("a table");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&table, bytes).expect("a write");
    // The node writes this file when the storage engine finds damage.
    std::fs::write(directory.join("store-suspect"), "a damaged block").expect("a write");
}

#[test]
#[ignore = "long"]
fn only_store_stays_in_use_with_damaged_table() {
    on_one_thread(async |directory| {
        let config = || config(directory.path(), |settings| settings.shards = Some(1));
        let first = start(config()).await.expect("a start");
        first.ask_until(200, "GET", "/readyz", "").await;
        let value = "v".repeat(1 << 20);
        for number in 0..80 {
            assert_eq!(first.ask("PUT", &format!("/v1/kv/key{number}"), &value).await.0, 201);
        }
        first.stop().await;
        damage_table(directory.path());

        for is_growing in [false, true] {
            if is_growing {
                desire_two_more_voters(directory.path());
            }
            let server = start(config()).await.expect("most of the data is readable");
            let mut found = 0;
            for number in 0..80 {
                found += usize::from(
                    server.ask("GET", &format!("/v1/kv/key{number}"), "").await
                        == (200, value.clone()),
                );
            }
            assert!(
                (70..80).contains(&found),
                "growing: {is_growing}; {found} of 80 keys are left"
            );
            server.stop().await;
        }
    });
}

#[test]
#[ignore = "long"]
fn damaged_store_is_discarded_only_if_the_others_serve_without_it() {
    on_one_thread(async |directory| {
        let [first, second, third] = start_three(directory.path()).await;
        until(&[&first, &second, &third], is_settled).await;
        // The flipped bit must be in this value.
        first.put("k", &"v".repeat(1 << 20)).await;
        for server in [&second, &third] {
            server.ask_until(200, "GET", "/v1/kv/k?consistency=stale", "").await;
        }
        tokio::join!(second.stop(), third.stop());
        damage_table(&directory.path().join("n2"));

        let restart =
            async |name| start(node(directory.path(), name, Some(&first))).await.expect("a start");
        let second = restart("n2").await;
        assert!(!directory.path().join("n2/store-damaged").exists(), "n1 alone has no quorum");
        let third = restart("n3").await;
        let is_named = |problem: &String| problem.starts_with("n2 has a damaged store");
        until(&[&first, &second, &third], |status| {
            is_settled(status) && status.health.problems.iter().any(is_named)
        })
        .await;
        second.stop().await;
        let _second = restart("n2").await;
        assert!(!directory.path().join("n2/store-suspect").exists());
    });
}
