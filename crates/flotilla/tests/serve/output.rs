//! What a node writes to its log and to systemd, and what happens if they do not read it.

use super::{WAIT_MAX, binary, block_on, client, exit_code, spec, start, start_ready, wait_for};
use flotilla_api::Token;
use flotilla_client::{Authorities, Client};
use flotilla_local_cluster::{NodeSpec, spawn_bound};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::process::{Child, Command};

/// A stream that accepts no more bytes, and its other end.
fn blocked_stream() -> (OwnedFd, UnixStream) {
    let (mut stream, reader) = UnixStream::pair().expect("sockets");
    stream.set_nonblocking(true).expect("an option");
    while stream.write(&[b'\n'; 1024]).is_ok() {}
    stream.set_nonblocking(false).expect("an option");
    (stream.into(), reader)
}

fn start_with_output(spec: &NodeSpec, output: OwnedFd) -> Child {
    let mut command = Command::new(binary());
    command.args(spec.arguments()).arg("--log-level=info").env_clear();
    command.stdout(output.try_clone().expect("a descriptor")).stderr(output);
    spawn_bound(&mut command).expect("started")
}

fn assert_serves_and_stops(output: OwnedFd) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = spec("n1", dir.path(), None);
    let mut process = start_with_output(&node, output);
    wait_for("response", || {
        assert_eq!(process.try_wait().expect("our child"), None);
        block_on(client(&node).get("/readyz")).ok()
    });
    let kill = format!("kill {}", process.id());
    assert!(Command::new("sh").args(["-c", &kill]).status().expect("a shell").success());
    assert!(wait_for("exit", || process.try_wait().expect("our child")).success());
}

#[test]
fn node_serves_with_blocked_output() {
    let (output, _reader) = blocked_stream();
    assert_serves_and_stops(output);
}

#[test]
fn node_serves_with_failing_output() {
    let (_, closed) = std::io::pipe().expect("a pipe");
    assert_serves_and_stops(closed.into());
    assert_serves_and_stops(File::options().write(true).open("/dev/full").expect("open").into());
}

#[test]
fn failed_node_exits_with_blocked_output() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut node = spec("n1", dir.path(), None);
    let taken = TcpListener::bind("127.0.0.1:0").expect("a free port");
    node.http = taken.local_addr().expect("bound");
    let (output, _reader) = blocked_stream();
    let mut process = start_with_output(&node, output);
    assert_eq!(wait_for("exit", || process.try_wait().expect("our child")).code(), Some(1));
}

#[test]
fn signals_of_the_output_are_ignored() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = spec("n1", dir.path(), None);
    let mut process = start_ready(&node);
    for signal in [libc::SIGHUP, libc::SIGTTOU, libc::SIGXFSZ, libc::SIGTERM] {
        process.signal(signal);
    }
    assert_eq!(exit_code(&mut process), Some(0));
}

#[test]
fn output_has_no_secret_and_no_control_character() {
    let token = Token::new([1; 24]);
    for format in ["text", "json"] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut node = spec("n1", dir.path(), None);
        node.data_dir = dir.path().join("a\x1b[2J");
        node.flags.push(format!("--log-format={format}").into());
        let path = format!("{}/{} \u{9b}\r\nforged", dir.path().display(), token.as_str());
        node.environment.push(("NOTIFY_SOCKET".into(), path.into()));
        let _process = start(&node);
        let output = wait_for("output", || {
            let output = fs::read_to_string(&node.output).ok()?;
            (output.contains("forged") && output.contains("its data is in")).then_some(output)
        });
        assert!(!output.contains(token.as_str()) && !output.contains("\nforged"), "{output}");
        assert!(!output.contains(|c: char| c.is_control() && c != '\n'), "{output:?}");
        let warning = output.lines().find(|line| line.contains("forged")).expect("a warning");
        assert_eq!(serde_json::from_str::<Value>(warning).is_ok(), format == "json");
    }
}

#[test]
fn https_works_when_systemd_is_notified() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a new socket");
    socket.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
    let mut node = spec("n1", dir.path(), None);
    node.flags.push("--require-credentials".into());
    node.environment.push(("NOTIFY_SOCKET".into(), path.into()));
    let _process = start(&node);
    let mut message = [0; 7];
    while message != *b"READY=1" {
        socket.recv(&mut message).expect("a message");
    }

    let access = fs::read(dir.path().join(format!("flotilla/{}.json", node.http)));
    let access: Value = serde_json::from_slice(&access.expect("a file")).expect("JSON");
    let pem = access["authorities"].as_str().expect("the authorities for local commands");
    let endpoint = format!("https://{}", node.http).parse().expect("a URL");
    let client = Client::new(vec![endpoint], WAIT_MAX)
        .with_authorities(Authorities::from_pem(pem.as_bytes()).ok());
    block_on(client.get("/livez")).expect("HTTPS");
}
