//! Recorded archives, and the data directory of a standby.

use super::collections::start_with;
use super::{RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07, current_binary};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use std::fs;

pub(super) const RELEASES_WITH_ARCHIVES: [&str; 4] =
    [RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07];
pub(super) const LATER_WRITE: &str = "SET after-the-standby 1";

pub(super) fn start_with_all_types(cluster: &mut TestCluster) -> Redis {
    let mut redis = start_with(cluster, current_binary());
    write_all_types(&mut redis);
    redis
}

pub(super) fn write_all_types(redis: &mut Redis) {
    let types = TestCluster::unpack("level-3", "one-types");
    for line in fs::read_to_string(types.path("commands.txt")).expect("text").lines() {
        redis.run(line);
    }
}

#[test]
fn archive_of_each_release_is_restored_whole() {
    let mut primary = TestCluster::new(1);
    let mut expected = start_with_all_types(&mut primary);
    expected.run(LATER_WRITE);
    for release in RELEASES_WITH_ARCHIVES {
        let mut empty = TestCluster::unpack(release, "archive");
        let mut restored = start_with(&mut empty, current_binary());
        empty.command_of(current_binary(), "restore archive");
        restored.assert_equals(&mut expected);
    }
}

#[test]
fn archive_is_restored_and_its_standby_is_promoted() {
    let mut primary = TestCluster::new(1);
    let mut expected = start_with_all_types(&mut primary);
    expected.run(LATER_WRITE);

    let mut standby = TestCluster::unpack("level-3", "one-archive");
    let restore = format!("restore {} --users", standby.path("archive").display());
    let mut promoted = start_with(&mut standby, current_binary());
    assert!(standby.json("/v1/cluster")["standby"]["point_ms"].is_u64());
    standby.command_of(current_binary(), &format!("{restore} --promote"));
    promoted.assert_equals(&mut expected);

    let mut empty = TestCluster::new(1);
    let mut restored = start_with(&mut empty, current_binary());
    empty.command_of(current_binary(), &restore);
    restored.assert_equals(&mut expected);
    let users = fs::read_to_string(standby.path("users.json")).expect("text");
    assert_eq!(empty.json("/v1/users?hashes=true").to_string(), users);
}

#[test]
fn standby_opens_without_its_archive_and_is_no_standby_afterwards() {
    let mut standby = TestCluster::unpack("level-3", "one-archive");
    let mut redis = start_with(&mut standby, current_binary());
    standby.command_of(current_binary(), "restore lost --promote --without-archive");
    assert_eq!(redis.run("DBSIZE"), Value::Integer(11));

    redis.run("FLUSHALL");
    for (line, expected) in [
        ("restore archive --promote --users", "is not a standby"),
        ("restore archive --follow", "needs new data directories"),
    ] {
        let (code, output) = standby.try_command(current_binary(), line);
        assert!(code == 1 && output.contains(expected), "{line}: {output}");
    }
    assert_eq!(standby.json("/v1/users").to_string(), "[]");
}

#[test]
fn archive_with_differences_and_the_settings_of_level_4_open_whole() {
    let mut primary = TestCluster::unpack("level-4", "one-archive");
    let mut expected = start_with(&mut primary, current_binary());
    let status = primary.json("/v1/cluster");
    assert_eq!(status["archives"][0]["name"], "prod");
    assert!(status["prefer_leaders"][0] == "n1" && status["avoid_slow_nodes"] == false);
    let mut empty = TestCluster::new(1);
    let mut restored = start_with(&mut empty, current_binary());
    empty.command_of(current_binary(), "db set 0 --cache --bytes-max 1MiB");
    empty.command_of(
        current_binary(),
        &format!("restore {} --users", primary.path("archive").display()),
    );
    assert!(!empty.try_command(current_binary(), "db list").1.contains("cache of 1MiB"));
    for cluster in [&primary, &empty] {
        assert_eq!(cluster.json("/v1/users")[0]["databases"][0], 9);
        assert!(cluster.try_command(current_binary(), "db list").1.contains("cache of 8MiB"));
        cluster.wait_for_counted_bytes();
    }
    restored.assert_equals(&mut expected);
    let (_, board) = empty.try_command(current_binary(), "export --prefix board");
    assert!(board.contains(r#""member":"m2","score":102"#), "{board}");
}

#[test]
fn archive_with_counted_points_and_the_workers_of_level_5_open_whole() {
    let mut primary = TestCluster::unpack("level-5", "one-archive");
    let mut expected = start_with(&mut primary, current_binary());
    let mut empty = TestCluster::new(1);
    let mut restored = start_with(&mut empty, current_binary());
    let restore = format!("restore {}", primary.path("archive").display());
    empty.command_of(current_binary(), &format!("{restore} --users"));
    for cluster in [&primary, &empty] {
        assert_eq!(cluster.json("/v1/users")[0]["beyond_quota"], true);
    }
    let Value::Integer(keys) = restored.run("DBSIZE") else { panic!("no count") };
    let (_, points) = empty.try_command(current_binary(), &format!("{restore} --list"));
    assert!(points.contains(&format!("(db 0: {keys};")), "{points}");
    restored.assert_equals(&mut expected);
}
