//! `--keep` deletes old files of its own archive, and nothing else.

use super::site::{Site, catch_up, stop, wait_for_events};
use crate::cluster::TestCluster;
use flotilla_local_cluster::follower::now_ms;
use std::fs;
use std::path::Path;

#[test]
fn every_time_within_keep_can_be_restored() {
    // Even a small node must have the memory for a base beside the log.
    let site = Site::of(TestCluster::start_with(1, &["--shards=2", "--memory-bytes=160MiB"]));
    let target = site.path("archive");
    site.succeed("put old 1");
    let mut backup = site.back_up(&format!("{target} --base-every 500ms --keep 3s"));
    wait_for_events(&mut backup, "deleted", 2);
    stop(&mut backup);
    let oldest_ms = now_ms() - 3_000;

    let stored = backup.points().unwrap();
    let kept = site.points(&target);
    assert!(stored.ends_with(&kept) && kept[0] <= oldest_ms, "{kept:?} of {stored:?}");
    site.assert_restored_by(&format!("{target} --at {}", kept[0]));
    site.fail(&format!("restore {target} --dry-run --at {}", stored[0]), "no restore point");
}

#[test]
fn shortest_keep_spares_the_last_base_and_foreign_files() {
    let site = Site::small();
    site.succeed("put old 1");
    let other = site.path("other");
    wait_for_events(&mut site.back_up(&format!("{other} --base-every 1ms")), "base", 1);
    let base = fs::read_dir(format!("{other}/base")).unwrap().next().unwrap().unwrap();
    let foreign = [
        "notes.txt",
        "log/000000000001.flotilla.copy",
        "base/000000000001-0123456789abcdef-000001.flotilla",
        &format!("base/{}", base.file_name().display()),
    ];
    let target = site.path("archive");
    let foreign = foreign.map(|name| Path::new(&target).join(name));
    for file in &foreign {
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::copy(base.path(), file).unwrap();
    }

    let mut backup = site.back_up(&format!("{target} --base-every 1ms --keep 1ms"));
    wait_for_events(&mut backup, "deleted", 3);
    site.succeed("put new 1");
    catch_up(&mut backup);
    backup.kill().unwrap();
    assert_eq!(foreign.iter().find(|file| !file.exists()), None);
    assert!(!Path::new(&target).join("log/000000000001.flotilla").exists());
    site.assert_restored_by(&target);
}
