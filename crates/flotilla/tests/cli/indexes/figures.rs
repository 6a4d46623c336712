//! Indexes in the status and the metrics.

use super::{BIKES, TestCluster, store_bikes};
use crate::cli::databases::{list, select};
use crate::releases::cluster::send;
use flotilla_protocol::status::IndexStatus;
use std::sync::atomic::{AtomicBool, Ordering};

/// The sum over all nodes. `None` if none of them has the series.
fn metric(cluster: &TestCluster, name: &str) -> Option<u64> {
    let series = format!("flotilla_index_{name}{{db=\"0\",index=\"bikes\"}} ");
    let of_node = |node| {
        let body = send(node, "GET /metrics", "", b"").expect("the node runs").body;
        let mut lines = str::from_utf8(&body).expect("text").lines();
        lines.find_map(|line| line.strip_prefix(&series)?.parse().ok())
    };
    cluster.nodes.addresses().into_iter().filter_map(of_node).reduce(|sum: u64, one| sum + one)
}

fn wait_for_rows(cluster: &TestCluster, documents: u64) -> IndexStatus {
    cluster.wait_for("the rows of the index", || {
        let index = cluster.status().indexes.pop()?;
        let is_done = index.counted && index.lag == 0 && index.backfill_percent == 100;
        (is_done && index.documents == documents).then_some(index)
    })
}

#[test]
fn status_and_metrics_show_an_index_until_it_has_returned_its_bytes() {
    let cluster = TestCluster::replicated();
    store_bikes(&cluster);
    let bytes =
        || list(&cluster).pop().filter(|one| one.counted && one.keys == 4).map(|one| one.bytes);
    let without = cluster.wait_for("the size of the database", bytes);
    assert!(!cluster.command(&["status"]).contains("INDEX"));

    cluster.ask("PUT /v1/indexes/bikes", "", BIKES.as_bytes());
    let index = wait_for_rows(&cluster, 3);
    assert_eq!((index.db, &*index.name, index.rejected), (0, "bikes", 1));
    assert!(index.bytes > 0);
    let names = ["documents", "rejected_documents", "bytes", "lag_writes", "backfilling_shards"];
    cluster.wait_for("the same figures in the metrics", || {
        let figures = names.map(|name| metric(&cluster, name));
        (figures == [3, 1, index.bytes, 0, 0].map(Some)).then_some(())
    });
    cluster.wait_for("the rows in the size of the database", || {
        bytes().filter(|bytes| *bytes >= without + index.bytes)
    });
    cluster.wait_for("the tables", || {
        let status = cluster.command(&["status"]);
        let listed = cluster.run(&["index", "list"]).1;
        let is_shown = status.contains("\nbikes  0   3          1  ")
            && listed.contains("\nbikes  json  bike:     3          1  ")
            && listed.ends_with("  0    100%\n");
        is_shown.then_some(())
    });

    cluster.ask("DELETE /v1/indexes/bikes", "", b"");
    cluster.wait_for("the end of the index", || {
        let is_gone = cluster.status().indexes.is_empty() && metric(&cluster, "bytes").is_none();
        (is_gone && bytes() == Some(without)).then_some(())
    });
}

#[test]
fn backfill_and_lag_show_while_they_last() {
    let cluster = TestCluster::small();
    let mut redis = select(&cluster, 0);
    let write = |n| format!(r#"JSON.SET bike:{n} $ {{"price":{n},"about":"word{n}"}}"#);
    let writes = Vec::from_iter((0..2_000).map(write));
    redis.pipeline(&writes);
    // A backfill can end before the next request, so this may need several.
    cluster.wait_for("a backfill in the metrics", || {
        cluster.request("DELETE /v1/indexes/bikes", "", b"");
        cluster.ask("PUT /v1/indexes/bikes", "", BIKES.as_bytes());
        (0..20).find(|_| metric(&cluster, "backfilling_shards") > Some(0))
    });
    wait_for_rows(&cluster, 2_000);

    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for _ in (0..1_000).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                redis.pipeline(&writes);
            }
        });
        let is_writing = || assert!(!writer.is_finished(), "no lag was shown");
        while metric(&cluster, "lag_writes") <= Some(0) {
            is_writing();
        }
        while cluster.status().indexes.iter().all(|index| index.lag == 0) {
            is_writing();
        }
        is_done.store(true, Ordering::Relaxed);
    });
    assert_eq!(wait_for_rows(&cluster, 2_000).rejected, 0);
}
