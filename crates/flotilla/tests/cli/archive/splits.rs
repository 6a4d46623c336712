//! Restores and standbys first split an empty cluster for their data.

use super::site::{Site, catch_up, stop};
use crate::binary;
use crate::cli::outcome;
use crate::cluster::TestCluster;
use std::process::{Command, Stdio};

/// A third of the data.
const LIMIT: &str = "--shard-bytes-max 70KiB";

fn primary() -> Site {
    let primary = Site::small();
    let mut redis = primary.redis();
    for number in 0..200 {
        redis.run(&format!("SET k{number} {}", "v".repeat(1_000)));
    }
    primary
}

fn one_shard() -> Site {
    Site::of(TestCluster::start_with(1, &["--shards", "1"]))
}

fn shards(site: &Site) -> u64 {
    site.json("cluster status")["shards_total"].as_u64().expect("a number")
}

#[test]
fn restore_of_a_file_splits_only_an_empty_cluster_that_needs_it() {
    let primary = primary();
    let file = primary.path("backup");
    primary.succeed(&format!("backup {file}"));
    let site = one_shard();
    site.succeed("put k v");
    site.fail(&format!("restore {file} {LIMIT}"), "the cluster has keys");
    for (limit, expected) in [("", 1), ("--shard-bytes-max 0", 1), (LIMIT, 4)] {
        assert_eq!(shards(&site), 1);
        site.redis().run("FLUSHALL");
        site.succeed(format!("restore {file} {limit}").trim());
        assert_eq!(shards(&site), expected);
        assert_eq!(site.succeed("export"), primary.succeed("export"));
    }
    // No minimum remains.
    let status = site.json("cluster status");
    let [low, high] = [0, 1].map(|at| status["shards"][at]["id"].as_u64().unwrap());
    // The next report of each shard shows that its restore has ended.
    let merge = format!("cluster merge {low} {high}");
    let is_late = || site.run(&format!("{merge} --dry-run")).2.contains("waits for a restore");
    crate::wait_for("the reports", || (!is_late()).then_some(()));
    site.succeed(&merge);
}

#[test]
fn restore_splits_what_running_merges_join() {
    let primary = primary();
    let file = primary.path("backup");
    primary.succeed(&format!("backup {file}"));
    let site = Site::of(TestCluster::start_with(1, &["--shards", "6"]));
    site.succeed("cluster set-shards 1 --no-wait");
    let (code, _, error) = site.run(&format!("restore {file} {LIMIT}"));
    assert!(code == 0 && !error.contains("without further splits"), "{code} {error}");
    assert!(error.contains("splitting the empty shards") && shards(&site) >= 3, "{error}");
    assert_eq!(site.succeed("export"), primary.succeed("export"));
}

#[test]
fn archive_splits_for_a_restore_and_for_a_standby() {
    let primary = primary();
    let archive = primary.path("archive");
    let mut backup = primary.back_up(&archive);
    catch_up(&mut backup);
    let [restored, site] = [one_shard(), one_shard()];
    restored.succeed(&format!("restore {archive} {LIMIT}"));
    let mut standby = site.follow(&format!("restore --follow {archive} {LIMIT}"));
    catch_up(&mut standby);
    stop(&mut standby);
    stop(&mut backup);
    site.succeed(&format!("restore --promote {archive}"));
    for site in [restored, site] {
        assert_eq!(shards(&site), 4);
        assert_eq!(site.succeed("export"), primary.succeed("export"));
    }
}

#[test]
fn restore_from_a_pipe_warns_and_succeeds() {
    let primary = primary();
    let file = primary.path("backup");
    primary.succeed(&format!("backup {file}"));
    let site = one_shard();
    let mut restore = Command::new(binary());
    restore.env_clear().args(["restore", "-", "--endpoint", &site.cluster.endpoints()]);
    restore.stdin(Stdio::from(std::fs::File::open(file).unwrap()));
    let (code, _, error) = outcome(restore.output().unwrap());
    assert!(code == 0 && error.contains("cluster split --total"), "{code} {error}");
    assert_eq!(site.succeed("export"), primary.succeed("export"));
}

#[test]
fn restore_continues_if_a_node_is_down_and_no_shard_may_split() {
    let primary = primary();
    let file = primary.path("backup");
    primary.succeed(&format!("backup {file}"));
    let mut site =
        Site::of(TestCluster::start_with(3, &["--shards", "1", "--replace-after", "10s"]));
    site.cluster.kill(2);
    let is_refused = || site.run("cluster split 0 --dry-run").2.contains("down or moving");
    crate::wait_for("the loss", || is_refused().then_some(()));
    let (code, _, error) = site.run(&format!("restore {file} {LIMIT}"));
    assert!(code == 0 && error.contains("without further splits"), "{code} {error}");
    assert_eq!(site.succeed("export"), primary.succeed("export"));
}
