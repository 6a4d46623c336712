//! Reads keys in order, also while nodes fail.
//!
//! The server streams one JSON object per line. If the stream breaks, the scan continues after the
//! last item, perhaps through another endpoint.

use crate::item::{Item, PermanentError};
use anyhow::{Context, bail};
use flotilla_api::http::{NDJSON_CONTENT_TYPE, encode_segment};
use flotilla_client::{Client, ClientError, Method, Request, ResponseStream, Retry};
use flotilla_console::output::warn;
use flotilla_types::Space;
use std::collections::VecDeque;
use std::time::Duration;

/// After this time without a response, the scan prints a warning.
const WARN_AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Debug, Default)]
pub struct ScanRequest {
    pub space: Space,
    pub prefix: Vec<u8>,
    /// The first key.
    pub start: Vec<u8>,
    /// The first key after the range. Empty means no end.
    pub end: Vec<u8>,
    pub limit: Option<u64>,
    pub reverse: bool,
    /// Omits the values.
    pub keys_only: bool,
    pub skips_damaged: bool,
}

#[derive(Debug)]
pub struct Scan {
    client: Client,
    /// The rest of the scan.
    request: ScanRequest,
    /// Limits the time without a new item.
    retry_for: Duration,
    response: Option<ResponseStream>,
    /// Complete lines that were received.
    lines: VecDeque<Vec<u8>>,
    /// The start of the next line.
    partial_line: Vec<u8>,
}

impl Scan {
    /// The timeout of `client` limits each page. `retry_for` limits the time without a new item.
    pub fn new(client: Client, request: ScanRequest, retry_for: Duration) -> Scan {
        Scan {
            client,
            request,
            retry_for,
            response: None,
            lines: VecDeque::new(),
            partial_line: Vec::new(),
        }
    }

    /// The next item, or `None` at the end.
    ///
    /// # Errors
    /// If the cluster refuses the request, or does not respond for too long.
    pub async fn next(&mut self) -> anyhow::Result<Option<Item>> {
        if self.request.limit == Some(0) {
            return Ok(None);
        }
        let mut retry = Retry::new(self.retry_for);
        let mut has_warned = false;
        loop {
            let error = match self.read(&retry).await {
                Ok(Some(item)) => {
                    self.continue_after(&item.key);
                    return Ok(Some(item));
                }
                Ok(None) => return Ok(None),
                Err(error) => error,
            };
            self.response = None;
            self.lines.clear();
            self.partial_line.clear();
            if !can_retry(&error) || !retry.pause().await {
                return Err(error);
            }
            if retry.elapsed() >= WARN_AFTER && !has_warned {
                has_warned = true;
                let seconds = self.retry_for.as_secs();
                warn(format!("no response yet, retrying for up to {seconds} s: {error:#}"));
            }
        }
    }

    async fn read(&mut self, retry: &Retry) -> anyhow::Result<Option<Item>> {
        loop {
            if let Some(line) = self.lines.pop_front() {
                return Item::parse(line).context("invalid response").map(Some);
            }
            let response = match &mut self.response {
                Some(response) => response,
                None => {
                    let timeout = self.client.timeout().min(retry.time_left());
                    let client = self.client.with_timeout(timeout);
                    self.response.insert(client.stream(&self.http_request()).await?)
                }
            };
            let Some(part) = response.next().await? else {
                if !self.partial_line.is_empty() {
                    bail!("the response ended in the middle of a line");
                }
                return Ok(None);
            };
            let mut rest = &part[..];
            while let Some(end) = memchr::memchr(b'\n', rest) {
                self.partial_line.extend_from_slice(&rest[..end]);
                self.lines.push_back(std::mem::take(&mut self.partial_line));
                rest = &rest[end + 1..];
            }
            self.partial_line.extend_from_slice(rest);
        }
    }

    fn http_request(&self) -> Request {
        let request = &self.request;
        let mut parameters = Vec::new();
        for (name, value) in
            [("prefix", &request.prefix), ("start", &request.start), ("end", &request.end)]
        {
            if !value.is_empty() {
                parameters.push(format!("{name}={}", encode_segment(value)));
            }
        }
        if let Some(limit) = request.limit {
            parameters.push(format!("limit={}", limit.min(u64::from(u32::MAX))));
        }
        for (name, is_set) in [
            ("reverse", request.reverse),
            ("keys_only", request.keys_only),
            ("skip_damaged", request.skips_damaged),
        ] {
            if is_set {
                parameters.push(format!("{name}=true"));
            }
        }
        Request::new(Method::GET, format!("/v1/kv?{}", parameters.join("&")))
            .in_database(request.space)
            .header("accept", NDJSON_CONTENT_TYPE)
    }

    fn continue_after(&mut self, key: &[u8]) {
        if let Some(limit) = &mut self.request.limit {
            *limit -= 1;
        }
        if self.request.reverse {
            self.request.end = key.to_vec();
        } else {
            self.request.start = [key, &[0]].concat();
        }
    }
}

fn can_retry(error: &anyhow::Error) -> bool {
    match error.downcast_ref::<ClientError>() {
        Some(error) => error.is_temporary(),
        None => !error.is::<PermanentError>(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_client::Endpoint;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    /// Sends one response per connection. Returns the requested paths without their timeouts.
    async fn serve(
        responses: &'static [&'static str],
    ) -> (Endpoint, tokio::task::JoinHandle<Vec<String>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let endpoint = Endpoint::from(listener.local_addr().expect("bound"));
        let server = tokio::spawn(async move {
            let mut paths = Vec::new();
            for response in responses {
                let (mut stream, _) = listener.accept().await.expect("a client");
                let mut bytes = [0; 4096];
                let count = stream.read(&mut bytes).await.expect("a request");
                let text = String::from_utf8_lossy(&bytes[..count]).into_owned();
                let path = text.split(' ').nth(1).unwrap_or_default();
                paths.push(path.split("&timeout=").next().unwrap_or_default().to_owned());
                stream.write_all(response.as_bytes()).await.expect("the client reads");
            }
            paths
        });
        (endpoint, server)
    }

    #[test]
    fn broken_scan_continues_after_its_last_item() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        runtime.block_on(async {
            const BROKEN: &str = concat!(
                "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
                "1a\r\n{\"key\":\"a\",\"value\":\"1\"}\n{\"\r\n"
            );
            const TEMPORARY_ERROR: &str = concat!(
                "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
                "29\r\n{\"error\":{\"status\":503,\"detail\":\"later\"}}\r\n1\r\n\n\r\n"
            );
            const REST: &str = concat!(
                "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
                "1b\r\n{\"key\":\"b\",\"value_b64\":\"/w=\r\n4\r\n=\"}\n\r\n0\r\n\r\n"
            );
            let (endpoint, server) = serve(&[BROKEN, TEMPORARY_ERROR, REST]).await;
            let timeout = Duration::from_secs(5);
            let request = ScanRequest { limit: Some(9), ..ScanRequest::default() };
            let mut scan = Scan::new(Client::new(vec![endpoint], timeout), request, timeout);
            let first = scan.next().await.expect("a response").expect("an item");
            assert_eq!((&first.key[..], first.value.as_deref()), (&b"a"[..], Some(&b"1"[..])));
            let second = scan.next().await.expect("a response").expect("an item");
            assert_eq!((&second.key[..], second.value.as_deref()), (&b"b"[..], Some(&b"\xff"[..])));
            assert_eq!(scan.next().await.expect("a response"), None);
            let paths = server.await.expect("no panic");
            assert_eq!(
                paths,
                ["/v1/kv?limit=9", "/v1/kv?start=a%00&limit=8", "/v1/kv?start=a%00&limit=8"]
            );
        });
    }
}
