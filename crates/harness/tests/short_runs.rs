//! Short versions of the harness's runs, with the same checks. Each one fails if its fault did not happen. Only `cut-off` is too short
//! for snapshots.
#![allow(clippy::disallowed_methods, reason = "real processes and files")]

mod requirements;

use flotilla_harness::options::RunContext;
use flotilla_harness::programs::flotilla_binary;
use flotilla_harness::report::Report;
use flotilla_harness::runs::parse;
use flotilla_harness::scenario::browser::find_chromium;
use flotilla_harness::workload::packages::packages;
use requirements::{can_run, has_root_and};
use std::sync::RwLock;

const NETWORK_PROGRAMS: [(&str, &str); 2] = [("ip", "iproute2"), ("iptables", "iptables")];
const DISK_PROGRAMS: [(&str, &str); 2] = [("mkfs.ext4", "e2fsprogs"), ("mount", "mount")];

/// `pressure` overloads the machine and counts timeouts, so no other run may share it.
static MACHINE: RwLock<()> = RwLock::new(());

/// Runs a command line of the harness. The bars are for a release build on an idle machine, so they do not matter here.
fn run(command: &str) -> Report {
    let (run, options) =
        parse(command.split_whitespace().map(str::to_owned).collect()).expect("a run");
    let _alone = run.name.ends_with("pressure").then(|| MACHINE.write());
    let _shared = (!run.name.ends_with("pressure")).then(|| MACHINE.read());
    let directory = tempfile::tempdir().expect("a temporary directory");
    let context = RunContext {
        binary: flotilla_binary().expect("the binary"),
        directory: directory.path().to_owned(),
        options,
    };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    tokio::task::LocalSet::new()
        .block_on(&runtime, run.execute(&context))
        .expect("the run is possible")
}

fn expect_no_faults(command: &str) {
    let report = run(command);
    assert!(report.faults.is_empty(), "{}", report.text());
}

#[test]
fn kill() {
    expect_no_faults("kill --rounds 1 --pause 2s --think-time 50ms");
}

#[test]
fn compare_redis() {
    let is_installed = std::process::Command::new("redis-server").arg("--version").output().is_ok();
    if can_run("redis-server 7: apt-get install redis-server", is_installed) {
        expect_no_faults("compare-redis --rounds 300 --nodes 1");
    }
}

#[test]
fn watchers() {
    expect_no_faults("watchers --clients 300 --rounds 2 --nodes 1");
}

#[test]
fn redis_pressure() {
    expect_no_faults("redis-pressure --clients 500 --nodes 1");
}

#[test]
fn moves() {
    // Slow moves, so that a kill hits one.
    expect_no_faults(
        "moves --rounds 2 --nodes 4 --ballast-keys 1000 --bytes-per-second 262144 --think-time 100ms",
    );
}

#[test]
fn churn() {
    if has_root_and(&NETWORK_PROGRAMS) {
        expect_no_faults(
            "churn --duration 15s --nodes 4 --clients 12 --keys 12 --ballast-keys 500 --pause 1s",
        );
    }
}

/// Each event once.
#[test]
fn pairs() {
    if has_root_and(&DISK_PROGRAMS) {
        expect_no_faults(
            "pairs --pairs restore+restart,growth+damage,shrink+upgrade,move+tls-renewal,split+full-disk,split+lost-quorum",
        );
    }
}

#[test]
fn power() {
    if has_root_and(&DISK_PROGRAMS) {
        expect_no_faults("power --rounds 2 --pause 1s");
    }
}

/// Proves that a power cut discards unsynced data, and that lost writes are found.
#[test]
fn power_without_syncs_loses_writes() {
    if has_root_and(&DISK_PROGRAMS) {
        let report = run("power --rounds 1 --pause 1s --no-sync");
        assert!(report.faults.iter().any(|fault| fault.contains("has lost")), "{}", report.text());
    }
}

#[test]
fn cut_off() {
    if has_root_and(&NETWORK_PROGRAMS) {
        expect_no_faults("cut-off --rounds 1 --pause 1s --duration 1s --think-time 200ms");
    }
}

#[test]
fn resize() {
    if can_run("apt's package lists: apt-get update", packages().is_ok()) {
        expect_no_faults("resize --clients 8 --packages 1000 --pause 1s");
    }
}

#[test]
fn grow() {
    if can_run("apt's package lists: apt-get update", packages().is_ok()) {
        expect_no_faults("grow --load-mib 32 --packages 1000 --pause 500ms --settle-time-max 2m");
    }
}

#[test]
fn split_kill() {
    expect_no_faults("split-kill --rounds 4 --ballast-keys 1500 --bytes-per-second 1048576");
}

#[test]
fn move_cost() {
    expect_no_faults("move-cost --clients 8 --keys 100 --ballast-keys 500 --pause 1s");
}

#[test]
fn damage() {
    expect_no_faults("damage --rounds 4 --keys 300 --seed 5");
}

#[test]
fn expiry() {
    expect_no_faults("expiry --rounds 1 --pause 2s --clients 12");
}

#[test]
fn mass_expiry() {
    expect_no_faults("mass-expiry --keys 5000 --duration 5s");
}

#[test]
fn restart() {
    expect_no_faults("restart --ballast-keys 1000 --keys 100");
}

#[test]
fn pressure() {
    expect_no_faults("pressure --duration 8s --clients 100");
}

#[test]
fn scan() {
    expect_no_faults("scan --keys 30000 --value-bytes 300 --pause 1s");
}

#[test]
fn bulk() {
    if can_run("apt's package lists: apt-get update", packages().is_ok()) {
        expect_no_faults("bulk --packages 20000");
    }
}

#[test]
fn starts() {
    expect_no_faults("starts");
}

#[test]
fn disks() {
    if has_root_and(&DISK_PROGRAMS) {
        expect_no_faults("disks");
    }
}

#[test]
fn dashboard() {
    if can_run("Chromium: apt-get install chromium", find_chromium().is_ok()) {
        expect_no_faults("dashboard");
    }
}
