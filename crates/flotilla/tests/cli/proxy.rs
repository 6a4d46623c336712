//! A proxy that forwards only whole requests, and imports through it.

use super::TestCluster;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};

pub(crate) const EXPECT: &str = "expect: 100-continue\r\n";

/// Each variant has the head of a request or response.
pub(crate) enum Action {
    Forward(String),
    DropResponse(String),
    Answer(&'static str),
}

impl Action {
    /// A response with the status 200.
    pub(crate) fn ok(body: &str) -> Action {
        Action::Answer(format!("HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}").leak())
    }
}

/// Returns its endpoint. It serves one request at a time, and its thread ends with the tests.
pub(crate) fn start(
    cluster: &TestCluster,
    mut choose: impl FnMut(String) -> Action + Send + 'static,
) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = format!("http://{}", listener.local_addr().expect("an address"));
    let node = cluster.spec(0).http;
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            // The client notices a failure.
            let _ = serve(&client, node, &mut choose);
        }
    });
    endpoint
}

fn serve(
    mut client: &TcpStream,
    node: SocketAddr,
    choose: impl FnOnce(String) -> Action,
) -> io::Result<u64> {
    let mut reader = BufReader::new(client);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().expect("a number"))];
    reader.read_exact(&mut body)?;
    let forward = |head: String| -> io::Result<TcpStream> {
        let mut node = TcpStream::connect(node)?;
        let head = head.replacen("\r\n", "\r\nconnection: close\r\n", 1);
        node.write_all(&[head.as_bytes(), &body].concat())?;
        Ok(node)
    };
    match choose(head) {
        Action::Forward(head) => io::copy(&mut forward(head)?, &mut client),
        Action::DropResponse(head) => io::copy(&mut forward(head)?, &mut io::sink()),
        Action::Answer(response) => io::copy(&mut response.as_bytes(), &mut client),
    }
}

fn assert_import_works(choose: fn(String) -> Action) {
    let cluster = TestCluster::small();
    std::fs::write(cluster.path("keys"), r#"{"key":"k","value":"v"}"#).expect("written");
    cluster.succeed(&["import", "keys", "--endpoint", &start(&cluster, choose)]);
    assert_eq!(cluster.succeed(&["get", "k"]), "v");
}

#[test]
fn import_works_if_proxy_drops_expect() {
    assert_import_works(|head| Action::Forward(head.replace(EXPECT, "")));
}

#[test]
fn import_works_if_proxy_refuses_expect() {
    let choose = |head: String| {
        let refusal = "HTTP/1.1 417 Expectation Failed\r\ncontent-length: 0\r\n\r\n";
        if head.contains(EXPECT) { Action::Answer(refusal) } else { Action::Forward(head) }
    };
    assert_import_works(choose);
}

#[test]
#[ignore = "the import probes for 6 s"]
fn import_works_if_proxy_forwards_expect_with_the_body() {
    assert_import_works(Action::Forward);
}
