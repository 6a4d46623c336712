//! Tables are compressed from the first start of a node.

use super::cluster::send;
use super::{RELEASE_02, current_binary};
use crate::cluster::TestCluster;
use flotilla_client::Response;
use std::fs;
use std::path::{Path, PathBuf};

/// No compressed table contains such a value in one piece.
pub(crate) fn value(letter: char) -> String {
    letter.to_string().repeat(2_000)
}

/// Starts the nodes, writes a key, and stops them, which writes a checkpoint.
pub(crate) fn checkpoint(cluster: &mut TestCluster, binary: &Path, letter: char) {
    cluster.start_all(binary);
    cluster.ask(&format!("PUT /v1/kv/letter-{letter}"), "", value(letter).as_bytes());
    let read = format!("GET /v1/kv/letter-{letter}?consistency=stale");
    for spec in cluster.nodes.specs() {
        cluster.wait_for("the replica", || {
            send(spec.http, &read, "", b"").filter(Response::is_success)
        });
    }
    cluster.stop_all();
}

pub(crate) fn tables(cluster: &TestCluster, node: usize) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.spec(node).data_dir.join("store/tables")).expect("a store");
    entries.map(|entry| entry.expect("a table").path()).collect()
}

pub(crate) fn is_compressed(cluster: &TestCluster, node: usize, letter: char) -> bool {
    let tables = tables(cluster, node);
    assert!(!tables.is_empty(), "the stop has written no table");
    let mut contents = tables.iter().map(|path| fs::read(path).expect("a table"));
    !contents.any(|bytes| String::from_utf8_lossy(&bytes).contains(&value(letter)))
}

#[test]
fn new_cluster_and_joining_node_compress_from_their_first_start() {
    let mut cluster = TestCluster::new(3);
    checkpoint(&mut cluster, current_binary(), 'Q');
    for node in 0..cluster.size() {
        assert!(is_compressed(&cluster, node, 'Q'), "node {node}");
    }
    cluster.command_of(current_binary(), "check --data-dir n2");
}

#[test]
fn node_with_plain_tables_compresses_from_its_first_start() {
    let mut cluster = TestCluster::unpack(RELEASE_02, "one-stopped");
    checkpoint(&mut cluster, current_binary(), 'Q');
    assert!(is_compressed(&cluster, 0, 'Q'));
    cluster.command_of(current_binary(), "check --data-dir n1");
}
