//! Directories, backups and exports that earlier releases wrote.

use super::content::{Content, Preserved};
use super::{
    NEWEST_LEVEL, PREVIOUS_LEVEL, RELEASE_01, RELEASE_02, RELEASE_03, RELEASE_04, RELEASE_05,
    RELEASE_06, RELEASE_07, archive, current_binary, replicas,
};
use crate::cluster::TestCluster;

/// Starts the stopped nodes with this release, and compares them with their content.
pub(crate) fn assert_opens_whole(cluster: &mut TestCluster) {
    let content = Content::load(cluster);
    let may_return = cluster.marked_level(0) == PREVIOUS_LEVEL;
    cluster.start_all(current_binary());
    assert_eq!(cluster.level(), if may_return { PREVIOUS_LEVEL } else { NEWEST_LEVEL });
    content.verify(cluster, Preserved::Versions);
    cluster.kill_all();
    cluster.start_all(current_binary());
    content.verify(cluster, Preserved::Versions);
    content.verify_state(cluster);
    replicas::verify(cluster);
}

fn assert_fixtures_open(release: &str, names: &[&str]) {
    for name in names {
        assert_opens_whole(&mut TestCluster::unpack(release, name));
    }
}

#[test]
fn single_node_of_01_opens_whole() {
    assert_fixtures_open(RELEASE_01, &["one-stopped", "one-killed"]);
}

#[test]
#[ignore = "long"]
fn three_nodes_of_01_open_whole() {
    assert_fixtures_open(RELEASE_01, &["three-stopped", "three-killed"]);
}

#[test]
#[ignore = "long"]
fn nodes_of_01_open_whole_after_02_refused_them() {
    assert_fixtures_open(RELEASE_01, &["three-refused"]);
}

#[test]
fn recovered_node_of_01_opens_whole() {
    assert_fixtures_open(RELEASE_01, &["one-recovered"]);
}

#[test]
fn single_node_of_02_opens_whole() {
    assert_fixtures_open(RELEASE_02, &["one-stopped", "one-killed"]);
}

#[test]
#[ignore = "long"]
fn three_nodes_of_02_open_whole() {
    assert_fixtures_open(RELEASE_02, &["three-stopped", "three-killed"]);
}

#[test]
fn single_node_of_03_opens_whole() {
    assert_fixtures_open(RELEASE_03, &["one-stopped", "one-killed"]);
}

#[test]
#[ignore = "long"]
fn three_nodes_of_03_open_whole() {
    assert_fixtures_open(RELEASE_03, &["three-stopped", "three-killed"]);
}

#[test]
fn single_node_since_04_opens_whole() {
    assert_fixtures_open(RELEASE_04, &["one-stopped", "one-killed"]);
    assert_fixtures_open(RELEASE_05, &["one-stopped", "one-killed"]);
    assert_fixtures_open(RELEASE_06, &["one-stopped", "one-killed"]);
    assert_fixtures_open(RELEASE_07, &["one-stopped", "one-killed"]);
}

#[test]
#[ignore = "long"]
fn three_nodes_since_04_open_whole() {
    assert_fixtures_open(RELEASE_04, &["three-stopped", "three-killed"]);
    assert_fixtures_open(RELEASE_05, &["three-stopped", "three-killed"]);
    assert_fixtures_open(RELEASE_06, &["three-stopped", "three-killed"]);
    assert_fixtures_open(RELEASE_07, &["three-stopped", "three-killed"]);
}

#[test]
#[ignore = "long"]
fn converted_nodes_of_level_2_open_whole() {
    assert_fixtures_open("level-2", &["three-converted"]);
}

#[test]
#[ignore = "long"]
fn three_nodes_of_level_3_open_whole() {
    assert_fixtures_open("level-3", &["three-killed"]);
}

#[test]
#[ignore = "long"]
fn three_nodes_of_level_4_open_whole() {
    assert_fixtures_open("level-4", &["three-killed"]);
}

#[test]
fn node_that_has_skipped_to_level_7_opens_whole() {
    assert_fixtures_open("level-7", &["one-skipped"]);
}

#[test]
#[ignore = "long"]
fn three_nodes_of_level_7_open_whole() {
    let mut cluster = TestCluster::unpack("level-7", "three-killed");
    cluster.start_all(current_binary());
    let tokens = cluster.json("/v1/cluster/join-tokens").to_string();
    assert!(tokens.contains("\"nodes_left\":3"), "{tokens}");
    cluster.kill_all();
    assert_opens_whole(&mut cluster);
}

#[test]
#[ignore = "long"]
fn compact_cluster_of_level_6_opens_whole() {
    let mut cluster = TestCluster::unpack("level-6", "three-compact");
    cluster.start_all(current_binary());
    let status = cluster.json("/v1/cluster");
    assert!(status["compact"] == true && status["shards_min"] == 1, "{status}");
    cluster.kill_all();
    assert_opens_whole(&mut cluster);
}

#[test]
#[ignore = "long"]
fn three_nodes_of_level_5_open_whole() {
    let mut cluster = TestCluster::unpack("level-5", "three-killed");
    cluster.start_all(current_binary());
    let (_, status) = cluster.try_command(current_binary(), "cluster status --json");
    assert!(status.contains("\"replicas_wanted\":5"), "{status}");
    cluster.kill_all();
    assert_opens_whole(&mut cluster);
}

#[test]
fn log_of_01_rebuilds_a_missing_store() {
    let mut cluster = TestCluster::unpack(RELEASE_01, "one-killed");
    std::fs::remove_dir_all(cluster.path("n1/store")).expect("a store");
    cluster.command_of(current_binary(), "check --data-dir n1");
    assert_opens_whole(&mut cluster);
}

#[test]
#[ignore = "long"]
fn interrupted_conversion_begins_again_and_keeps_the_old_files() {
    let mut cluster = TestCluster::unpack(RELEASE_01, "one-stopped");
    let old_files = |cluster: &TestCluster, dir: &str| {
        let parts =
            ["log", "store"].map(|part| archive::fingerprint(&cluster.path(dir).join(part)));
        parts.into_iter().flat_map(|part| part.into_values()).collect::<Vec<_>>()
    };
    let before = old_files(&cluster, "n1");
    archive::unpack(&super::fixtures(RELEASE_02).join("one-killed.zip"), &cluster.path("other"));
    std::fs::rename(cluster.path("other/n1"), cluster.path("n1/converting")).expect("a leftover");
    assert_opens_whole(&mut cluster);
    assert_eq!(old_files(&cluster, "n1/release-0.1"), before);
}

/// Release 0.7.0 has committed the conversion, and was killed before it moved the new files.
#[test]
fn conversion_that_07_has_left_open_is_finished() {
    let mut cluster = TestCluster::unpack(RELEASE_03, "one-killed");
    let old = TestCluster::unpack(RELEASE_01, "one-killed");
    let staging = cluster.path("n1/converting");
    std::fs::create_dir(&staging).expect("a new directory");
    std::fs::write(staging.join("api-0.1"), "").expect("a new file");
    for part in ["log", "store"] {
        let place = cluster.path("n1").join(part);
        std::fs::rename(&place, staging.join(part)).expect("the new files");
        std::fs::rename(old.path("n1").join(part), &place).expect("the old files");
    }
    assert_opens_whole(&mut cluster);
    assert!(!staging.exists() && cluster.path("n1/release-0.1/log").exists());
}

#[test]
fn directory_of_the_last_release_keeps_its_marker_until_the_upgrade_ends() {
    let mut cluster = TestCluster::unpack(RELEASE_07, "one-killed");
    cluster.start_all(current_binary());
    let end = || cluster.json("/v1/cluster")["upgrade"]["earlier_release_until_ms"].as_u64();
    cluster.wait_for("a scheduled upgrade", end);
    assert_eq!((cluster.marked_level(0), cluster.level()), (PREVIOUS_LEVEL, PREVIOUS_LEVEL));
    cluster.finish_upgrade();
    assert_eq!((cluster.marked_level(0), cluster.level()), (NEWEST_LEVEL, NEWEST_LEVEL));
}

#[test]
fn older_directory_gets_the_newest_formats_at_its_first_start() {
    for release in [RELEASE_01, RELEASE_02, RELEASE_03, RELEASE_04, RELEASE_05, RELEASE_06] {
        let mut cluster = TestCluster::unpack(release, "one-killed");
        cluster.add_redis_listeners();
        cluster.start_all(current_binary());
        assert_eq!((cluster.marked_level(0), cluster.level()), (NEWEST_LEVEL, NEWEST_LEVEL));
        assert!(cluster.json("/v1/cluster")["upgrade"].is_null(), "{release}");
        cluster.wait_for("sector checksums", || {
            cluster.ask("PUT /v1/kv/key", "", b"");
            newest_segment_format(&cluster).filter(|format| *format == 2)
        });
        // These need the state that the levels 2, 4 and 6 have added.
        cluster.command_of(current_binary(), "put document 1 --type json --db 1");
        cluster.wait_for_counted_bytes();
    }
}

/// `None` if the node has just removed the file.
fn newest_segment_format(cluster: &TestCluster) -> Option<u8> {
    let mut files = archive::walk(&cluster.path("n1/log")).into_iter();
    let newest =
        files.rfind(|file| file.extension().is_some_and(|extension| extension == "log"))?;
    Some(std::fs::read(newest).ok()?[8])
}

#[test]
fn exports_and_backups_load_whole() {
    for (release, command, file, preserved) in [
        (RELEASE_01, "import", "export.ndjson", Preserved::Values),
        (RELEASE_02, "import", "export.ndjson", Preserved::Deadlines),
        (RELEASE_02, "restore", "all.backup", Preserved::Versions),
        (RELEASE_03, "import", "export.ndjson", Preserved::Deadlines),
        (RELEASE_03, "restore", "all.backup", Preserved::Versions),
        (RELEASE_04, "import", "export.ndjson", Preserved::Deadlines),
        (RELEASE_05, "import", "export.ndjson", Preserved::Deadlines),
        (RELEASE_06, "import", "export.ndjson", Preserved::Deadlines),
        (RELEASE_07, "import", "export.ndjson", Preserved::Deadlines),
        (RELEASE_04, "restore", "all.backup", Preserved::Versions),
        (RELEASE_05, "restore", "all.backup", Preserved::Versions),
        (RELEASE_06, "restore", "all.backup", Preserved::Versions),
        (RELEASE_07, "restore", "all.backup", Preserved::Versions),
    ] {
        let source = TestCluster::unpack(release, "one-killed");
        let mut cluster = TestCluster::new(1);
        cluster.start_all(current_binary());
        std::fs::copy(source.path(file), cluster.path(file)).expect("a copy");
        cluster.command_of(current_binary(), &format!("{command} {file}"));
        Content::load(&source).verify(&cluster, preserved);
    }
}
