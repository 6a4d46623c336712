//! A server on a free port, and a client that sends arbitrary bytes.

use super::fake_node::FakeNode;
use flotilla_gateway::{Admission, AdmissionLimits};
use flotilla_http::serve;
use flotilla_listener::ListenerOptions;
use flotilla_types::Pools;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::{JoinHandle, LocalSet};

pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    pub(crate) node: Rc<FakeNode>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) shutdown: Rc<Notify>,
    pub(crate) task: JoinHandle<()>,
}

pub(crate) struct Client(pub(crate) TcpStream);

#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
    /// False if a chunked body ends without its last chunk.
    pub(crate) is_complete: bool,
}

/// Sends a request on a new connection.
pub(crate) async fn request(
    address: SocketAddr,
    method: &str,
    target: &str,
    headers: &[&str],
    body: impl AsRef<[u8]>,
) -> Response {
    let (mut client, body) = (Client(TcpStream::connect(address).await.unwrap()), body.as_ref());
    let mut text = format!("{method} {target} HTTP/1.1\r\nHost: localhost\r\n");
    for header in headers {
        text += &format!("{header}\r\n");
    }
    if !body.is_empty() {
        text += &format!("Content-Length: {}\r\n", body.len());
    }
    client.send(&[text.as_bytes(), b"\r\n", body].concat()).await;
    client.response(method != "HEAD").await.unwrap()
}

/// Runs a test with a server and a fake node.
pub(crate) fn with_server<F: Future<Output = ()>>(
    options: ListenerOptions,
    test: impl FnOnce(Server) -> F,
) {
    with_limits(
        AdmissionLimits { requests_max: 1_000, pools: Pools::uniform(128 << 20) },
        options,
        test,
    );
}

/// Runs a test with limits for requests in flight. The time of all tests is limited.
pub(crate) fn with_limits<F: Future<Output = ()>>(
    limits: AdmissionLimits,
    options: ListenerOptions,
    test: impl FnOnce(Server) -> F,
) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let test = async { test(Server::start(Admission::new(limits), options).await).await };
    let limited = async {
        tokio::time::timeout(Duration::from_secs(300), test).await.expect("the test hangs")
    };
    LocalSet::new().block_on(&runtime, limited);
}

impl Server {
    async fn start(admission: Arc<Admission>, options: ListenerOptions) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (node, shutdown) = (FakeNode::new(), Rc::new(Notify::new()));
        let signal = shutdown.clone();
        let task = tokio::task::spawn_local(serve(
            listener,
            node.clone(),
            admission.clone(),
            options,
            async move { signal.notified().await },
        ));
        Server { address, node, admission, shutdown, task }
    }

    pub(crate) async fn connect(&self) -> Client {
        Client(TcpStream::connect(self.address).await.unwrap())
    }

    pub(crate) async fn request(
        &self,
        method: &str,
        target: &str,
        headers: &[&str],
        body: &str,
    ) -> Response {
        request(self.address, method, target, headers, body).await
    }

    pub(crate) async fn get(&self, target: &str) -> Response {
        self.request("GET", target, &[], "").await
    }
}

impl Client {
    pub(crate) async fn send(&mut self, text: &[u8]) {
        self.0.write_all(text).await.unwrap();
    }

    /// Sends a request and reads the response.
    pub(crate) async fn request(&mut self, text: &str) -> Response {
        self.send(text.as_bytes()).await;
        self.response(!text.starts_with("HEAD")).await.unwrap()
    }

    /// Reads the next response; `None` if the server closes the connection.
    pub(crate) async fn response(&mut self, has_body: bool) -> Option<Response> {
        let head = self.read_until(b"\r\n\r\n").await?;
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let mut response = Response { status, head, body: Vec::new(), is_complete: true };
        if response.header("transfer-encoding").is_some() {
            response.is_complete = self.read_chunks(&mut response.body).await;
        } else if has_body {
            response.body =
                vec![
                    0;
                    response.header("content-length").map_or(0, |length| length.parse().unwrap())
                ];
            self.0.read_exact(&mut response.body).await.unwrap();
        }
        Some(response)
    }

    pub(crate) async fn is_closed(&mut self) -> bool {
        matches!(self.0.read(&mut [0; 1]).await, Ok(0) | Err(_))
    }

    /// Whether the server ends the connection without a reset, and still accepts bytes.
    pub(crate) async fn is_closed_in_order(&mut self) -> bool {
        matches!(self.0.read(&mut [0; 1]).await, Ok(0)) && self.0.write_all(b"\r\n").await.is_ok()
    }

    /// Returns whether the last chunk arrived.
    async fn read_chunks(&mut self, body: &mut Vec<u8>) -> bool {
        while let Some(line) = self.read_until(b"\r\n").await {
            let length = usize::from_str_radix(line.trim_end(), 16).unwrap();
            let start = body.len();
            body.resize(start + length + 2, 0);
            self.0.read_exact(&mut body[start..]).await.unwrap();
            body.truncate(start + length);
            if length == 0 {
                return true;
            }
        }
        false
    }

    async fn read_until(&mut self, end: &[u8]) -> Option<String> {
        let mut text = Vec::new();
        while !text.ends_with(end) {
            match self.0.read_u8().await {
                Ok(byte) => text.push(byte),
                Err(_) if text.is_empty() => return None,
                Err(error) => panic!("{error} after {:?}", String::from_utf8_lossy(&text)),
            }
        }
        Some(String::from_utf8(text).unwrap())
    }
}

impl Response {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().skip(1).filter_map(|line| line.split_once(": "));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    /// Status, code and outcome of an error.
    pub(crate) fn problem(&self) -> (u16, String, Option<&str>) {
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{self:?}");
        let problem = self.json();
        assert_eq!(problem["status"], self.status);
        (self.status, problem["code"].as_str().unwrap().to_owned(), self.header("flotilla-outcome"))
    }
}
