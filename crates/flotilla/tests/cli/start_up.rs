//! Probes, messages and signals before a node serves.

use super::{WAIT_MAX, binary, block_on, flotilla, wait_for};
use flotilla_client::{Client, Method, Request};
use flotilla_local_cluster::{NodeSpec, free_addresses};
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

#[test]
fn joining_node_answers_probes_and_stops_on_sigterm() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let [http, peer, absent] =
        free_addresses(3, None).expect("free ports").try_into().expect("three");
    let spec = NodeSpec::new("n2", dir.path(), http, peer, vec![absent]);
    let mut process = spec.start(binary()).expect("started");
    let client = Client::new(vec![spec.endpoint()], Duration::from_millis(500));
    let get = |path: &str| block_on(client.send(&Request::new(Method::GET, path))).ok();

    let live = wait_for("response of /livez", || get("/livez"));
    assert_eq!(live.status, 200);
    let reason = format!("cannot connect to http://{absent}: Connection refused");
    wait_for("reason in /readyz", || {
        let ready = get("/readyz")?;
        assert_eq!(ready.status, 503);
        ready.error_text().contains(&reason).then_some(())
    });
    assert_eq!(get("/v1/kv/a").expect("a response").status, 503);
    wait_for("reason in the log", || spec.output_tail().contains(&reason).then_some(()));
    process.signal(libc::SIGTERM);
    let status = wait_for("end of the process", || process.ended().expect("our child"));
    assert_eq!(status.code(), Some(0), "{}", spec.output_tail());
}

#[test]
fn address_in_use_is_reported_in_one_line() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound").to_string();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data_dir = dir.path().join("data").display().to_string();
    let (code, _, error) = flotilla(&[
        "serve",
        "--data-dir",
        &data_dir,
        "--http-addr",
        &address,
        "--peer-addr",
        "127.0.0.1:0",
    ]);
    assert!(code == 1 && error.lines().count() == 1 && error.contains("in use"), "{code} {error}");
}

#[test]
fn service_manager_is_notified_when_the_node_serves() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = directory.path().join("notify");
    let socket = UnixDatagram::bind(&path).expect("a new socket");
    socket.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
    let addresses = free_addresses(2, None).expect("free ports");
    let mut spec = NodeSpec::new("n1", directory.path(), addresses[0], addresses[1], Vec::new());
    spec.environment = vec![("NOTIFY_SOCKET".into(), path.into())];
    let _node = spec.start(binary()).expect("started");
    let next = || {
        let mut message = [0; 64];
        let length = socket.recv(&mut message).expect("a message");
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    assert_eq!(next(), "STATUS=reading the Raft log");
    while next() != "READY=1\nSTATUS=serving" {}
}
