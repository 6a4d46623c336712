//! Paging, retries and conditional writes.

use super::PROD;
use super::mock_s3::{Action, MockS3, PAGE_KEYS, Request};
use super::site::{INTERVAL, Site, catch_up, stop, wait_for_events};
use crate::wait_for;
use std::collections::BTreeSet;

/// The first attempt of each request gets the next one of these faults.
fn fail_once(faults: &'static [Action]) -> impl FnMut(&Request) -> Action {
    let mut seen = BTreeSet::new();
    move |request| {
        if seen.insert((request.method.clone(), request.path.clone(), request.query.clone())) {
            faults[seen.len() % faults.len()]
        } else {
            Action::Serve
        }
    }
}

#[test]
fn writer_and_readers_see_all_pages_and_readers_write_nothing() {
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    stop(&mut site.back_up(&format!("{PROD}-neighbor")));
    let mut backup = site.back_up(PROD);
    wait_for_events(&mut backup, "point", 2 * PAGE_KEYS);
    stop(&mut backup);
    site.succeed("put k v");
    backup.restart().unwrap();
    catch_up(&mut backup);
    stop(&mut backup);

    s3.take_requests();
    assert_eq!(site.points(PROD), backup.points().unwrap());
    site.assert_restored_by(PROD);
    let requests = s3.take_requests();
    assert!(requests.iter().any(|request| request.query.contains_key("continuation-token")));
    assert!(requests.iter().all(|request| matches!(&*request.method, "GET" | "HEAD")));
}

#[test]
fn failed_puts_and_lost_replies_cost_no_point() {
    const FAULTS: &[Action] = &[
        Action::Refuse(503, "SlowDown"),
        Action::Refuse(409, "ConditionalRequestConflict"),
        Action::Refuse(400, "RequestTimeout"),
        Action::Disconnect,
        Action::LoseReply,
        Action::FailAfterwards,
    ];
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    let mut backup = site.back_up(PROD);
    let mut fail = fail_once(FAULTS);
    s3.set_rule(move |request| if request.method == "PUT" { fail(request) } else { Action::Serve });
    for _ in 0..=FAULTS.len() {
        site.redis().run("RPUSH list item");
        wait_for_events(&mut backup, "point", 1);
    }
    s3.set_rule(|_| Action::Serve);
    catch_up(&mut backup);
    stop(&mut backup);
    assert_eq!(site.points(PROD), backup.points().unwrap());
    site.assert_restored_by(PROD);
}

#[test]
fn restore_repeats_failed_reads() {
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    site.succeed("put k v");
    stop(&mut site.back_up(PROD));
    for faults in [&[Action::Refuse(503, "SlowDown")], &[Action::Disconnect], &[Action::CutReply]] {
        s3.set_rule(fail_once(faults));
        site.assert_restored_by(PROD);
    }
}

#[test]
fn store_without_conditional_writes_needs_the_flag() {
    for action in [Action::IgnoreCondition, Action::Refuse(501, "NotImplemented")] {
        let s3 = MockS3::start();
        s3.set_rule(move |request| {
            request.header("if-none-match").map_or(Action::Serve, |_| action)
        });
        let site = Site::small().with_s3(s3.address);
        site.succeed("put k v");
        site.fail(&format!("backup --follow {PROD}"), "--allow-unconditional-writes");
        assert!(s3.take_requests().iter().all(|request| !request.path.contains("/log/")));
        stop(&mut site.back_up(&format!("{PROD} --allow-unconditional-writes")));
        site.assert_restored_by(PROD);
    }
}

#[test]
fn bucket_with_object_lock_takes_both_kinds_of_backup() {
    let s3 = MockS3::start();
    s3.set_rule(|request| match (&*request.method, request.header("x-amz-checksum-sha256")) {
        ("PUT", None) => Action::Refuse(400, "InvalidRequest"),
        _ => Action::Serve,
    });
    let site = Site::small().with_s3(s3.address);
    site.succeed("put k v");
    stop(&mut site.back_up(PROD));
    site.succeed("backup s3://backups/monday");
    site.assert_restored_by(PROD);
    site.assert_restored_by("s3://backups/monday");
}

#[test]
fn single_backup_survives_a_slow_part_and_a_lost_completion() {
    let s3 = MockS3::start();
    let mut faults =
        vec![Action::FailAfterwards, Action::Serve, Action::Refuse(400, "RequestTimeout")];
    s3.set_rule(move |request| {
        request.query.get("uploadId").and_then(|_| faults.pop()).unwrap_or(Action::Serve)
    });
    let site = Site::small().with_s3(s3.address);
    site.succeed("put k v");
    site.succeed(&format!("backup {PROD}"));
    site.assert_restored_by(PROD);

    s3.set_rule(|request| {
        if request.method == "POST" && request.query.contains_key("uploadId") {
            Action::Refuse(404, "NoSuchUpload")
        } else {
            Action::Serve
        }
    });
    site.fail(&format!("backup {PROD}"), "NoSuchUpload");
    s3.set_rule(|_| Action::Refuse(400, "ExpiredToken"));
    site.fail(&format!("restore {PROD}"), "ExpiredToken");
}

#[test]
fn bucket_refuses_a_second_writer() {
    race_two_writers(&Site::small().with_s3(MockS3::start().address), PROD);
}

/// On a slow machine, the first writer can be the one that loses.
pub(super) fn race_two_writers(site: &Site, target: &str) {
    let first = site.back_up(target);
    let mut writers = [first, site.follow(&format!("backup --follow {target} {INTERVAL}"))];
    let loser = wait_for("the end of a writer", || {
        writers.iter_mut().position(|writer| writer.check_running().is_err())
    });
    let errors = writers[loser].errors();
    assert!(errors.contains("another `flotilla backup --follow` writes to"), "{errors}");
    site.succeed("put after race");
    catch_up(&mut writers[1 - loser]);
    site.assert_restored_by(target);
}
