//! Commands that run for longer than their credentials last.

use super::users::start;
use super::{WAIT_MAX, binary, block_on, outcome, wait_for};
use flotilla_local_cluster::cluster::flags;
use flotilla_local_cluster::follower::Follower;
use flotilla_local_cluster::{NodeSpec, flotilla_command, free_addresses};

#[test]
fn long_commands_outlast_the_local_token_and_the_authority() {
    let dir = tempfile::tempdir().expect("a directory");
    let addresses = free_addresses(2, None).expect("free ports");
    let mut spec = NodeSpec::new("n1", dir.path(), addresses[0], addresses[1], Vec::new());
    spec.flags = flags(&["--require-credentials", "--shards", "1"]);
    spec.environment = vec![("XDG_RUNTIME_DIR".into(), dir.path().into())];
    let mut node = start(&spec);
    let local = |line: &str| {
        let mut command = flotilla_command(binary());
        command.args(line.split(' ')).current_dir(&dir).env("XDG_RUNTIME_DIR", dir.path());
        command.env("FLOTILLA_ENDPOINT", spec.endpoint().to_string());
        command
    };
    let run = |line: &str| {
        let (code, out, error) = outcome(local(line).output().expect("the binary runs"));
        assert_eq!(code, 0, "{line}: {error}");
        out
    };
    let token = run("user create me --admin");
    let remote = |line: &str, authority: &str| {
        let mut command = local(line);
        command.env("FLOTILLA_ENDPOINT", format!("https://{}", spec.http));
        command.env("FLOTILLA_TOKEN", token.trim()).env("FLOTILLA_CA", authority);
        command
    };
    // Waits until the node's certificate fits the saved authorities.
    let save_authorities = |file: &str, count: usize| {
        wait_for("the authorities", || {
            let (_, pem, _) = outcome(local("cluster ca").output().ok()?);
            std::fs::write(dir.path().join(file), &pem).expect("a writable directory");
            let fits = remote("scan", file).output().ok()?.status.success();
            (fits && pem.matches("BEGIN CERTIFICATE").count() == count).then_some(())
        })
    };
    save_authorities("ca.pem", 1);
    let follow = |command, name| Follower::start(command, &dir.path().join(name)).expect("it runs");
    let mut watch = follow(local("watch --initial"), "watch");
    let mut backup = follow(remote("backup --follow archive", "ca.pem"), "backup");
    let mut both_see = |key: &str| {
        run(&format!("put {key} v"));
        block_on(backup.catch_up(WAIT_MAX)).expect("a new point");
        wait_for("the change", || {
            watch.check_running().expect("the watch continues");
            watch.events("put").ok()?.into_iter().find(|event| event["key"] == key)
        });
    };
    both_see("before");

    run("cluster rotate-ca");
    save_authorities("ca.pem", 2);
    wait_for("the end of the rotation", || {
        local("cluster rotate-ca --finish").output().ok()?.status.success().then_some(())
    });
    assert!(node.stop());
    let _node = start(&spec);
    save_authorities("new.pem", 1);
    both_see("after");
}
