//! Records the fixtures of continuous backups and a standby, and of the data of Redis 7.4.

use super::archives::follow;
use super::recording::record;
use super::{binary_of, commit_of};
use crate::cluster::TestCluster;
use crate::releases::collections::start_with;
use crate::releases::continuous_backup::{
    LATER_WRITE, RELEASES_WITH_ARCHIVES, start_with_all_types, write_all_types,
};
use crate::releases::{current_binary, redis_7_4};
use flotilla_local_cluster::follower::Follower;
use std::fs;
use std::path::Path;
use std::process::Command;

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn record_archives_of_releases() {
    for release in RELEASES_WITH_ARCHIVES {
        record(release, "archive", || write_archive(&binary_of(commit_of(release))));
    }
}

/// An archive with a base and later changes, without its cluster.
pub(super) fn write_archive(binary: &Path) -> TestCluster {
    let mut primary = TestCluster::new(1);
    let mut redis = start_with(&mut primary, binary);
    write_all_types(&mut redis);
    let result = TestCluster::new(1);
    let backup = format!("backup --follow {} --interval 1s", result.path("archive").display());
    follow(&primary, binary, &backup, || true);
    redis.run(LATER_WRITE);
    follow(&primary, binary, &backup, || true);
    result
}

#[test]
#[ignore = "writes to the source tree"]
fn record_archive() {
    record("level-3", "one-archive", standby_with_archive);
}

fn standby_with_archive() -> TestCluster {
    let mut primary = TestCluster::new(1);
    let mut redis = start_with_all_types(&mut primary);
    primary.ask("POST /v1/users", "", br#"{"name": "shop", "read": ["shop/"]}"#);
    let mut standby = TestCluster::new(1);
    start_with(&mut standby, current_binary());
    let users = primary.json("/v1/users?hashes=true").to_string();
    fs::write(standby.path("users.json"), users).expect("space");
    let path = standby.path("archive");
    let backup = format!("backup --follow {} --interval 1s", path.display());

    let has_expired = || !path.join("log/000000000001.flotilla").exists();
    let this = current_binary();
    follow(&primary, this, &format!("{backup} --base-every 2s --keep 1s"), has_expired);
    follow(&standby, this, &format!("restore --follow {}", path.display()), || true);
    standby.kill_all();
    redis.run(LATER_WRITE);
    follow(&primary, this, &backup, || true);
    standby
}

#[test]
#[ignore = "writes to the source tree"]
fn record_packed_archive() {
    record("level-4", "one-archive", || node_with_packed_archive("--read="));
    record("level-5", "one-archive", || node_with_packed_archive("--write= --beyond-quota"));
}

fn node_with_packed_archive(rights: &str) -> TestCluster {
    let mut cluster = TestCluster::new(1);
    let mut redis = start_with_all_types(&mut cluster);
    redis.run(&format!(
        "ZADD board{}",
        String::from_iter((0..500).map(|at| format!(" {at} m{at}")))
    ));
    for line in [
        "cluster prefer-leaders n1",
        "cluster avoid-slow-nodes off",
        "db set 9 --cache --bytes-max 8MiB",
        &format!("user create shop --db 9 {rights}"),
    ] {
        cluster.command_of(current_binary(), line);
    }
    let mut command = Command::new(current_binary());
    command
        .args([
            "backup",
            "--follow",
            "--name=prod",
            "--interval=1s",
            "--endpoint",
            &cluster.endpoints(),
        ])
        .arg(cluster.path("archive"));
    let logs = tempfile::tempdir().expect("a directory");
    let mut backup = Follower::start(command, &logs.path().join("backup")).expect("it runs");
    for member in 0..3 {
        redis.run(&format!("ZINCRBY board 100 m{member}"));
        crate::block_on(backup.catch_up(crate::WAIT_MAX)).expect("a point");
    }
    drop(backup);
    cluster.kill_all();
    cluster
}

#[test]
#[ignore = "writes to the source tree"]
fn record_redis_7_4() {
    record("level-3", "one-redis-7-4", node_with_redis_7_4);
}

fn node_with_redis_7_4() -> TestCluster {
    let mut cluster = TestCluster::new(1);
    redis_7_4::fill(&mut start_with(&mut cluster, current_binary()));
    cluster.command_of(current_binary(), "backup backup");
    cluster.command_of(current_binary(), "export export");
    cluster.kill_all();
    cluster
}
