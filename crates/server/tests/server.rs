//! Tests starts, joins, moves, recoveries and stops of nodes with real sockets and disks.
#![allow(clippy::disallowed_methods, reason = "real servers need files and time")]

use crate::servers::{Server, config, on_one_thread, start};
use flotilla_config::{ServerConfig, Settings};
use flotilla_node::boot::StartKind;
use flotilla_protocol::status::{ClusterStatus, ReplicaStatus, ShardStatus};
use std::assert_matches;
use std::path::Path;
use std::time::Duration;

async fn refused(config: ServerConfig) -> String {
    match start(config).await {
        Err(error) => {
            let line = error.to_string();
            assert!(!line.contains('\n'), "one line: {line}");
            line
        }
        Ok(server) => panic!("{:?} started", server.started),
    }
}

#[test]
fn restarted_node_keeps_its_data() {
    on_one_thread(async |directory| {
        let config = || config(directory.path(), |_| ());
        let first = start(config()).await.expect("a start");
        assert_eq!(first.started.kind, StartKind::CreatedCluster);
        first.ask_until(200, "GET", "/readyz", "").await;
        assert_eq!(first.ask("PUT", "/v1/kv/a", "1").await.0, 201);
        assert_eq!(first.ask("GET", "/v1/kv/a", "").await, (200, "1".to_owned()));
        assert_eq!(first.ask("POST", "/v1/kv/n/incr?by=2", "").await.0, 200);
        assert_eq!(first.ask("PUT", "/v1/kv/for-a-while?ttl=300ms", "2").await.0, 201);
        first.ask_until(404, "GET", "/v1/kv/for-a-while", "").await;
        assert_eq!(first.ask("GET", "/metrics", "").await.0, 200);
        let before = first.started.clone();
        first.stop().await;
        let again = start(config()).await.expect("a second start");
        assert_eq!(again.started.kind, StartKind::Restarted);
        assert_eq!(
            (again.started.node, again.started.cluster, &again.started.name),
            (before.node, before.cluster, &before.name)
        );
        again.ask_until(200, "GET", "/readyz", "").await;
        // Splits rely on the free space in the first report.
        let has_report = |status: &ClusterStatus| {
            status.nodes[0]
                .figures
                .as_ref()
                .inspect(|figures| assert!(figures.disk_free_bytes.is_some(), "{figures:?}"))
                .is_some()
        };
        until(&[&again], has_report).await;
        assert_eq!(again.ask("GET", "/v1/kv/a", "").await, (200, "1".to_owned()));
        assert_eq!(again.ask("GET", "/v1/kv/n", "").await, (200, "2".to_owned()));
        assert_eq!(again.ask("GET", "/v1/kv/for-a-while", "").await.0, 404);
        again.stop().await;
    });
}

/// The settings of a node that creates a cluster, or joins the one of `member`.
pub(crate) fn node(directory: &Path, name: &str, member: Option<&Server>) -> ServerConfig {
    config(&directory.join(name), |s| {
        s.name = Some(name.to_owned());
        s.join = member.map(Server::url);
    })
}

/// Starts a cluster of n1, n2 and n3.
pub(crate) async fn start_three(directory: &Path) -> [Server; 3] {
    let first = start(node(directory, "n1", None)).await.expect("a start");
    first.ask_until(200, "GET", "/readyz", "").await;
    let second = start(node(directory, "n2", Some(&first))).await.expect("n2 joins");
    let third = start(node(directory, "n3", Some(&first))).await.expect("n3 joins");
    [first, second, third]
}

#[test]
fn cluster_of_three_survives_loss_of_one() {
    on_one_thread(async |directory| {
        let [first, second, third] = start_three(directory.path()).await;
        assert_eq!(second.started.kind, StartKind::JoinedCluster);
        assert_eq!(third.started.cluster, first.started.cluster);
        third.put("k", "v").await;
        assert_eq!(second.read("k").await, "v");
        // Membership changes may still be in progress then, which the stopping node must finish
        // first.
        let is_voter = |replica: &ReplicaStatus| replica.role == "voter";
        let has_three =
            |shard: &ShardStatus| shard.replicas.len() == 3 && shard.replicas.iter().all(is_voter);
        until(&[&third], |status| {
            status.control.voters.len() == 3 && status.shards.iter().all(has_three)
        })
        .await;
        first.stop().await;
        for key in ["a", "b", "c", "d", "e", "f"] {
            second.put(key, key).await;
            assert_eq!(third.read(key).await, key);
        }
        third.stop().await;
        // The last node has no quorum, so it serves only stale reads.
        assert_eq!(second.ask("GET", "/v1/kv/a?timeout=1500ms", "").await.0, 503);
        assert_eq!(
            second.ask("GET", "/v1/kv/a?consistency=stale", "").await,
            (200, "a".to_owned())
        );
        second.stop().await;
    });
}

/// Asks the servers in turn for the status of the cluster, until one response matches.
pub(crate) async fn until(servers: &[&Server], is: impl Fn(&ClusterStatus) -> bool) {
    for server in servers.iter().cycle() {
        let status = server.ask_until(200, "GET", "/v1/cluster", "").await;
        if is(&serde_json::from_str(&status).expect("a status document")) {
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// All groups have three voters, and no replica moves. Only the leader of the control group knows
/// it.
pub(crate) fn is_settled(status: &ClusterStatus) -> bool {
    status.is_settled() && status.control.voters.len() == 3
}

#[test]
#[ignore = "long"]
fn drained_node_is_removed_and_exits() {
    on_one_thread(async |directory| {
        let [first, second, third] = start_three(directory.path()).await;
        until(&[&first, &second, &third], is_settled).await;
        for key in ["a", "b", "c", "d", "e", "f"] {
            first.put(key, key).await;
        }
        let one_of_three = second.ask("DELETE", "/v1/cluster/nodes/n3", "").await;
        assert!(
            one_of_three.0 == 409
                && one_of_three.1.contains("start another node with --join first"),
            "{one_of_three:?}"
        );
        let alive = second.ask("DELETE", "/v1/cluster/nodes/n3?force=true", "").await;
        assert!(alive.0 == 409 && alive.1.contains("n3 is up"), "{alive:?}");
        assert_eq!(second.ask("DELETE", "/v1/cluster/nodes/n9", "").await.0, 404);

        let fourth = start(node(directory.path(), "n4", Some(&first))).await.expect("n4 joins");
        // The planner uses the new node only after it has a replica.
        let is_used =
            |status: &ClusterStatus| status.node("n4").is_some_and(|node| node.replicas > 0);
        until(&[&first, &second, &third, &fourth], |status| is_used(status) && is_settled(status))
            .await;
        let (code, plan) = fourth.ask("DELETE", "/v1/cluster/nodes/n3?dry_run=true", "").await;
        let plan: serde_json::Value = serde_json::from_str(&plan).expect("JSON");
        assert!(
            code == 200
                && plan["state"] == "active"
                && !plan["plan"].as_array().expect("a plan").is_empty(),
            "{code} {plan}"
        );
        third.ask("DELETE", "/v1/cluster/nodes/n3", "").await;
        // The removed node may exit before it responds.
        let removed = first.ask_until(200, "DELETE", "/v1/cluster/nodes/n3", "").await;
        assert!(removed.contains(r#""state":"removed""#), "{removed}");
        let words = third.last_words().await;
        assert!(
            words.contains("was removed from the cluster: delete its data directory"),
            "{words}"
        );
        // The node's threads release the data directory slightly later.
        let again = loop {
            match start(node(directory.path(), "n3", Some(&first))).await {
                Ok(again) => break again,
                Err(error) => assert!(
                    error.to_string().contains("in use by another process"),
                    "unexpected {error}"
                ),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        assert!(again.last_words().await.contains("was removed from the cluster"));
        for key in ["a", "b", "c", "d", "e", "f"] {
            assert_eq!(fourth.read(key).await, key);
        }
        for server in [first, second, fourth] {
            server.stop().await;
        }
    });
}

/// Waits for a recovery plan that matches.
async fn until_recovery(
    server: &Server,
    is: impl Fn(&serde_json::Value) -> bool,
) -> serde_json::Value {
    loop {
        let (code, body) = server.ask("POST", "/v1/cluster/recover?dry_run=true", "").await;
        match serde_json::from_str(&body) {
            Ok(plan) if code == 200 && is(&plan) => return plan,
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

#[test]
#[ignore = "long"]
fn lost_quorum_is_recovered_and_new_nodes_get_replicas() {
    on_one_thread(async |directory| {
        let [first, second, third] = start_three(directory.path()).await;
        until(&[&first, &second, &third], is_settled).await;
        let keys = ["a", "b", "c", "d", "e", "f"];
        for key in keys {
            first.put(key, key).await;
        }
        let none =
            |plan: &serde_json::Value, what: &str| plan[what].as_array().is_some_and(Vec::is_empty);
        let whole = until_recovery(&second, |plan| none(plan, "lost")).await;
        assert_eq!(
            (whole["whole"].as_u64(), whole["gone"].as_array().map(Vec::len)),
            (Some(5), Some(0)),
            "{whole}"
        );
        second.stop().await;
        third.stop().await;
        assert_matches!(first.ask("PUT", "/v1/kv/a?timeout=1500ms", "x").await.0, 503 | 504);

        let plan = until_recovery(&first, |plan| {
            plan["lost"].as_array().is_some_and(|lost| lost.len() == 5)
        })
        .await;
        let mut gone: Vec<&str> = plan["gone"]
            .as_array()
            .expect("names")
            .iter()
            .filter_map(|name| name.as_str())
            .collect();
        gone.sort_unstable();
        assert_eq!(gone, ["n2", "n3"]);
        assert!(
            plan["lost"]
                .as_array()
                .expect("groups")
                .iter()
                .all(|lost| lost["node"] == "n1" && lost["keeps"]["voter"] == true),
            "{plan}"
        );
        let unnamed = first.ask("POST", "/v1/cluster/recover", "").await;
        assert!(unnamed.0 == 409 && unnamed.1.contains("review the plan"), "{unnamed:?}");
        let other = first.ask("POST", "/v1/cluster/recover?plan=0123456789abcdef", "").await;
        assert!(other.0 == 409 && other.1.contains("the cluster has changed"), "{other:?}");
        let act = format!("/v1/cluster/recover?plan={}", plan["plan"].as_str().expect("an id"));
        assert_eq!(first.ask("POST", &act, "").await.0, 202);
        until_recovery(&first, |plan| none(plan, "lost") && none(plan, "under_way")).await;
        assert_eq!(first.ask("POST", &act, "").await.0, 200, "the recovery is complete");
        for key in keys {
            let value = first.read(key).await;
            // The outcome of the write without a quorum is unknown.
            assert!(value == key || (key == "a" && value == "x"), "{key}: {value}");
        }
        first.put("g", "after").await;

        let fourth = start(node(directory.path(), "n4", Some(&first))).await.expect("n4 joins");
        let fifth = start(node(directory.path(), "n5", Some(&first))).await.expect("n5 joins");
        until(&[&first, &fourth, &fifth], is_settled).await;
        let again = start(node(directory.path(), "n2", Some(&first)))
            .await
            .expect("it does not know of its removal");
        assert!(again.last_words().await.contains("was removed from the cluster"));
        first.stop().await;
        assert_eq!(fourth.read("g").await, "after");
        fourth.put("h", "later").await;
        assert_eq!(fifth.read("h").await, "later");
        fourth.stop().await;
        fifth.stop().await;
    });
}

#[test]
#[ignore = "long"]
fn cluster_works_after_all_addresses_change() {
    on_one_thread(async |directory| {
        let [first, second, third] = start_three(directory.path()).await;
        until(&[&first, &second, &third], is_settled).await;
        first.put("k", "v").await;
        let before = [first.started.peer, second.started.peer, third.started.peer];
        for server in [third, second, first] {
            server.stop().await;
        }
        // Occupy the old ports, so that each node gets a new one.
        let _taken: Vec<_> = before
            .iter()
            .map(|address| std::net::TcpListener::bind(address).expect("the port is free"))
            .collect();
        let first = start(node(directory.path(), "n1", None)).await.expect("a start");
        let second = start(node(directory.path(), "n2", Some(&first))).await.expect("a start");
        let third = start(node(directory.path(), "n3", Some(&first))).await.expect("a start");
        assert_eq!(third.read("k").await, "v");
        let has_new_address = |status: &ClusterStatus, server: &Server| {
            status
                .node(&server.started.name)
                .is_some_and(|node| node.peer == Some(server.started.peer.to_string()))
        };
        until(&[&second], |status| {
            [&first, &second, &third].iter().all(|server| has_new_address(status, server))
        })
        .await;
        for server in [first, second, third] {
            server.stop().await;
        }
    });
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir(to).expect("a directory");
    for entry in std::fs::read_dir(from).expect("a directory").map(|entry| entry.expect("an entry"))
    {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_files(&from, &to);
        } else {
            std::fs::copy(from, to).expect("a file");
        }
    }
}

#[test]
fn failed_start_has_one_line_with_reason() {
    on_one_thread(async |directory| {
        let dir = |name: &str| directory.path().join(name);
        let first =
            start(config(&dir("n1"), |s| s.name = Some("n1".to_owned()))).await.expect("a start");
        first.ask_until(200, "GET", "/readyz", "").await;
        let http = first.started.http.to_string();
        let port_taken = refused(config(&dir("x"), |s| s.http_addr = Some(http.clone()))).await;
        assert!(
            port_taken.contains("--http-addr") && port_taken.contains("in use by another process"),
            "{port_taken}"
        );
        let dir_taken = refused(config(&dir("n1"), |_| ())).await;
        assert!(dir_taken.contains("is in use by another process"), "{dir_taken}");
        let url = first.url();
        let name_taken = refused(config(&dir("n2"), |s| {
            s.name = Some("n1".to_owned());
            s.join = Some(url.clone());
        }))
        .await;
        assert!(name_taken.contains("has this name and is up"), "{name_taken}");

        let wrong = |change: fn(&mut Settings, String)| {
            let peer = first.started.peer.to_string();
            config(&dir("n3"), |s| {
                s.name = Some("n3".to_owned());
                s.join = Some(url.clone());
                change(s, peer);
            })
        };
        let unreachable =
            refused(wrong(|s, _| s.advertise_peer = Some("127.0.0.1:1".to_owned()))).await;
        assert!(
            unreachable.contains("n1 cannot reach n3 at 127.0.0.1:1 (--advertise-peer")
                && unreachable.contains("refused"),
            "{unreachable}"
        );
        let other_node = refused(wrong(|s, peer| s.advertise_peer = Some(peer))).await;
        assert!(other_node.contains("at this address, but found node"), "{other_node}");
        let no_http =
            refused(wrong(|s, _| s.advertise_http = Some("127.0.0.1:1".to_owned()))).await;
        assert!(
            no_http.contains("n1 cannot reach n3 at 127.0.0.1:1 (--advertise-http"),
            "{no_http}"
        );

        let other = start(config(&dir("other"), |s| s.name = Some("n9".to_owned())))
            .await
            .expect("another cluster");
        let cluster = other.started.cluster.to_string();
        other.stop().await;
        let elsewhere = refused(config(&dir("other"), |s| s.join = Some(url.clone()))).await;
        assert!(elsewhere.contains(&format!("belongs to cluster {cluster}")), "{elsewhere}");
        copy_files(&dir("n1"), &dir("copy"));
        let copied = refused(config(&dir("copy"), |_| ())).await;
        assert!(copied.contains("is a copy: its node runs at"), "{copied}");
        let renamed = refused(config(&dir("other"), |s| s.name = Some("n8".to_owned()))).await;
        assert!(renamed.contains("belongs to node n9"), "{renamed}");
        std::fs::remove_dir_all(dir("other").join("log")).expect("a log");
        let logless = refused(config(&dir("other"), |_| ())).await;
        assert!(logless.contains("a state store but no raft log"), "{logless}");
        first.stop().await;
    });
}
