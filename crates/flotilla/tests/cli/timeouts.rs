//! `--timeout` without a quorum.

use super::{TestCluster, flotilla};
use std::time::{Duration, Instant};

#[test]
fn timeout_limits_commands_without_quorum() {
    let mut cluster = TestCluster::start(3);
    cluster.nodes.kill(&[0, 1]);
    let endpoints = cluster.endpoints();
    let run = |arguments: &[&str]| {
        let start = Instant::now();
        let (code, out, error) =
            flotilla(&[arguments, &["--timeout", "1s", "--endpoint", &endpoints]].concat());
        // The timeout and 2 s for a slow machine.
        assert!(
            start.elapsed() < Duration::from_secs(3),
            "{arguments:?} took {:?}: {error}",
            start.elapsed()
        );
        (code, out)
    };
    std::thread::scope(|scope| {
        for arguments in [
            &["scan"][..],
            &["get", "a"],
            &["put", "a", "1"],
            &["incr", "a"],
            &["cluster", "remove", "n1"],
        ] {
            scope.spawn(move || assert_eq!(run(arguments).0, 1, "{arguments:?}"));
        }
    });
    let (code, status) = run(&["cluster", "status"]);
    assert!(code == 0 && status.contains("n3"), "{status}");
}
