//! Checks that no replica is damaged or differs from the others.

use super::cluster::{items, send};
use super::current_binary;
use crate::cluster::TestCluster;
use flotilla_state_machine::apply::earlier::DIGEST_PAUSED;
use flotilla_state_machine::{DIGEST_EVERY, preview_states};
use flotilla_storage::store::{ClosedStore, layout};
use flotilla_types::{GroupId, Version};
use std::collections::BTreeMap;
use std::path::Path;

/// What the replicas of a shard have in common.
#[derive(Debug, PartialEq)]
struct Replica {
    version: Version,
    rows_checksum: u32,
}

/// Stops the cluster.
pub(crate) fn verify(cluster: &mut TestCluster) {
    if cluster.size() > 1 {
        pass_checkpoints(cluster);
    }
    cluster.stop_all();
    let first = read(&cluster.spec(0).data_dir);
    for (node, spec) in cluster.nodes.specs().enumerate() {
        cluster.command_of(current_binary(), &format!("check --data-dir {}", spec.name));
        assert_eq!(read(&spec.data_dir), first, "{} differs from the first node", spec.name);
        let output = cluster.output(node);
        assert!(
            !["damage", "differ", "panic"].iter().any(|word| output.contains(word)),
            "{output}"
        );
    }
}

/// Adds so many entries to each group that its leader compares digests, and logs any difference.
fn pass_checkpoints(cluster: &TestCluster) {
    for number in 0..=DIGEST_EVERY {
        let rate = 64 + number;
        cluster.ask(&format!("POST /v1/cluster/rebalance?bytes_per_second={rate}MiB"), "", b"");
    }
    let keys: BTreeMap<String, String> = (0..64)
        .map(|number| format!("filler{number}"))
        .map(|key| (cluster.json(&format!("/v1/locate/{key}"))["shard"].to_string(), key))
        .collect();
    assert_eq!(keys.len(), items(&cluster.json("/v1/cluster")["shards"]).len());
    for key in keys.values() {
        for _ in 0..DIGEST_EVERY {
            cluster.ask(&format!("PUT /v1/kv/{key}"), "", b"");
        }
        let last = cluster.ask(&format!("PUT /v1/kv/{key}"), "", b"").version();
        for spec in cluster.nodes.specs() {
            let read = || send(spec.http, &format!("GET /v1/kv/{key}?consistency=stale"), "", b"");
            cluster.wait_for("the last write", || read().filter(|found| found.version() == last));
        }
    }
}

fn read(data_dir: &Path) -> BTreeMap<GroupId, Replica> {
    let store = ClosedStore::read(&data_dir.join("store")).expect("an intact store");
    let mut replicas = BTreeMap::new();
    for (key, state) in preview_states(&store).expect("intact states") {
        let state = state.expect("an intact state");
        assert_ne!(state.hash, DIGEST_PAUSED, "the digest of {key} has not started again");
        let row_prefix = state.row_prefix(key);
        let prefix = layout::data_prefix(row_prefix.under, row_prefix.generation);
        let mut rows_checksum = 0;
        for row in store.rows(&prefix, &layout::prefix_end(&prefix)) {
            let (row_key, value) = row.expect("an intact row");
            let relative_key = &row_key[prefix.len()..];
            // Shards forget finished transactions and delivered results in the background.
            let transient = [layout::RowKind::Transaction as u8, layout::RowKind::Session as u8];
            if !transient.contains(&relative_key[0]) {
                rows_checksum =
                    crc32c::crc32c_append(rows_checksum, &[relative_key, &value].concat());
            }
        }
        // The control state changes while the nodes stop.
        if key.group != GroupId::CONTROL {
            replicas.insert(key.group, Replica { version: state.version, rows_checksum });
        }
    }
    assert!(!replicas.is_empty());
    replicas
}
