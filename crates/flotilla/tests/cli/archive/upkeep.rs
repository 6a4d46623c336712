//! A running backup notices lost files, takes bases, and has its own alert.

use super::PROD;
use super::mock_s3::{Action, MockS3};
use super::site::{Site, catch_up, stop, wait_for_events};
use crate::wait_for;
use flotilla_types::Rng;
use std::fs;
use std::time::{Duration, Instant};

const FIRST: &str = "log/000000000001.flotilla";
const METRIC: &str = "flotilla_continuous_backup_late_timestamp_seconds";

#[test]
fn deleted_or_cut_file_is_followed_by_a_base() {
    let site = Site::small();
    site.succeed("put k v");
    let mut backup = site.back_up("archive");
    fs::remove_file(site.path(&format!("archive/{FIRST}"))).unwrap();
    wait_for("a repair", || backup.errors().find("can be restored again"));
    assert!(backup.errors().contains(FIRST));
    site.assert_restored_by("archive");

    stop(&mut backup);
    let base = fs::read_dir(site.path("archive/base")).unwrap().next().unwrap().unwrap();
    let length = base.metadata().unwrap().len();
    fs::File::options().write(true).open(base.path()).unwrap().set_len(length - 1).unwrap();
    let _backup = site.back_up("archive");
    site.assert_restored_by("archive");
}

#[test]
fn locked_file_raises_the_alert_and_costs_only_its_points() {
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    site.succeed("put k v");
    let mut backup = site.back_up(&format!("{PROD} --keep 1ms"));
    let lock = |for_bases| {
        s3.set_rule(move |request| match &request.path {
            path if path.ends_with(FIRST) => Action::Refuse(403, "InvalidObjectState"),
            path if path.contains("/base/") => for_bases,
            _ => Action::Serve,
        })
    };
    lock(Action::Hang);
    site.wait_for_alert(FIRST, METRIC);
    lock(Action::Serve);
    site.wait_for_no_alert(FIRST, METRIC);
    site.succeed(&format!("backup --new-base {PROD}"));
    wait_for("the retention", || backup.events("deleted").unwrap().pop());
    let last = catch_up(&mut backup);
    for flag in ["--list", "--dry-run"] {
        let (code, listing, _) = site.run(&format!("restore {PROD} {flag} --json"));
        assert!(
            code == 1 && listing.contains(FIRST) && listing.contains(&last.to_string()),
            "{listing}"
        );
    }
    site.assert_restored_by(PROD);
}

#[test]
fn file_in_a_cold_storage_class_is_noticed_although_older_ones_are_readable() {
    const COLD: &str = "log/000000000004.flotilla";
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    let mut backup = site.back_up(&format!("{PROD} --check-files 0"));
    for number in 0..6 {
        site.succeed(&format!("put k {number}"));
        catch_up(&mut backup);
    }
    s3.freeze(COLD);
    wait_for("a repair", || backup.errors().find("can be restored again"));
    assert!(backup.errors().contains(COLD), "{}", backup.errors());
    site.assert_restored_by(PROD);
}

#[test]
fn base_follows_a_request_and_a_long_log() {
    let site = Site::small();
    let mut backup = site.back_up("archive");
    let mut rng = Rng::new(1);
    for _ in 0..6 {
        let value = String::from_iter((0..60_000).map(|_| format!("{:x}", rng.next_u64())));
        site.redis().run(&format!("SET k {value}"));
        catch_up(&mut backup);
    }
    wait_for("a base", || backup.events("base").unwrap().pop());
    site.succeed("backup --new-base archive");
    wait_for("another one", || backup.events("base").unwrap().into_iter().nth(1));
    site.assert_restored_by("archive");
}

#[test]
fn live_archive_does_not_hide_a_dead_one() {
    let site = Site::small();
    let unnamed = "POST /v1/backup?role=backup&restore_point_ms=1&late_after_ms=9000000000000";
    site.cluster.ask(unnamed, "", b"");
    let _live = site.back_up("live");
    let mut dead = site.back_up("dead --alert-after 1s");
    let archives = || site.json("cluster status")["archives"].as_array().unwrap().len();
    wait_for("all records", || (archives() == 3).then_some(()));
    dead.kill().unwrap();
    site.wait_for_alert("/dead)", METRIC);
    site.fail("backup --unfollow daed", "no backup is named");
    site.succeed("backup --unfollow dead");
    site.wait_for_no_alert("/dead)", METRIC);
    assert_eq!(archives(), 2);
}

#[test]
fn bucket_that_loses_each_base_gets_its_marker_again_and_ever_fewer_bases() {
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    let mut backup = site.back_up(PROD);
    s3.take_requests();
    let began = Instant::now();
    s3.set_rule(|request| {
        let is_lost = request.path.ends_with(FIRST) || request.path.contains("/base/");
        if is_lost && request.method != "PUT" {
            Action::Refuse(404, "NoSuchKey")
        } else {
            Action::Serve
        }
    });
    wait_for_events(&mut backup, "base", 3);
    // A slow machine only adds to the pauses.
    assert!(began.elapsed() >= Duration::from_secs(3 + 15));
    assert!(
        s3.take_requests()
            .iter()
            .any(|one| one.method == "PUT" && one.path.ends_with("flotilla-archive"))
    );
}
