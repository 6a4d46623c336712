//! `--timeout` without a quorum.

use super::{Cluster, flotilla};
use std::time::{Duration, Instant};

#[test]
fn timeout_limits_commands_without_quorum() {
    let mut cluster = Cluster::start(3);
    for (_, process) in &mut cluster.nodes[..2] {
        process.kill();
    }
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
    for arguments in [
        &["scan"][..],
        &["get", "a"],
        &["put", "a", "1"],
        &["incr", "a"],
        &["cluster", "remove", "n1"],
    ] {
        assert_eq!(run(arguments).0, 1, "{arguments:?}");
    }
    let (code, status) = run(&["cluster", "status"]);
    assert!(code == 0 && status.contains("n3"), "{status}");
}
