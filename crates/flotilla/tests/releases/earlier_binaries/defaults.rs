//! A cluster of 0.7.0 keeps its defaults.

use super::{COMMIT_07, binary_of};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use crate::releases::{NEWEST_LEVEL, current_binary};

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn upgrade_keeps_shards_cluster_and_ping_and_opens_no_port() {
    let mut cluster = TestCluster::new(3);
    cluster.add_redis_listeners();
    cluster.nodes.spec_mut(2).resp = None;
    for node in 0..3 {
        let spec = cluster.nodes.spec_mut(node);
        spec.flags.clear();
        spec.has_test_settings = false;
    }
    cluster.start_all(&binary_of(COMMIT_07));
    for node in 0..3 {
        cluster.stop(node);
        cluster.start_all(current_binary());
    }
    cluster.finish_upgrade();
    cluster.wait_for_level(NEWEST_LEVEL);
    cluster.stop_all();
    cluster.start_all(current_binary());

    let status = cluster.json("/v1/cluster");
    assert_eq!(status["shards_total"], 6);
    assert!(cluster.output(2).contains("no Redis port") && !cluster.output(0).contains("Sentinel"));
    let mut client = Redis::at(cluster.spec(0).resp.expect("a listener"));
    client.run("CLUSTER SLOTS");
    let (_, report) = cluster.try_command(current_binary(), "doctor");
    let flags = "`--sentinel-addr HOST:26379 --strict-ping --resp-cluster=false`";
    assert!(report.contains(flags), "{report}");
}
