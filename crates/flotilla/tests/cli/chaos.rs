//! `flotilla demo --chaos` in a pipe.

use super::{binary, flotilla, wait_for};
use flotilla_local_cluster::{free_addresses, spawn_bound};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Starts three nodes at free addresses. Also returns the HTTP address of the first one.
fn start(dir: &Path) -> (Child, SocketAddr) {
    let addresses = free_addresses(6, None).expect("free ports");
    // The demo uses the addresses in this file.
    let pairs: Vec<_> = addresses.chunks(2).collect();
    std::fs::write(dir.join("addresses.json"), serde_json::to_vec(&pairs).expect("JSON"))
        .expect("written");
    let mut command = Command::new(binary());
    command
        .args(["demo", "--shards=6", "--chaos", "--duration", "5s", "--dir"])
        .arg(dir)
        .stdout(Stdio::piped());
    (spawn_bound(&mut command).expect("the binary runs"), addresses[0])
}

/// Returns the exit code and the lines of the output.
fn finish(demo: Child) -> (Option<i32>, Vec<String>) {
    let output = demo.wait_with_output().expect("our child");
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect(),
    )
}

#[test]
fn chaos_prints_faults_and_verdict() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (code, lines) = finish(start(dir.path()).0);
    let (verdict, faults) = lines.split_last().expect("a verdict");
    assert!(
        code == Some(0) && verdict.contains(" writes acknowledged, 0 lost, 0 wrong; longest gap "),
        "{code:?} {lines:#?}"
    );
    assert!(
        faults[0].ends_with(" ms  (n1 killed)")
            && verdict.contains(&format!(" over {} fault", faults.len())),
        "{lines:#?}"
    );
}

#[test]
fn chaos_reports_node_that_does_not_come_back() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (demo, first) = start(dir.path());
    wait_for("first node", || TcpStream::connect(first).ok());
    // The port is free after the node is killed.
    let _listener = wait_for("fault", || TcpListener::bind(first).ok());
    let (code, lines) = finish(demo);
    assert!(
        code == Some(1) && lines[0].contains(" 0 lost, 0 wrong; longest gap "),
        "{code:?} {lines:#?}"
    );
    assert!(lines[1].starts_with("failed: n1 did not come back: n1 ended"), "{lines:#?}");
}

#[test]
fn chaos_needs_three_nodes() {
    let (code, _, error) = flotilla(&["demo", "--chaos", "--nodes", "2"]);
    assert!(code == 2 && error.contains("at least 3 nodes"), "{code} {error}");
}
