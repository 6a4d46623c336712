//! Writes the fixtures that do not exist yet. An existing one is never written again.

use super::archive_recording::write_archive;
use super::archives::follow;
use super::{CLUSTERS, COMMIT_03, THIS_RELEASE, all_types, binary_of, write_cluster};
use crate::cluster::TestCluster;
use crate::releases::collections::start_with;
use crate::releases::content::Content;
use crate::releases::{
    RELEASE_01, RELEASE_02, archive, current_binary, current_source, documents, fixtures, names,
    packed_writes, partial_writes, users,
};
use std::fs;

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn record_missing_fixtures() {
    for release in [RELEASE_01, RELEASE_02] {
        record_release(release);
    }
    record(RELEASE_01, "one-ruined", || refused_by_02("one-killed", &[0]));
    record(RELEASE_01, "three-refused", || refused_by_02("three-killed", &[1, 2]));
    record(RELEASE_01, "one-recovered", recovered);
    record("level-2", "three-converted", converted);
}

#[test]
#[ignore = "writes to the source tree"]
fn record_this_release() {
    // A version such as 0.4.0-dev promises nothing. Its run only tests the recorder.
    if THIS_RELEASE.contains('-') {
        all_types::write(current_binary());
        return;
    }
    record_release(THIS_RELEASE);
    record(THIS_RELEASE, "one-types", || all_types::write(current_binary()));
    record(THIS_RELEASE, "archive", || write_archive(current_binary()));
    record_names();
    record_api_examples();
}

#[test]
#[ignore = "writes to the source tree"]
fn record_level_5() {
    record("level-5", "three-killed", || {
        let mut cluster = write_cluster(THIS_RELEASE, "three-killed", 0);
        cluster.start_all(current_binary());
        cluster.command_of(current_binary(), "cluster set-replicas 5");
        cluster.kill_all();
        cluster
    });
}

#[test]
#[ignore = "writes to the source tree"]
fn record_level_6() {
    record("level-6", "three-compact", || {
        let mut cluster = write_cluster(THIS_RELEASE, "three-killed", 0);
        cluster.start_all(current_binary());
        cluster.command_of(current_binary(), "cluster set-shards 1");
        // The entries of the only shard have a limit factor.
        let mut content = Content::load(&cluster);
        content.write(&cluster, "c");
        content.save(&cluster);
        cluster.kill_all();
        cluster
    });
    record("level-6", "one-packed", || {
        let mut cluster = TestCluster::new(1);
        packed_writes::fill(&mut start_with(&mut cluster, current_binary()), "stored");
        cluster.stop_all();
        packed_writes::fill(&mut start_with(&mut cluster, current_binary()), "logged");
        cluster.kill_all();
        cluster
    });
}

#[test]
#[ignore = "writes to the source tree"]
fn record_documents() {
    record("level-6", "one-documents", || {
        let mut cluster = TestCluster::new(1);
        documents::fill(&mut start_with(&mut cluster, current_binary()));
        cluster.command_of(current_binary(), "backup backup");
        cluster.command_of(current_binary(), "export export");
        cluster.kill_all();
        cluster
    });
}

#[test]
#[ignore = "writes to the source tree"]
fn record_level_7() {
    record("level-7", "one-segments", || {
        let mut cluster = TestCluster::new(1);
        documents::fill_index(&mut cluster);
        cluster.stop_all();
        cluster
    });
    record("level-7", "one-parts", || {
        let mut cluster = TestCluster::new(1);
        partial_writes::fill(&mut cluster);
        cluster
    });
    record("level-7", "one-aliases", || {
        let mut cluster = TestCluster::new(1);
        documents::fill_aliases(&mut cluster);
        cluster
    });
    record("level-7", "one-users", || {
        let mut cluster = TestCluster::new(1);
        users::create(&mut cluster);
        cluster.command_of(current_binary(), "backup backup");
        let line = format!("backup --follow {} --interval 1s", cluster.path("archive").display());
        follow(&cluster, current_binary(), &line, || true);
        cluster.kill_all();
        cluster
    });
    record("level-7", "one-skipped", || {
        let mut cluster = TestCluster::unpack("0.6.0", "one-killed");
        cluster.start_all(current_binary());
        cluster.kill_all();
        cluster
    });
    record("level-7", "three-killed", || {
        let mut cluster = write_cluster(THIS_RELEASE, "three-killed", 0);
        cluster.start_all(current_binary());
        cluster.command_of(current_binary(), "cluster join-token --nodes 3 --expires never");
        cluster.kill_all();
        cluster
    });
}

fn record_release(release: &str) {
    for name in CLUSTERS {
        let ballast_mib = if name == "one-stopped" { 70 } else { 0 };
        record(release, name, || write_cluster(release, name, ballast_mib));
    }
}

fn record_names() {
    let list = fixtures(THIS_RELEASE).join("names.txt");
    if !list.exists() {
        let names = names::collect(current_binary(), &current_source());
        let lines: String = names.into_iter().map(|name| name + "\n").collect();
        fs::write(list, lines).expect("a new file");
    }
}

/// The tests of the server run them.
fn record_api_examples() {
    let file =
        current_source().join(format!("crates/server/tests/docs/examples/{THIS_RELEASE}.txt"));
    if file.exists() {
        return;
    }
    let page =
        fs::read_to_string(current_source().join("docs/reference/http-api.md")).expect("the page");
    let mut text =
        format!("The examples of the HTTP API in {THIS_RELEASE}. Never change them.\n\n");
    for line in page.split_inclusive('\n') {
        let is_inside_quotes = text.matches('\'').count() % 2 == 1;
        if is_inside_quotes || line.starts_with("    curl ") {
            text += line;
        }
    }
    fs::write(file, text).expect("a new file");
}

pub(super) fn record(release: &str, name: &str, write: impl FnOnce() -> TestCluster) {
    let file = fixtures(release).join(format!("{name}.zip"));
    if !file.exists() {
        fs::create_dir_all(fixtures(release)).expect("a writable source tree");
        archive::pack(&write().path(""), &file);
    }
}

fn refused_by_02(name: &str, nodes: &[usize]) -> TestCluster {
    let cluster = write_cluster(RELEASE_01, name, 0);
    for node in nodes {
        cluster.refusal(*node, &binary_of(RELEASE_02));
    }
    cluster
}

/// The last of three nodes. Its rows are stored under the ids of earlier replicas.
fn recovered() -> TestCluster {
    let binary = &binary_of(RELEASE_01);
    let mut cluster = write_cluster(RELEASE_01, "three-killed", 0);
    for node in [2, 1] {
        fs::remove_dir_all(&cluster.spec(node).data_dir).expect("a data directory");
        cluster.nodes.remove(node);
    }
    cluster.launch(0, binary);
    let recover = || cluster.try_command(binary, "cluster recover --yes").0;
    cluster.wait_for("a recovery", || (recover() == 0).then_some(()));
    let mut content = Content::load(&cluster);
    content.write(&cluster, "c");
    content.save(&cluster);
    cluster.kill_all();
    cluster
}

/// Its logs have converted entries, and new ones after them.
fn converted() -> TestCluster {
    let binary = &binary_of(COMMIT_03);
    let mut cluster = write_cluster(RELEASE_01, "three-killed", 0);
    cluster.start_all(binary);
    let mut content = Content::load(&cluster);
    content.write_features_of_02(&cluster, binary);
    content.save(&cluster);
    cluster.kill_all();
    for spec in cluster.nodes.specs() {
        fs::remove_dir_all(spec.data_dir.join("release-0.1")).expect("the old files");
    }
    cluster
}
