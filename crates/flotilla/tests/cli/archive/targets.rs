//! Times and targets that mean something else than their user thinks.

use super::PROD;
use super::mock_s3::{Action, MockS3};
use super::site::{Site, stop};
use flotilla_local_cluster::follower::now_ms;

#[test]
fn time_in_the_future_is_refused() {
    let site = Site::small();
    stop(&mut site.back_up("archive"));
    for time in [20261231080937, 1_000 * now_ms(), now_ms() + 3_600_000] {
        site.fail(&format!("restore archive --at {time}"), "is in the future");
    }
    let (code, result, warning) = site.run(&format!("restore archive --at {}", now_ms() + 9_000));
    assert!(code == 0 && warning.contains("after the last point"), "{warning}");
    assert!(result.contains("before the requested time"), "{result}");
}

#[test]
fn mistyped_target_is_refused_unless_it_has_a_backup() {
    let site = Site::small().with_s3(MockS3::start().address);
    for command in ["backup", "backup --follow"] {
        site.fail(&format!("{command} s3:backups/prod"), "looks remote");
        let errors = site.fail(&format!("{command} {PROD}?AWS_SECRET_ACCESS_KEY=hidden"), "query");
        assert!(!errors.contains("hidden"), "{errors}");
    }
    stop(&mut site.back_up("./s3:backups/prod"));
    assert!(site.back_up("s3:backups/prod").errors().contains("looks remote"));
}

#[test]
fn single_backup_and_archive_do_not_hide_each_other() {
    let s3 = MockS3::start();
    let site = Site::small().with_s3(s3.address);
    site.succeed(&format!("backup {PROD}"));
    site.fail(&format!("backup --follow {PROD}"), "is the name of a single backup");
    stop(&mut site.back_up("s3://backups/other"));
    site.fail("backup s3://backups/other", "is the name of an archive");

    s3.set_rule(|request| {
        if request.method == "HEAD" { Action::Refuse(404, "NoSuchKey") } else { Action::Serve }
    });
    site.succeed("put k v");
    stop(&mut site.back_up(PROD));
    s3.set_rule(|_| Action::Serve);
    assert!(site.back_up(PROD).errors().contains("is the name of a single backup"));
    site.fail(&format!("restore {PROD}"), "--single or --archive");
    assert_eq!(site.json(&format!("restore {PROD} --single --dry-run"))["keys"], 0);
    site.assert_restored_by(&format!("{PROD} --archive"));
}

#[test]
fn flag_that_would_be_ignored_is_refused() {
    let site = Site::small();
    for line in [
        "restore a --promote --delay 1h",
        "restore a --until 1ago --users",
        "restore a --list --without-archive",
        "export --at 1ago --skip-damaged",
    ] {
        let (code, _, error) = site.run(line);
        assert!(code == 2 && error.contains("cannot be used with"), "{line}: {error}");
    }
}
