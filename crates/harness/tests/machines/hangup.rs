//! The terminal of the demo closes.

use super::Machines;
use flotilla_harness::programs::run;
use std::fs;

#[test]
#[ignore = "needs root and iproute2"]
fn demo_removes_its_data_after_a_hangup() {
    let mut machines = Machines::create(1);
    let line = r#"env --default-signal=HUP TMPDIR="$PWD" flotilla demo --nodes 1 --shards 1"#;
    machines.start(0, line, "Ctrl-C");
    run("kill", &["-HUP", &machines.processes[0].id().to_string()]).expect("it runs");
    let status = machines.processes[0].wait().expect("our child");
    let files = fs::read_dir(machines.directory(0)).expect("a directory").flatten();
    assert_eq!(files.map(|file| file.file_name()).collect::<Vec<_>>(), ["output"]);
    assert!(status.success(), "{status}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn demo_ignores_a_hangup_under_nohup() {
    let mut machines = Machines::create(1);
    machines.start(0, r#"env TMPDIR="$PWD" nohup flotilla demo --nodes 1 --shards 1"#, "Ctrl-C");
    let status = fs::read_to_string(format!("/proc/{}/status", machines.processes[0].id()));
    let status = status.expect("it runs");
    let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).expect("a mask");
    // The lowest bit is that of SIGHUP.
    assert_eq!(u64::from_str_radix(ignored.trim(), 16).expect("a number") & 1, 1);
}
