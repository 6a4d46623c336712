//! A target that fails raises an alert, and stops neither the clients nor the backup.

use super::PROD;
use super::mock_s3::{Action, MockS3};
use super::site::{Site, catch_up, stop};
use crate::cluster::TestCluster;
use crate::wait_for;
use flotilla_local_cluster::follower::now_ms;
use std::fs;

const PROBLEM: &str = "the continuous backup has no restore point";
const METRIC: &str = "flotilla_continuous_backup_late_timestamp_seconds";
/// More than the distance of points that counts as a gap.
const OUTAGE_MS_MIN: u64 = 2_500;

fn survive(outage: Action, warning: &str) {
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    let mut backup = site.back_up(&format!("{PROD} --alert-after 3s"));
    s3.set_rule(move |_| outage);
    let began_ms = now_ms();
    site.wait_for_alert(PROBLEM, METRIC);
    wait_for(warning, || backup.errors().contains(warning).then_some(()));
    site.succeed("put during outage");
    let ended_ms = now_ms();

    s3.set_rule(|_| Action::Serve);
    catch_up(&mut backup);
    site.wait_for_no_alert(PROBLEM, METRIC);
    let points = site.points(PROD);
    assert!(points.iter().any(|point| (began_ms..ended_ms).contains(point)), "none was spooled");
    site.assert_restored_by(PROD);
}

#[test]
fn slow_bucket_raises_the_alert() {
    survive(Action::Hang, "");
}

#[test]
fn full_bucket_raises_the_alert() {
    survive(Action::Refuse(403, "QuotaExceeded"), "QuotaExceeded");
}

#[test]
fn absent_bucket_raises_the_alert() {
    survive(Action::Refuse(404, "NoSuchBucket"), "NoSuchBucket");
}

#[test]
fn outage_beyond_the_history_leaves_a_gap() {
    let flags = &["--shards", "2", "--watch-history-bytes", "16MiB"];
    let site = Site::of(TestCluster::start_with(1, flags));
    let target = site.path("archive");
    let mut redis = site.redis();
    redis.run("MSET kept 1 deleted 1");
    redis.run("RPUSH list a b");
    let early_keys = site.succeed("export");
    let mut backup = site.back_up(&format!("{target} --spool-bytes 0 --alert-after 3s"));

    fs::rename(&target, site.path("unmounted")).unwrap();
    site.wait_for_alert(PROBLEM, METRIC);
    let flood = |mebibytes| {
        for _ in 0..2 * mebibytes {
            site.redis().run(&format!("SET large {}", "x".repeat(512 << 10)));
        }
    };
    // The first flood fills the sockets. The second one pushes two changes out of the history.
    flood(40);
    let changed_ms = now_ms();
    redis.run("DEL deleted");
    redis.run("LPOP list");
    flood(20);
    wait_for("a long outage", || (now_ms() > changed_ms + OUTAGE_MS_MIN).then_some(()));
    fs::rename(site.path("unmounted"), &target).unwrap();
    catch_up(&mut backup);
    stop(&mut backup);

    let list = format!("restore {target} --dry-run");
    let gaps = site.json(&list)["gaps"].take();
    let has_changes = |gap: &serde_json::Value| {
        (gap["from_ms"].as_u64()..gap["to_ms"].as_u64()).contains(&Some(changed_ms))
    };
    assert!(gaps.as_array().unwrap().iter().any(has_changes), "{changed_ms} is not in {gaps}");
    assert!(site.succeed(&list).contains(" gap\n"));
    site.assert_restored_by(&target);
    let copy = Site::small();
    copy.succeed(&format!("restore {target} --at {}", site.points(&target)[0]));
    assert_eq!(copy.succeed("export"), early_keys);

    // A stopped backup is late too, until the operator declares its end.
    site.wait_for_alert(PROBLEM, METRIC);
    site.succeed("backup --unfollow");
    site.wait_for_no_alert(PROBLEM, METRIC);
}
