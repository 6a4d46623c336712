//! Until the upgrade ends, the last release reads what this release stores.

use super::{COMMIT_07, binary_of};
use crate::cluster::TestCluster;
use crate::releases::compression::{checkpoint, tables, value};
use crate::releases::current_binary;

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn checkpoints_merges_and_backups_of_this_release_open_in_07() {
    let old = &binary_of(COMMIT_07);
    let mut cluster = TestCluster::new(1);
    checkpoint(&mut cluster, old, 'A');
    let first_table = tables(&cluster, 0).remove(0);
    // Long keys enlarge the blocks.
    cluster.start_all(current_binary());
    for number in 0..100 {
        cluster.ask(&format!("PUT /v1/kv/{number:x<4000}"), "", b"v");
    }
    for letter in 'B'..='F' {
        checkpoint(&mut cluster, current_binary(), letter);
    }
    cluster.start_all(current_binary());
    cluster.wait_for("a merge", || (!first_table.exists()).then_some(()));
    cluster.command_of(current_binary(), "backup all.backup");
    cluster.kill_all();

    cluster.command_of(old, "check --data-dir n1");
    cluster.start_all(old);
    let mut restored = TestCluster::new(1);
    restored.start_all(old);
    restored.command_of(old, &format!("restore {}", cluster.path("all.backup").display()));
    for letter in 'A'..='F' {
        for cluster in [&cluster, &restored] {
            let response = cluster.ask(&format!("GET /v1/kv/letter-{letter}"), "", b"");
            assert_eq!(response.body, value(letter));
        }
    }
}
