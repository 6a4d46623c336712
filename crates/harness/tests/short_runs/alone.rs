//! Runs that need the whole machine. Tests start in the order of their names, so these come first,
//! and the others do not have to end for each of them. In CI, only work under `nice` runs beside
//! them.
//!
//! `pressure` overloads the machine and counts timeouts, and `cold` counts overlapping reads. The
//! workers of `failover` and `sentinel` lose a job if a slow machine exceeds their socket timeout.
//! The script of `undeclared_keys` makes thousands of round trips within the time of one call.

use super::{MACHINE, execute};
use flotilla_harness::report::Report;

pub(crate) fn run(command: &str) -> Report {
    let _alone = MACHINE.write();
    execute(command)
}

pub(crate) fn expect_no_faults(command: &str) {
    let report = run(command);
    assert!(report.faults.is_empty(), "{}", report.text());
}

#[test]
#[ignore = "long"]
fn pressure() {
    expect_no_faults("pressure --duration 12s --clients 100");
}

#[test]
#[ignore = "long"]
fn proof_of_redis_pressure() {
    expect_no_faults("redis-pressure --clients 500 --nodes 1");
}

#[test]
#[ignore = "needs root, e2fsprogs, /dev/fuse and a memory cgroup"]
fn proof_of_cold() {
    // On so slow a disk, reads overlap even if the processor is slow. Most puts need no read, so
    // that takes many clients.
    let report =
        run("cold --data-mib 512 --value-bytes 4000 --disk-delay 5ms --rounds 1 --clients 256");
    let text = report.text();
    assert!(report.faults.is_empty(), "{text}");
    let json = report.json();
    let figure =
        |name: &str| json["figures"][format!("Flotilla, {name}")][0].as_f64().expect("a figure");
    assert!((0.1..=0.7).contains(&figure("tables, times the data")), "no compression: {text}");
    assert!(figure("puts: disk reads at once") > 2.0, "no prefetch: {text}");
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn proof_of_undeclared_keys() {
    expect_no_faults("linear-work --keys 1000 --only undeclared-keys");
}

#[test]
#[ignore = "needs gitea and crates/harness/apps/install"]
fn sentinel() {
    expect_no_faults("sentinel --rounds 1 --freezes 1");
}

#[test]
#[ignore = "needs crates/harness/apps/install"]
fn failover() {
    expect_no_faults(
        "failover --kills 1 --freezes 1 --freeze-time 4s --clients 24 --think-time 20ms --celery",
    );
}

#[test]
#[ignore = "needs root, e2fsprogs and crates/harness/apps/install"]
fn cache() {
    expect_no_faults(
        "cache --only hashes --data-mib 16 --load-mib 48 --shards 2 --clients 2 --kills 1",
    );
}

/// Unoptimized and beside three other runs, its scripts need their whole timeout.
#[test]
#[ignore = "needs root, a memory cgroup and crates/harness/apps/install"]
fn proof_of_backlogs() {
    expect_no_faults(
        "backlogs --nodes 1 --jobs 7000 --results 8000 --keys 34000 --moved-mb 17 \
         --subscriptions 20000 --list-mb 70",
    );
}

/// Beside other runs, a starved node can lose the clients of the Sentinels before it is sick.
#[test]
#[ignore = "needs root, iproute2, iptables and cc"]
fn sick_node() {
    expect_no_faults("sick-node --only syncs --pause 0s --duration 2s --settle-time-max 2m");
}
