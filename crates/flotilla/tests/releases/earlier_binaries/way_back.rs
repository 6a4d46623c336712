//! Until the upgrade ends, release 0.2.0 reads what this release stores.

use super::binary_of;
use crate::cluster::TestCluster;
use crate::releases::compression::{checkpoint, tables, value};
use crate::releases::{RELEASE_02, current_binary};

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn release_02_reads_the_checkpoints_and_merges_of_level_1() {
    let old = &binary_of(RELEASE_02);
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
    cluster.kill_all();

    cluster.command_of(old, "check --data-dir n1");
    cluster.start_all(old);
    for letter in 'A'..='F' {
        assert_eq!(
            cluster.ask(&format!("GET /v1/kv/letter-{letter}"), "", b"").body,
            value(letter)
        );
    }
}
