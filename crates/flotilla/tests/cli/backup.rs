//! `watch`, `backup` and `restore`, while their node dies.

mod replaced_node;

use super::{TestCluster, binary, flotilla, outcome};
use flotilla_local_cluster::spawn_bound;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

fn succeed(cluster: &TestCluster, arguments: &[&str]) -> String {
    let (code, out, error) =
        flotilla(&[arguments, &["--endpoint", &cluster.endpoints(), "--timeout", "30s"]].concat());
    assert_eq!(code, 0, "{}: {error}", arguments[0]);
    out
}

#[test]
fn watch_and_backup_continue_at_another_node() {
    let mut cluster = TestCluster::start(3);
    (0..10).for_each(|number| {
        _ = succeed(&cluster, &["put", &format!("k{number}"), &"x".repeat(100_000)])
    });
    let endpoints = cluster.endpoints();
    let spawn = |arguments: &str| {
        let mut command = Command::new(binary());
        command
            .args(arguments.split(' '))
            .arg("--endpoint")
            .args(endpoints.split(',').take(1))
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut process = spawn_bound(&mut command).expect("the binary runs");
        (BufReader::new(process.stdout.take().expect("piped")), process)
    };
    let (events, mut watch) = spawn("watch --prefix new --initial");
    let mut events = events.lines().map(|line| line.expect("text"));
    assert_eq!(events.by_ref().take(2).collect::<Vec<_>>(), ["reset", "synced"]);
    let (mut blocks, backup) = spawn("backup - --bytes-per-second 384KiB");
    blocks.fill_buf().expect("the first block");

    cluster.kill(0);
    let mut bytes = Vec::new();
    blocks.read_to_end(&mut bytes).expect("the rest");
    let (code, _, error) = outcome(backup.wait_with_output().expect("our child"));
    assert!(code == 0 && error.contains("retrying"), "{code} {error}");
    let keys = succeed(&cluster, &["export"]);
    succeed(&cluster, &["put", "new", "1"]);
    assert_eq!(events.next().as_deref(), Some("put\tnew\t1"));
    watch.kill().and_then(|()| watch.wait()).expect("our child");

    let (file, target) = (tempfile::NamedTempFile::new().expect("a file"), TestCluster::start(1));
    let path = file.path().to_str().expect("text");
    std::fs::write(path, &bytes[..bytes.len() - 1]).expect("space");
    assert!(flotilla(&["restore", "--dry-run", path]).2.contains("incomplete"));
    std::fs::write(path, &bytes).expect("space");
    assert!(succeed(&target, &["restore", path]).starts_with("restored 10 keys"));
    assert_eq!(succeed(&target, &["export"]), keys);
}

#[test]
fn backup_follows_links_and_does_not_replace_data_with_nothing() {
    let (cluster, directory) = (TestCluster::start(1), tempfile::tempdir().expect("a directory"));
    let [file, link] =
        ["file", "link"].map(|name| directory.path().join(name).to_str().expect("text").to_owned());
    std::fs::write(&file, "")
        .and_then(|()| std::os::unix::fs::symlink(&file, &link))
        .expect("space");
    succeed(&cluster, &["put", "k", &"x".repeat(1_000)]);
    let leftover = directory.path().join("flotilla-killed.partial");
    std::fs::write(&leftover, "x").expect("space");
    assert!(
        flotilla(&["backup", "/dev/full", "--endpoint", &cluster.endpoints()])
            .2
            .contains("cannot write")
    );
    succeed(&cluster, &["backup", "/dev/null", "--no-record"]);
    assert!(!succeed(&cluster, &["cluster", "status"]).contains("last backup: "));
    assert!(
        flotilla(&["backup", &format!("{file}/"), "--endpoint", &cluster.endpoints()])
            .2
            .contains("is a directory")
    );
    assert!(
        succeed(&cluster, &["backup", &link, "--json"]).contains("\"keys\":1,")
            && !leftover.exists()
    );
    assert!(succeed(&cluster, &["cluster", "status"]).contains("last backup: "));
    assert!(
        flotilla(&[
            "get",
            "k",
            "--wait",
            "10ms",
            "--since",
            "1",
            "--endpoint",
            &cluster.endpoints()
        ])
        .2
        .contains("has not changed")
    );
    succeed(&cluster, &["del", "k"]);
    let last_backup = || {
        serde_json::from_str::<serde_json::Value>(&succeed(
            &cluster,
            &["cluster", "status", "--json"],
        ))
        .expect("JSON")["last_backup_ms"]
            .as_u64()
    };
    let before = last_backup();
    assert!(
        flotilla(&["backup", &link, "--endpoint", &cluster.endpoints()])
            .2
            .contains("was not replaced")
    );
    assert!(
        before.is_some() && last_backup() == before,
        "a backup counts although it failed after its last block"
    );
    assert!(flotilla(&["restore", "--dry-run", &file]).1.contains("intact: 1 key "));

    let full = std::fs::File::create("/dev/full").expect("a device");
    let status = Command::new(binary())
        .args(["backup", &format!("{file}2"), "--endpoint", &cluster.endpoints()])
        .stdout(full)
        .status();
    assert!(
        !status.expect("the binary runs").success() && last_backup() > before,
        "a stored backup counts, even if printing fails"
    );
}
