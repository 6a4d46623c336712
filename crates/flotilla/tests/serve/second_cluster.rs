//! An empty node at the address of a member, on loopback, where it does not wait for the others.

use super::{client, exit_code};
use crate::block_on;
use crate::cluster::TestCluster;
use flotilla_client::{Method, Request};

fn lose_first_node() -> TestCluster {
    let mut cluster = TestCluster::replicated();
    cluster.kill(0);
    std::fs::remove_dir_all(&cluster.spec(0).data_dir).expect("a directory");
    cluster
}

#[test]
fn unused_cluster_yields_at_each_start_until_its_node_joins() {
    let mut cluster = lose_first_node();
    for _ in 0..2 {
        cluster.restart(0);
        assert_eq!(exit_code(&mut cluster.nodes.take_process(0).expect("a process")), Some(1));
    }
    let marker = std::fs::read_to_string(cluster.path("n1/flotilla-data")).expect("a file");
    assert!(marker.contains("format 6"), "an open upgrade needs its way back: {marker}");
    let output = cluster.output(0);
    let (_, seed) = output.rsplit_once("--replace --join ").expect("a command");
    let (seed, _) = seed.split_once('`').expect("its end");
    cluster.nodes.spec_mut(0).flags.extend(["--replace", "--join", seed].map(Into::into));
    cluster.restart(0);
    cluster.wait_settled();
}

#[test]
fn other_cluster_does_not_stop_a_node_with_data() {
    let mut cluster = lose_first_node();
    cluster.kill_all();
    cluster.restart(0);
    let first = client(cluster.spec(0));
    let put = Request::new(Method::PUT, "/v1/kv/k").body("v");
    cluster.wait_for("a write", || block_on(first.send(&put)).ok()?.into_success().ok());
    cluster.restart(1);
    cluster.restart(2);
    cluster.wait_for("a warning", || cluster.output(0).find("expects a member at this address"));
    cluster.wait_for("a problem", || {
        let status = block_on(client(cluster.spec(1)).get("/v1/cluster")).ok()?;
        String::from_utf8_lossy(&status).find("the address of n1 answers as another cluster")
    });
    assert_eq!(block_on(first.get("/v1/kv/k")).expect("it serves"), "v");

    cluster.kill(0);
    let length = cluster.output(0).len();
    cluster.restart(0);
    cluster.wait_for("a warning", || cluster.output(0).get(length..)?.find("expects a member at"));
    assert_eq!(cluster.wait_for("a read", || block_on(first.get("/v1/kv/k")).ok()), "v");
}

#[test]
fn unused_cluster_also_yields_after_a_restart() {
    let mut cluster = lose_first_node();
    cluster.kill_all();
    cluster.restart(0);
    cluster.wait_for("a second cluster", || block_on(client(cluster.spec(0)).get("/v1/kv")).ok());
    cluster.kill(0);
    for node in [1, 2, 0] {
        cluster.restart(node);
    }
    assert_eq!(exit_code(&mut cluster.nodes.take_process(0).expect("a process")), Some(1));
    assert!(cluster.output(0).contains("--replace --join"));
}
