//! A node whose user has a disk quota, which the free space of the file system does not show.

use super::compile_library;
use crate::binary;
use crate::cluster::TestCluster;
use crate::releases::cluster::send;
use flotilla_types::Rng;
use std::fs::File;

const MIB: u64 = 1 << 20;

/// Starts a node with `disk_quota.c`. The length of the returned file is the quota of this part
/// of its data directory.
fn start_with_quota(part: &str, bytes: u64) -> (TestCluster, File) {
    let mut cluster = TestCluster::new(1);
    let library = compile_library("disk_quota", cluster.dir.path());
    let quota = File::create(cluster.path("quota")).expect("a new file");
    quota.set_len(bytes).expect("a sparse file");
    let variables = [
        ("LD_PRELOAD", library),
        ("QUOTA_DIR", cluster.spec(0).data_dir.join(part)),
        ("QUOTA_FILE", cluster.path("quota")),
    ];
    let environment = &mut cluster.nodes.spec_mut(0).environment;
    environment.extend(variables.map(|(name, path)| (name.into(), path.into())));
    cluster.nodes.spec_mut(0).flags.push("--memory-bytes=96MiB".into());
    cluster.start_all(binary());
    (cluster, quota)
}

fn random_value(rng: &mut Rng) -> Vec<u8> {
    Vec::from_iter((0..MIB / 32).flat_map(|_| rng.next_u64().to_le_bytes()))
}

/// The log reuses its files, so it may never meet the quota.
#[test]
fn quota_is_noticed_if_only_the_store_reaches_it() {
    let (cluster, _quota) = start_with_quota("store/", MIB);
    let mut rng = Rng::new(1);
    cluster.wait_for("a warning", || {
        let line = format!("PUT /v1/kv/{}?timeout=1s", rng.below(1_000));
        send(cluster.spec(0).http, &line, "", &random_value(&mut rng));
        cluster.output(0).find("a disk quota has refused a write")
    });
}

#[test]
fn quota_counts_as_the_size_of_the_disk_until_it_is_raised() {
    let (cluster, quota) = start_with_quota("", 40 * MIB);
    let status = |line: &str, body: &[u8]| {
        send(cluster.spec(0).http, line, "", body).expect("the node runs").status
    };
    let total_bytes = || {
        let metrics = cluster.ask("GET /metrics", "", b"").body;
        let metrics = String::from_utf8_lossy(&metrics);
        let value =
            metrics.lines().find_map(|line| line.strip_prefix("flotilla_disk_total_bytes "));
        value.expect("the metric").parse::<u64>().expect("a number")
    };
    let mut rng = Rng::new(1);
    let mut value = || random_value(&mut rng);
    let is_refused = |number| status(&format!("PUT /v1/kv/{number}?timeout=5s"), &value()) >= 500;
    let stored = (0..200).position(is_refused).expect("a refusal");
    assert!(stored > 0);

    let is_near = |bytes: u64| (bytes - 2 * MIB..bytes + 2 * MIB).contains(&total_bytes());
    cluster.wait_for("the size of the quota", || is_near(40 * MIB).then_some(()));
    cluster.ask("GET /v1/kv/0", "", b"");

    quota.set_len(150 * MIB).expect("a sparse file");
    cluster.wait_for("a put", || (status("PUT /v1/kv/new", &value()) < 300).then_some(()));
}
