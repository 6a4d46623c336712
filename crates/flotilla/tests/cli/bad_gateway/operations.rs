//! The subcommands of `flotilla cluster` that wait.

use super::{Loss, Proxy, STATUS};
use crate::cluster::TestCluster;
use crate::wait_for;

/// The cluster refuses a step until the leaders of its shards have reported.
fn wait_until_allowed(cluster: &TestCluster, step: &[&str]) {
    let dry_run = [&["cluster"], step, &["--dry-run"]].concat();
    wait_for("a plan", || (cluster.run(&dry_run).0 == 0).then_some(()));
}

#[test]
fn split_and_merge_happen_once() {
    for loss in Loss::ALL {
        let cluster = TestCluster::start_with(1, &["--shards", "1"]);
        wait_until_allowed(&cluster, &["split", "0"]);
        cluster.survive(loss, &["POST /v1/shards/0/split"], "cluster split 0 --timeout 1m");
        assert_eq!(cluster.status().shards.len(), 2);
        wait_until_allowed(&cluster, &["merge", "0", "1"]);
        cluster.survive(loss, &["POST /v1/shards/0/merge"], "cluster merge 0 1 --timeout 1m");
        assert_eq!(cluster.status().shards.len(), 1);
    }
}

#[test]
fn leadership_moves_to_the_reported_node() {
    let cluster = TestCluster::start_with(3, &["--shards", "1"]);
    let leader = || cluster.status().shards[0].leader.clone();
    for loss in Loss::ALL {
        let old = wait_for("a leader", leader);
        let out = cluster.survive(loss, &["POST /v1/shards/0/leader"], "cluster leader 0");
        let new = wait_for("another leader", || leader().filter(|name| *name != old));
        assert_eq!(out, format!("{new} leads s0\n"));
    }
}

#[test]
#[ignore = "moves replicas in two clusters of four nodes"]
fn drain_replace_and_remove_finish() {
    for loss in Loss::ALL {
        let mut cluster = TestCluster::start_with(4, &["--shards", "2"]);
        cluster.survive(loss, &["POST"], "cluster drain n3");
        assert_eq!(cluster.status().node("n3").expect("a member").replicas, 0);
        cluster.survive(loss, &["POST"], "cluster drain n3 --undo");
        cluster.survive(loss, &[STATUS, "DELETE"], "cluster replace n4 n3");
        cluster.wait_removed(3);
        cluster.wait_settled();
        cluster.survive(loss, &["DELETE"], "cluster remove n3 --allow-degraded");
        let status = cluster.status();
        assert_eq!(Vec::from_iter(status.members().map(|node| &node.name)), ["n1", "n2"]);
    }
}

#[test]
#[ignore = "waits until dead nodes count as lost"]
fn recover_restores_the_quorum() {
    for loss in Loss::ALL {
        let mut cluster = TestCluster::start_with(3, &["--shards", "1"]);
        cluster.succeed(&["put", "k", "v"]);
        wait_for("the key on n1", || (cluster.run(&["get", "k", "--stale"]).0 == 0).then_some(()));
        cluster.nodes.kill(&[1, 2]);
        let has_plan = || cluster.run(&["cluster", "recover"]).1.contains("no group has a quorum");
        wait_for("a plan", || has_plan().then_some(()));
        let routes = ["POST /v1/cluster/recover?dry_run", "POST /v1/cluster/recover?plan"];
        cluster.survive(loss, &routes, "cluster recover --yes");
        assert_eq!(cluster.succeed(&["get", "k", "--timeout", "1m"]), "v");
    }
}

#[test]
fn finish_upgrade_reports_the_state() {
    let cluster = TestCluster::small();
    for loss in Loss::ALL {
        let out = cluster.survive(loss, &["POST /v1/cluster/upgrade"], "cluster finish-upgrade");
        assert!(out.starts_with("no upgrade is in progress"), "{out}");
    }
}

#[test]
fn status_keeps_refreshing() {
    let cluster = TestCluster::small();
    for loss in Loss::ALL {
        let proxy = Proxy::start(&cluster, loss, &[STATUS]);
        let (mut status, mut lines) = cluster.spawn_behind(&proxy, "cluster status --watch");
        assert!(lines.next().expect("a line").contains("status 502"));
        assert!(lines.any(|line| line.starts_with("n1 ")));
        status.kill().and_then(|()| status.wait()).expect("our child");
    }
}
