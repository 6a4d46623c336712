//! `cluster finish-upgrade` against a stand-in for a node.

use super::flotilla;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

const REQUESTS_MAX: usize = 100;

/// Imitates a cluster whose upgrade ends after this many requests. Returns the flag that names it.
fn serve_upgrade(requests: usize) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound");
    std::thread::spawn(move || {
        for (index, mut stream) in listener.incoming().take(REQUESTS_MAX).flatten().enumerate() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            let status = if index < requests { "202 Accepted" } else { "200 OK" };
            let _ = write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
        }
    });
    format!("--endpoint={address}")
}

#[test]
fn finish_upgrade_waits_for_the_end_until_its_timeout() {
    for (requests, timeout, expected) in [
        (0, "--timeout=30s", "no upgrade is in progress"),
        (3, "--timeout=30s", "the upgrade has ended"),
        (REQUESTS_MAX, "--timeout=3s", "the upgrade ends as soon as"),
    ] {
        let endpoint = serve_upgrade(requests);
        let (code, out, error) = flotilla(&["cluster", "finish-upgrade", timeout, &endpoint]);
        assert!(code == 0 && out.starts_with(expected), "{requests}: {out}{error}");
    }
}
