//! Single requests to one node. The connection is opened again after an error.
#![allow(clippy::disallowed_methods, reason = "compares the lag of a replica with the clock")]

use crate::{Connection, RawResponse, Response, encode_request};
use flotilla_api::Token;
use flotilla_api::http::encode_key;
use flotilla_types::Outcome;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Added to the server's timeout, so that its response arrives first.
const GRACE: Duration = Duration::from_secs(2);
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct NodeClient {
    address: SocketAddr,
    timeout: Duration,
    token: Option<Token>,
    connection: Option<Connection>,
    /// Error responses without the headers that docs/reference/http-api.md promises.
    pub incomplete_errors: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WriteError {
    pub outcome: Outcome,
    pub reason: String,
}

impl NodeClient {
    pub fn new(address: SocketAddr, timeout: Duration) -> NodeClient {
        NodeClient { address, timeout, token: None, connection: None, incomplete_errors: 0 }
    }

    #[must_use]
    pub fn with_token(self, token: Option<Token>) -> NodeClient {
        NodeClient { token, ..self }
    }

    pub fn set_address(&mut self, address: SocketAddr) {
        self.address = address;
        self.connection = None;
    }

    pub async fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), WriteError> {
        let (outcome, reason) = match self.exchange("PUT", &self.path(key), value).await {
            Ok(response) if response.is_success() => return Ok(()),
            Ok(response) => {
                (response.outcome().unwrap_or(Outcome::Unknown), response.status.to_string())
            }
            // Nothing was sent.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                (Outcome::NotApplied, "connection refused".to_owned())
            }
            Err(error) => (Outcome::Unknown, error.to_string()),
        };
        Err(WriteError { outcome, reason })
    }

    /// Reads a key with a linearizable read. `None`: the key is absent.
    pub async fn get(&mut self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        value(self.exchange("GET", &self.path(key), b"").await?)
    }

    /// Reads the node's own replica, once it has all writes acknowledged before `moment`.
    pub async fn get_from_replica(
        &mut self,
        key: &[u8],
        moment: Instant,
    ) -> io::Result<Option<Vec<u8>>> {
        let path = format!("{}&consistency=stale", self.path(key));
        let deadline = Instant::now() + self.timeout;
        loop {
            let sent = Instant::now();
            let response = self.exchange("GET", &path, b"").await?;
            let lag = response
                .header("flotilla-lag-ms")
                .and_then(|lag| lag.parse().ok())
                .map(Duration::from_millis);
            if lag.is_none_or(|lag| sent.saturating_duration_since(moment) >= lag) {
                return value(response);
            }
            if sent > deadline {
                return Err(io::Error::other(format!("the replica lags by {lag:?}")));
            }
            tokio::time::sleep(LAG_POLL_INTERVAL).await;
        }
    }

    fn path(&self, key: &[u8]) -> String {
        format!("/v1/kv/{}?timeout={}ms", encode_key(key), self.timeout.as_millis())
    }

    pub async fn exchange(
        &mut self,
        method: &str,
        path: &str,
        body: &[u8],
    ) -> io::Result<Response> {
        self.exchange_with(method, path, "", body).await
    }

    /// Each of `headers` ends with `\r\n`.
    pub async fn exchange_with(
        &mut self,
        method: &str,
        path: &str,
        headers: &str,
        body: &[u8],
    ) -> io::Result<Response> {
        let connection = self.connection.take();
        let credentials = self
            .token
            .as_ref()
            .map(|token| format!("authorization: Bearer {}\r\n", token.as_str()));
        let headers = credentials.unwrap_or_default() + headers;
        let exchange = async {
            let mut connection = match connection {
                Some(connection) => connection,
                None => Connection::open(self.address).await?,
            };
            let response =
                connection.exchange(&encode_request(method, path, &headers, body)).await?;
            self.incomplete_errors +=
                u64::from(lacks_headers(&response, !matches!(method, "GET" | "HEAD")));
            let (keep_alive, response) = (response.keep_alive, response.to_response());
            self.connection = keep_alive.then_some(connection);
            Ok(response)
        };
        tokio::time::timeout(self.timeout + GRACE, exchange)
            .await
            .unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
    }
}

fn value(response: Response) -> io::Result<Option<Vec<u8>>> {
    match response.status {
        200 => Ok(Some(response.body.to_vec())),
        404 => Ok(None),
        status => Err(io::Error::other(format!("status {status}: {}", response.error_text()))),
    }
}

/// Whether an error lacks a header that docs/reference/http-api.md promises: a failed write has its
/// outcome, a refusal because of overload has the time of a retry.
pub fn lacks_headers(response: &RawResponse<'_>, is_write: bool) -> bool {
    let is_refusal = matches!(response.status, 429 | 503);
    let outcome = response.header("flotilla-outcome");
    (is_refusal && response.header("retry-after").is_none())
        || (is_write && response.status >= 400 && outcome.is_none())
        || (is_write && is_refusal && outcome != Some("not-applied"))
}
