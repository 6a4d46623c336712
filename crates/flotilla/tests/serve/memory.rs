//! The memory of a node, mostly with the smallest budget.

use super::{binary, exit_code, spec, start, start_ready};
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_host::process::size_of;
use flotilla_load::LoadReport;
use flotilla_local_cluster::NodeProcess;
use flotilla_local_cluster::polling::wait_blocking;
use flotilla_local_cluster::{NodeSpec, free_addresses};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

fn small_node(dir: &Path) -> NodeSpec {
    let mut spec = spec("n1", dir, None);
    spec.resp = Some(free_addresses(1, None).expect("a free port")[0]);
    spec.flags.push("--memory-bytes=96MiB".into());
    spec
}

fn bench(spec: &NodeSpec, arguments: &str) -> LoadReport {
    let mut command = Command::new(binary());
    command.args(["bench", "--json", "--no-load", "--warmup=0s", "--duration=5m", "--timeout=1m"]);
    command.arg(format!("--endpoint={}", spec.endpoint())).args(arguments.split_whitespace());
    let output = command.output().expect("a process");
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("no report: {output:?}"))
}

#[test]
fn budget_below_the_minimum_is_refused_before_any_file_exists() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut spec = spec("n1", dir.path(), None);
    spec.flags.push("--memory-bytes=95MiB".into());
    assert_eq!(exit_code(&mut start(&spec)), Some(2));
    assert!(spec.output_tail().contains("at least 96MiB"), "{}", spec.output_tail());
    assert!(!spec.data_dir.exists());
}

#[test]
fn values_larger_than_their_share_take_turns() {
    let dir = tempfile::tempdir().expect("a directory");
    let spec = small_node(dir.path());
    let _process = start_ready(&spec);
    let redis = format!("--redis={}", spec.resp.expect("a listener"));
    for protocol in ["", &redis] {
        for workload in ["put", "get"] {
            let arguments = format!("{workload} {protocol} -c3 --ops=3 --keys=1 --value-size=5MiB");
            let report = bench(&spec, &arguments);
            assert_eq!((report.operations, report.misses), (3, 0), "{arguments}: {report:?}");
        }
    }
}

#[test]
#[ignore = "writes 570 MB"]
fn proof_of_four_budgets_of_data_in_the_smallest_container() {
    let dir = tempfile::tempdir().expect("a directory");
    let spec = small_node(dir.path());
    let process = start_ready(&spec);
    for workload in ["put", "get"] {
        let report = bench(&spec, &format!("{workload} --ops=70000 --value-size=8KiB"));
        assert!(report.operations > 63_000, "{report:?}");
        // The puts reach half of the keys.
        assert!(report.misses < 42_000, "{report:?}");
    }
    let peak_mib = peak_mib(&process);
    assert!(peak_mib < 160, "{peak_mib} MiB");
}

#[test]
#[ignore = "long"]
fn proof_of_the_largest_call_with_events_tracking_and_field_deadlines() {
    const BUDGET_MIB: u64 = 153;
    let hset = "redis.call('HSET',k,'f',1)";
    let deadline = format!("{hset};redis.call('HEXPIRE',k,999,'FIELDS',1,'f')");
    for (setting, write) in [
        ("PING", hset),
        ("CONFIG SET notify-keyspace-events KEA", &deadline),
        ("CLIENT TRACKING ON NOLOOP", hset),
        ("PING", "redis.call('PUBLISH',k,1)"),
    ] {
        let dir = tempfile::tempdir().expect("a directory");
        let mut spec = small_node(dir.path());
        spec.flags = vec![format!("--memory-bytes={BUDGET_MIB}MiB").into()];
        let process = start_ready(&spec);
        let mut redis = Redis::at(spec.resp.expect("a listener"));
        redis.run(setting);
        let mut admitted = 0;
        let mut count = 64_000;
        while admitted < 3 {
            let script = format!("for\ti=1,{count}\tdo\tlocal\tk=ARGV[1]..i;{write}end");
            match redis.try_run(&format!("EVAL {script} 0 {admitted:031}")) {
                Value::Error(error) => {
                    assert!(count > 5_000, "{error}");
                    count -= count / 8;
                }
                _ => admitted += 1,
            }
        }
        let peak_mib = peak_mib(&process);
        println!("{setting}, {write}: {count} keys, {peak_mib} MiB");
        assert!(peak_mib <= BUDGET_MIB * 5 / 4);
    }
}

/// While it is busy, such a node keeps the pages that it has freed.
#[test]
fn idle_node_with_a_large_budget_returns_its_memory() {
    const QUEUED_MIB: u64 = 128;
    let dir = tempfile::tempdir().expect("a directory");
    let mut spec = small_node(dir.path());
    spec.flags = vec!["--memory-bytes=8GiB".into()];
    let process = start_ready(&spec);
    let before_mib = anonymous_mib(&process);
    let set = format!("SET key {}", "v".repeat(1 << 20));
    let mut clients = [(); 4].map(|()| Redis::at(spec.resp.expect("a listener")));
    // They take turns, because a client may not pause for long within a large transaction.
    for line in std::iter::once("MULTI").chain([set.as_str(); QUEUED_MIB as usize / 4]) {
        for redis in &mut clients {
            redis.run(line);
        }
    }
    let grown_mib = || anonymous_mib(&process).saturating_sub(before_mib);
    assert!(grown_mib() > QUEUED_MIB / 4 * 3, "{} MiB", grown_mib());
    for redis in &mut clients {
        redis.run("DISCARD");
    }
    let has_shrunk = || (grown_mib() < QUEUED_MIB / 4).then_some(());
    wait_blocking("the return of the pages", Duration::from_secs(30), has_shrunk)
        .unwrap_or_else(|error| panic!("{error}: {} MiB", grown_mib()));
}

fn anonymous_mib(process: &NodeProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.id())).expect("Linux");
    size_of(&status, "RssAnon:").expect("a size") >> 20
}

fn peak_mib(process: &NodeProcess) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", process.id())).expect("Linux");
    let size = |field| size_of(&status, field).expect("a size");
    (size("VmHWM:") - size("RssFile:")) >> 20
}
