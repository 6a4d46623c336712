//! Short versions of the harness's runs, with the same checks. Each one fails if its fault did not
//! happen. Only `cut-off` is too short for snapshots.
//!
//! The slowest ones begin with `proof_of_`, and run with `cargo xtask long-tests proofs`.
#![allow(clippy::disallowed_methods, reason = "real processes and files")]

mod alone;
mod benchmarks;

use flotilla_harness::cgroup::OwnCgroup;
use flotilla_harness::options::RunContext;
use flotilla_harness::programs::flotilla_binary;
use flotilla_harness::report::Report;
use flotilla_harness::runs::parse;
use std::io::{Write, stderr};
use std::sync::{Mutex, RwLock};
use std::time::Instant;

/// Only the runs of [`alone`] take it exclusively.
static MACHINE: RwLock<()> = RwLock::new(());
/// Only one run at a time may change cgroups.
static CGROUPS: Mutex<()> = Mutex::new(());

/// Runs a command line of the harness. The bars are for a release build on an idle machine, so they
/// do not matter here.
fn execute(command: &str) -> Report {
    let (run, options) =
        parse(command.split_whitespace().map(str::to_owned).collect()).expect("a run");
    let began = Instant::now();
    let directory = tempfile::tempdir().expect("a temporary directory");
    let context = RunContext {
        binary: flotilla_binary().expect("the binary"),
        directory: directory.path().to_owned(),
        options,
    };
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let report = tokio::task::LocalSet::new()
        .block_on(&runtime, run.execute(&context))
        .expect("the run is possible");
    // The test runner would hide the output of `eprintln!`.
    writeln!(stderr(), "{} took {:.0?}", run.name, began.elapsed()).expect("standard error");
    report
}

fn run(command: &str) -> Report {
    let _shared = MACHINE.read();
    execute(command)
}

fn expect_no_faults(command: &str) {
    let report = run(command);
    assert!(report.faults.is_empty(), "{}", report.text());
}

fn run_in_cgroups(command: &str) -> Report {
    let _cgroups = CGROUPS.lock();
    if OwnCgroup::must_be_alone() { alone::run(command) } else { run(command) }
}

fn expect_no_faults_in_cgroups(command: &str) {
    let report = run_in_cgroups(command);
    assert!(report.faults.is_empty(), "{}", report.text());
}

#[test]
#[ignore = "needs apps/install"]
fn restore_points() {
    expect_no_faults("restore-points --rounds 3 --kills 1 --pause 500ms --tellers 3 --shards 3");
}

#[test]
#[ignore = "long"]
fn standby() {
    expect_no_faults("standby --rounds 2 --tellers 3 --shards 3 --ballast-keys 100");
}

#[test]
#[ignore = "long"]
fn proof_of_backup_memory() {
    expect_no_faults(
        "backup-memory --nodes 1 --shards 2 --clients 4 --duration 500ms --data-mib 300",
    );
}

#[test]
#[ignore = "long"]
fn kill() {
    expect_no_faults("kill --threads 4 --rounds 1 --pause 2s --think-time 50ms");
}

#[test]
#[ignore = "needs valkey-server 9.1"]
fn compare_redis() {
    expect_no_faults("compare-redis --rounds 300 --nodes 1");
}

#[test]
#[ignore = "needs redis-server-8.8"]
fn compare_redis_8() {
    expect_no_faults("compare-redis-8 --rounds 200 --nodes 1");
}

#[test]
#[ignore = "long"]
fn pipelines() {
    expect_no_faults("pipelines --rounds 30");
}

#[test]
#[ignore = "long"]
fn watchers() {
    expect_no_faults("watchers --clients 300 --rounds 2 --nodes 1");
}

#[test]
#[ignore = "long"]
fn moves() {
    // Slow moves, so that a kill hits one.
    expect_no_faults(
        "moves --rounds 2 --nodes 4 --ballast-keys 1000 --bytes-per-second 262144 --think-time \
         100ms",
    );
}

#[test]
#[ignore = "needs root, iproute2 and iptables"]
fn proof_of_churn() {
    expect_no_faults(
        "churn --duration 15s --nodes 4 --clients 12 --keys 12 --ballast-keys 500 --pause 1s",
    );
}

/// Each event once.
#[test]
#[ignore = "needs root and e2fsprogs"]
fn proof_of_pairs() {
    expect_no_faults(
        "pairs --pairs \
         restore+restart,growth+damage,shrink+upgrade,move+tls-renewal,split+full-disk,\
         split+lost-quorum",
    );
}

#[test]
#[ignore = "needs root and e2fsprogs"]
fn power() {
    expect_no_faults("power --threads 4 --rounds 2 --pause 1s");
}

#[test]
#[ignore = "needs root and e2fsprogs"]
fn power_with_one_node_down() {
    expect_no_faults("power --one-stays-down --rounds 2 --pause 200ms --clients 12");
}

/// Proves that a power cut discards unsynced data, and that lost writes are found.
#[test]
#[ignore = "needs root and e2fsprogs"]
fn power_without_syncs_loses_writes() {
    let report = run("power --rounds 1 --pause 1s --no-sync");
    assert!(report.faults.iter().any(|fault| fault.contains("has lost")), "{}", report.text());
}

#[test]
#[ignore = "needs root, iproute2 and iptables"]
fn cut_off() {
    expect_no_faults("cut-off --rounds 1 --pause 1s --duration 1s --think-time 200ms");
}

#[test]
#[ignore = "needs root, iproute2, iptables and cc"]
fn one_way_cut_causes_no_error() {
    expect_no_faults("one-way --only firewall --duration 5s");
}

#[test]
#[ignore = "needs apt's package lists"]
fn proof_of_resize() {
    expect_no_faults("resize --clients 8 --packages 1000 --pause 1s");
}

#[test]
#[ignore = "needs apt's package lists"]
fn proof_of_grow() {
    expect_no_faults("grow --load-mib 32 --packages 1000 --pause 500ms --settle-time-max 2m");
}

#[test]
#[ignore = "long"]
fn proof_of_split_kill() {
    expect_no_faults("split-kill --rounds 4 --ballast-keys 1500 --bytes-per-second 1048576");
}

#[test]
#[ignore = "long"]
fn proof_of_damage() {
    expect_no_faults("damage --rounds 4 --keys 300 --seed 5");
}

#[test]
#[ignore = "long"]
fn expiry() {
    expect_no_faults("expiry --rounds 1 --pause 2s --clients 12");
}

#[test]
#[ignore = "long"]
fn mass_expiry() {
    expect_no_faults("mass-expiry --keys 5000 --duration 5s");
}

#[test]
#[ignore = "long"]
fn restart() {
    expect_no_faults("restart --ballast-keys 1000 --keys 100");
}

#[test]
#[ignore = "long"]
fn scan() {
    expect_no_faults("scan --keys 30000 --value-bytes 300 --pause 1s");
}

#[test]
#[ignore = "needs apt's package lists"]
fn proof_of_bulk() {
    expect_no_faults("bulk --packages 20000");
}

#[test]
#[ignore = "long"]
fn starts() {
    expect_no_faults("starts");
}

#[test]
#[ignore = "needs root and e2fsprogs"]
fn disks() {
    expect_no_faults("disks");
}

#[test]
#[ignore = "needs Chromium"]
fn dashboard() {
    expect_no_faults("dashboard");
}

#[test]
#[ignore = "needs crates/harness/apps/install"]
fn apps() {
    expect_no_faults("apps");
}

#[test]
#[ignore = "needs crates/harness/apps/install"]
fn search_apps() {
    expect_no_faults("search-apps");
}

#[test]
#[ignore = "long"]
fn busy_index() {
    expect_no_faults("busy-index --keys 100 --clients 8 --duration 2s");
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn proof_of_large_searches() {
    expect_no_faults_in_cgroups("large-searches --keys 5000 --clients 3");
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn tag_search() {
    let report = run_in_cgroups("tag-search --keys 2000 --shards 2 --rounds 20");
    let text = report.text();
    assert!(report.faults.is_empty(), "{text}");
    for name in ["2000 documents: rows per search", "after a restart: rows per search"] {
        let rows = report.json()["figures"][name].as_f64().expect("a figure");
        assert!((10.0..=100.0).contains(&rows), "a search reads other documents: {text}");
    }
}

#[test]
#[ignore = "long"]
fn indexed_writes() {
    expect_no_faults(
        "indexed-writes --shards 2 --clients 4 --rounds 1 --short-duration 300ms --duration 2s",
    );
}

#[test]
#[ignore = "long"]
fn vector_search() {
    expect_no_faults("vector-search --keys 200 --shards 2 --rounds 3 --no-faiss");
}

/// Each kind of fault once.
#[test]
#[ignore = "needs root, iptables, a memory cgroup and crates/harness/apps/install"]
fn proof_of_soak() {
    expect_no_faults_in_cgroups(
        "soak --duration 1s --nodes 3 --shards 2 --pause 1s --tellers 2 --think-time 200ms \
         --ballast-keys 100 --data-mib 1 --only bullmq",
    );
}

#[test]
#[ignore = "long"]
fn locks() {
    expect_no_faults("locks --rounds 2 --think-time 100ms");
}

#[test]
#[ignore = "needs root, iproute2 and iptables"]
fn clock_jump() {
    expect_no_faults("clock-jump");
}

#[test]
#[ignore = "long"]
fn expiry_events() {
    expect_no_faults("expiry-events --rounds 1 --keys 1000 --pause 5s");
}

#[test]
#[ignore = "needs root, a memory cgroup and crates/harness/apps/install"]
fn proof_of_job_queues() {
    expect_no_faults_in_cgroups("job-queues --duration 1s --pause 3s --think-time 500ms");
}

#[test]
#[ignore = "long"]
fn large_set() {
    expect_no_faults("large-set --members 10000 --rounds 1 --duration 1s");
}

/// One case of each kind that can exhaust the memory, or the space of small calls.
#[test]
#[ignore = "needs root and a memory cgroup"]
fn proof_of_large_commands() {
    expect_no_faults_in_cgroups(
        "large-commands --only watch,large-calls,documents,streams --clients 24",
    );
}

#[test]
#[ignore = "needs root and a memory cgroup"]
fn proof_of_linear_work() {
    expect_no_faults_in_cgroups("linear-work --keys 1000 --nodes 1 --only scan,lua-strings,search");
}
