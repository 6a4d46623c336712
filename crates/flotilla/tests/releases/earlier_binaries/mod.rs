//! Long proofs for all earlier releases, most with their binaries. `cargo xtask releases` builds
//! these, and runs the tests.

mod all_releases;
mod all_types;
mod archive_recording;
mod archives;
mod cheap_writes;
mod confined_subscribers;
mod conversion;
mod defaults;
mod mixed_cluster;
mod queue_client;
mod recording;
mod rolling_upgrade;
mod way_back;
mod work_recording;

use crate::cluster::TestCluster;
use crate::releases::content::Content;
use crate::releases::{
    RELEASE_01, RELEASE_02, RELEASE_03, RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07,
    current_binary, current_source, fixtures, names,
};
use std::path::PathBuf;

const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
/// Release 0.3.0.
const COMMIT_03: &str = "36f85de";
/// Release 0.4.0.
const COMMIT_04: &str = "b2853739";
/// Release 0.5.0.
const COMMIT_05: &str = "b3ed19fe";
/// Release 0.6.0.
const COMMIT_06: &str = "b6ecd648";
/// Release 0.7.0.
const COMMIT_07: &str = "08267bd4";
const RELEASES: [&str; 7] =
    [RELEASE_01, RELEASE_02, RELEASE_03, RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07];
const CLUSTERS: [&str; 4] = ["one-stopped", "one-killed", "three-stopped", "three-killed"];

fn source_of(release: &str) -> PathBuf {
    if release == THIS_RELEASE {
        return current_source();
    }
    let releases = std::env::var_os("EARLIER_RELEASES").expect("run `cargo xtask releases`");
    PathBuf::from(releases).join(release)
}

/// The fixtures before 0.3.0 are named after their commits.
fn commit_of(release: &str) -> &str {
    match release {
        RELEASE_03 => COMMIT_03,
        RELEASE_04 => COMMIT_04,
        RELEASE_05 => COMMIT_05,
        RELEASE_06 => COMMIT_06,
        RELEASE_07 => COMMIT_07,
        commit => commit,
    }
}

fn binary_of(release: &str) -> PathBuf {
    if release == THIS_RELEASE {
        return current_binary().to_owned();
    }
    source_of(release).join("flotilla")
}

/// Lets a release write one of [`CLUSTERS`]. In `three-killed`, n3 misses the last writes.
fn write_cluster(release: &str, name: &str, ballast_mib: u8) -> TestCluster {
    let binary = &binary_of(release);
    let mut cluster = TestCluster::new(if name.starts_with("three") { 3 } else { 1 });
    cluster.start_all(binary);
    let mut content = Content::default();
    content.write(&cluster, "a");
    if release != RELEASE_01 {
        content.write_features_of_02(&cluster, binary);
    }
    if ballast_mib > 0 {
        content.write_ballast(&cluster, ballast_mib);
    }
    if name == "three-killed" {
        cluster.kill(2);
        cluster.ask("POST /v1/cluster/rebalance?bytes_per_second=32MiB", "", b"");
    }
    content.write(&cluster, "b");
    content.save(&cluster);
    if name == "one-killed" {
        cluster.command_of(binary, "export export.ndjson");
        if release != RELEASE_01 {
            cluster.command_of(binary, "backup all.backup");
        }
    }
    if name.ends_with("stopped") {
        cluster.stop_all();
    }
    cluster.kill_all();
    cluster
}

/// A release records its list before its last commit.
#[test]
#[ignore = "needs the binaries of earlier releases"]
fn fixture_of_07_lists_all_its_names() {
    let listed = std::fs::read_to_string(fixtures(RELEASE_07).join("names.txt")).expect("a list");
    let mut missing = names::collect(&binary_of(COMMIT_07), &source_of(COMMIT_07));
    for name in listed.lines() {
        missing.remove(name);
    }
    assert!(missing.is_empty(), "{missing:#?}");
}
