//! Releases before the previous one never work beside this one, whichever starts first.

use super::{COMMIT_06, COMMIT_07, RELEASES, binary_of, commit_of, write_cluster};
use crate::cluster::TestCluster;
use crate::releases::archive::fingerprint;
use crate::releases::cluster::{items, send};
use crate::releases::content::{Content, Preserved};
use crate::releases::stored_data::assert_opens_whole;
use crate::releases::{NEWEST_LEVEL, RELEASE_01, RELEASE_07, current_binary};
use std::path::Path;

const ADVICE: &str = "runs an earlier release: stop all nodes first";
/// In the log of a node whose link was refused.
const NO_LINK: &str = "link formats";

#[track_caller]
fn assert_refused(cluster: &TestCluster, node: usize, binary: &Path, reason: &str) {
    let before = fingerprint(&cluster.spec(node).data_dir);
    let output = cluster.refusal(node, binary);
    assert!(output.contains(reason), "{output}");
    assert_eq!(fingerprint(&cluster.spec(node).data_dir), before, "{output}");
}

/// Tries the first step of a rolling upgrade. The node then returns to its release.
fn assert_no_rolling_upgrade(mut cluster: TestCluster, old: &Path) {
    cluster.start_all(old);
    cluster.stop(2);
    assert_refused(&cluster, 2, current_binary(), ADVICE);
    cluster.start_all(old);
    Content::load(&cluster).verify(&cluster, Preserved::Values);
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn start_beside_an_earlier_release_is_refused_and_changes_no_file() {
    for release in RELEASES.into_iter().filter(|release| *release != RELEASE_07) {
        let commit = commit_of(release);
        assert_no_rolling_upgrade(write_cluster(commit, "three-stopped", 0), &binary_of(commit));
        println!("beside {release}: refused");
    }
    let unfinished = write_cluster(COMMIT_06, "three-stopped", 0);
    assert_no_rolling_upgrade(unfinished, &binary_of(COMMIT_07));
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn node_of_06_gets_no_link_to_an_upgraded_majority() {
    let mut cluster = write_cluster(COMMIT_06, "three-stopped", 0);
    for node in [0, 1] {
        cluster.launch(node, current_binary());
    }
    cluster.wait_for_level(NEWEST_LEVEL);
    cluster.launch(2, &binary_of(COMMIT_06));
    assert_isolated(&cluster, 2);
    assert_eq!(cluster.marked_level(2), 5);

    cluster.kill(2);
    assert_opens_whole(&mut cluster);
}

/// The members were silent at the start of n3, so nothing has refused it.
#[test]
#[ignore = "needs the binaries of earlier releases"]
fn majority_of_06_gets_no_link_to_an_upgraded_node() {
    let mut cluster = write_cluster(COMMIT_06, "three-stopped", 0);
    cluster.launch(2, current_binary());
    cluster.wait_for("the marker", || (cluster.marked_level(2) == NEWEST_LEVEL).then_some(()));
    for node in [0, 1] {
        cluster.launch(node, &binary_of(COMMIT_06));
    }
    assert_isolated(&cluster, 2);
    assert_eq!(cluster.level(), 5);

    cluster.stop_all();
    assert_opens_whole(&mut cluster);
}

/// The others serve without this node, and it can neither write nor learn of their writes.
fn assert_isolated(cluster: &TestCluster, node: usize) {
    cluster.wait_for("a refused link", || cluster.output(node).find(NO_LINK));
    let mut content = Content::load(cluster);
    content.write(cluster, "c");
    content.save(cluster);
    for line in ["PUT /v1/kv/c/empty", "GET /v1/kv/c/empty?consistency=stale"] {
        let response = cluster.wait_for(line, || send(cluster.spec(node).http, line, "", b""));
        assert!(!response.is_success(), "{line}: {response:?}");
    }
    content.verify(cluster, Preserved::Versions);
    let status = cluster.json("/v1/cluster");
    let is_isolated = |member: &&serde_json::Value| member["name"] == cluster.spec(node).name;
    let member = items(&status["nodes"]).iter().find(is_isolated).expect("a member");
    assert_ne!(member["state"], "up", "{member}");
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn earlier_releases_refuse_a_directory_that_this_one_has_opened() {
    for release in RELEASES.into_iter().filter(|release| *release != RELEASE_07) {
        let mut cluster = TestCluster::unpack(release, "one-killed");
        cluster.start_all(current_binary());
        cluster.stop_all();
        for old in [commit_of(release), COMMIT_07] {
            assert_refused(&cluster, 0, &binary_of(old), &format!("format {NEWEST_LEVEL}"));
        }
        // The files from before the conversion have no marker.
        if release == RELEASE_01 {
            cluster.nodes.spec_mut(0).data_dir.push("release-0.1");
            cluster.refusal(0, &binary_of(RELEASE_01));
        }
    }
}
