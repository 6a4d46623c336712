//! A primary, its archive and its standby go through the upgrade in the documented order.

use super::{COMMIT_04, COMMIT_05, COMMIT_06, COMMIT_07, binary_of};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use crate::releases::collections::start_with;
use crate::releases::continuous_backup::write_all_types;
use crate::releases::{PREVIOUS_LEVEL, current_binary};
use flotilla_local_cluster::spawn_bound;
use std::path::Path;
use std::process::{Command, Stdio};

/// Runs `backup --follow` or `restore --follow` until the status has a new point, and the
/// condition holds.
pub(super) fn follow(
    cluster: &TestCluster,
    binary: &Path,
    line: &str,
    condition: impl Fn() -> bool,
) {
    let field = if line.starts_with("backup") { "continuous_backup" } else { "standby" };
    let point = || cluster.json("/v1/cluster")[field]["point_ms"].clone();
    let before = point();
    let mut command = Command::new(binary);
    command.args(line.split(' ')).args(["--endpoint", &cluster.endpoints()]).stdout(Stdio::null());
    let mut process = spawn_bound(&mut command).expect("the binary runs");
    cluster.wait_for(line, || (point() != before && condition()).then_some(()));
    process.kill().and_then(|()| process.wait()).expect("our child");
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn archive_and_standby_of_04_are_continued() {
    assert_continued(&binary_of(COMMIT_04));
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn archive_and_standby_of_05_are_continued() {
    assert_continued(&binary_of(COMMIT_05));
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn archive_and_standby_of_06_are_continued() {
    assert_continued(&binary_of(COMMIT_06));
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn archive_and_standby_of_07_are_continued() {
    assert_continued(&binary_of(COMMIT_07));
}

fn assert_continued(old: &Path) {
    let new = current_binary();
    let (mut primary, mut standby) = (TestCluster::new(1), TestCluster::new(1));
    let mut expected = start_with(&mut primary, old);
    write_all_types(&mut expected);
    start_with(&mut standby, old);
    let restore = format!("restore {}", standby.path("archive").display());
    let backup = format!("backup --follow {} --interval 1s", standby.path("archive").display());
    let add_point = |primary: &TestCluster, binary, redis: &mut Redis| {
        redis.run("RPUSH points next");
        follow(primary, binary, &backup, || true);
    };
    let follow_archive = |standby: &TestCluster, binary| {
        follow(standby, binary, &format!("{restore} --follow"), || true)
    };

    add_point(&primary, old, &mut expected);
    follow_archive(&standby, old);
    assert_restores(new, &restore, &mut expected);

    standby.stop_all();
    let mut promoted = start_with(&mut standby, new);
    standby.finish_upgrade();
    add_point(&primary, old, &mut expected);
    follow_archive(&standby, new);

    primary.stop_all();
    expected = start_with(&mut primary, new);
    if primary.level() == PREVIOUS_LEVEL {
        // Until the primary's upgrade ends, its archive keeps the earlier format.
        add_point(&primary, old, &mut expected);
        add_point(&primary, new, &mut expected);
        assert_restores(old, &restore, &mut expected);
        primary.finish_upgrade();
    }
    add_point(&primary, new, &mut expected);
    assert_restores(new, &restore, &mut expected);
    standby.command_of(new, &format!("{restore} --promote"));
    promoted.assert_equals(&mut expected);
}

fn assert_restores(binary: &Path, restore: &str, expected: &mut Redis) {
    let mut empty = TestCluster::new(1);
    let mut restored = start_with(&mut empty, binary);
    empty.command_of(binary, restore);
    restored.assert_equals(expected);
}
