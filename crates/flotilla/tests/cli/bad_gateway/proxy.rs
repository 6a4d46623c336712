//! A proxy that answers some requests with 502 and a page of HTML, like nginx.

use super::STATUS;
use crate::cluster::TestCluster;
use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

const PAGE: &str = "<html><body><h1>502 Bad Gateway</h1></body></html>";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// The node does not get the request.
    Request,
    /// The node has executed the request.
    Response,
}

/// Its threads end with the tests.
pub(crate) struct Proxy {
    address: SocketAddr,
    node: SocketAddr,
    loss: Loss,
    /// Only requests that start with one of these fail.
    routes: Vec<String>,
    /// How often each request has arrived.
    arrivals: Mutex<BTreeMap<String, u32>>,
    /// The heads of the requests that got a 502.
    failed: Mutex<Vec<String>>,
}

impl Loss {
    pub(crate) const ALL: [Loss; 2] = [Loss::Request, Loss::Response];
}

impl Proxy {
    /// Forwards to the first node.
    pub(crate) fn start(cluster: &TestCluster, loss: Loss, routes: &[&str]) -> Arc<Proxy> {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let proxy = Arc::new(Proxy {
            address: listener.local_addr().expect("an address"),
            node: cluster.spec(0).http,
            loss,
            routes: routes.iter().map(ToString::to_string).collect(),
            arrivals: Mutex::default(),
            failed: Mutex::default(),
        });
        let server = proxy.clone();
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let server = server.clone();
                // The client notices a failure.
                std::thread::spawn(move || server.serve(client));
            }
        });
        proxy
    }

    pub(crate) fn endpoint(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(crate) fn has_failed_each_route(&self) -> bool {
        let failed = self.failed.lock().expect("no panic");
        self.routes.iter().all(|route| failed.iter().any(|head| head.starts_with(route)))
    }

    /// The requests of the failing routes, with or without a 502.
    pub(crate) fn arrival_count(&self) -> usize {
        self.arrivals.lock().expect("no panic").values().sum::<u32>() as usize
    }

    pub(crate) fn failure_count(&self) -> usize {
        self.failed.lock().expect("no panic").len()
    }

    /// The first arrival of a request fails. So does the third, which hits a command that polls.
    fn should_fail(&self, head: &str) -> bool {
        if !self.routes.iter().any(|route| head.starts_with(route)) {
            return false;
        }
        let is_time = |word: &str| word.starts_with("timeout=") || word.starts_with("wait=");
        let request = head.split(['?', '&', ' ']).filter(|word| !is_time(word)).collect();
        let mut arrivals = self.arrivals.lock().expect("no panic");
        let count = arrivals.entry(request).or_default();
        *count += 1;
        matches!(count, 1 | 3)
    }

    fn serve(&self, mut client: TcpStream) -> io::Result<()> {
        let mut request = BufReader::new(client.try_clone()?);
        let head = read_head(&mut request)?;
        let should_fail = self.should_fail(&head);
        if should_fail && self.loss == Loss::Request {
            self.fail(&client, head)?;
            // Unread bytes would reset the connection.
            return io::copy(&mut request, &mut io::sink()).map(drop);
        }
        let mut node = TcpStream::connect(self.node)?;
        let mut response = BufReader::new(node.try_clone()?);
        node.write_all(head.replacen("\r\n", "\r\nconnection: close\r\n", 1).as_bytes())?;
        std::thread::spawn(move || {
            io::copy(&mut request, &mut node)?;
            node.shutdown(Shutdown::Both)
        });
        if !should_fail && head.starts_with(STATUS) {
            return self.pass_status(response, &client);
        }
        if !should_fail {
            io::copy(&mut response, &mut client)?;
            return client.shutdown(Shutdown::Write);
        }
        while read_head(&mut response)?.starts_with("HTTP/1.1 100") {
            client.write_all(b"HTTP/1.1 100 Continue\r\n\r\n")?;
        }
        self.fail(&client, head)
    }

    /// Replaces the address of the node. Otherwise, a command would go around the proxy.
    fn pass_status(&self, mut response: impl BufRead, mut client: &TcpStream) -> io::Result<()> {
        let head = read_head(&mut response)?;
        let status_line = head.lines().next().unwrap_or_default();
        let body = io::read_to_string(response)?;
        let body = body.replace(&self.node.to_string(), &self.address.to_string());
        let length = body.len();
        write!(
            client,
            "{status_line}\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        )
    }

    fn fail(&self, mut client: &TcpStream, head: String) -> io::Result<()> {
        self.failed.lock().expect("no panic").push(head);
        let length = PAGE.len();
        let response = format!(
            "HTTP/1.1 502 Bad Gateway\r\ncontent-type: text/html\r\nconnection: close\r\n\
             content-length: {length}\r\n\r\n{PAGE}"
        );
        client.write_all(response.as_bytes())
    }
}

fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}
    Ok(head)
}
