//! A continuous backup whose endpoint comes to belong to another cluster.

use super::TestCluster;
use flotilla_local_cluster::spawn_bound;
use std::fs::{self, File};

#[test]
#[ignore = "long"]
fn base_never_comes_from_another_cluster() {
    let mut cluster = TestCluster::start(3);
    cluster.succeed(&["put", "key", "value"]);
    let line = "backup --follow archive --interval 200ms --base-every 1s --keep 1s";
    let mut command = cluster.prepare(&Vec::from_iter(line.split(' ')));
    let output = cluster.path("backup.output");
    command.stdout(File::create(&output).expect("a file"));
    let mut backup = spawn_bound(&mut command).expect("the binary runs");
    let bases = || fs::read_to_string(&output).expect("text").matches("a new base").count();
    cluster.wait_for("a base", || (bases() > 0).then_some(()));

    cluster.kill(0);
    let mut other = TestCluster::new(1);
    other.nodes.spec_mut(0).http = cluster.spec(0).http;
    other.start_all(crate::binary());
    let before = bases();
    other.wait_for("later bases", || (bases() >= before + 2).then_some(()));
    backup.kill().and_then(|()| backup.wait()).expect("our child");

    other.succeed(&["restore", cluster.path("archive").to_str().expect("text")]);
    assert_eq!(other.succeed(&["get", "key"]).trim(), "value");
}
