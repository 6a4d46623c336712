//! Serves plain requests without hyper, which saves CPU time.
//!
//! A request is plain if it reads, writes or deletes one key, has no query, and has only the
//! headers that most clients send. It must be complete when it is read, so clients that send the
//! body separately do not benefit. At the first other request, hyper takes over the connection.
//!
//! Only parsing and writing differ from hyper: [`respond`] executes the requests of both. A test
//! compares the responses.

use crate::HttpServer;
use crate::connections::ConnectionState;
use crate::handler::respond;
use crate::request_body::RequestBody;
use crate::stream::HttpStream;
use bytes::{Bytes, BytesMut};
use http_body_util::{Either, Full};
use hyper::Method;
use hyper::header::{AUTHORIZATION, HOST, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

/// Longer requests are not plain. Each connection keeps a buffer of this size, as hyper does.
const REQUEST_BYTES_MAX: usize = 8 << 10;
const HEADERS_MAX: usize = 16;
/// The start of a body is copied behind the head, so that most responses need one simple system
/// call.
const COPIED_BYTES_MAX: usize = 4 << 10;
/// Responses to many requests at once must not delay the node's loop.
const REQUESTS_PER_POLL: usize = 16;
/// Headers without any effect on requests for one key.
const IGNORED_HEADERS: [&str; 4] = ["user-agent", "accept", "accept-encoding", "content-type"];

/// A request at the start of the received bytes. Its method, `Host` and credentials are in
/// [`Parts`], as for hyper's requests.
struct PlainRequest<'a> {
    path: &'a str,
    body: &'a [u8],
    /// Bytes of head and body.
    length: usize,
}

/// Serves requests until one is not plain, and returns the received bytes from that request on.
/// `None` if the connection ends.
pub(super) async fn serve_plain_requests(
    server: &Rc<HttpServer>,
    connection: &ConnectionState,
    stream: &mut HttpStream,
) -> Option<Bytes> {
    let (mut parts, ()) = hyper::Request::new(()).into_parts();
    let mut buffer = BytesMut::new();
    let mut received = Bytes::new();
    let mut head = Vec::new();
    let mut served = 0usize;
    loop {
        if received.is_empty() {
            // Reuses the memory, because nothing refers to the last requests any more.
            buffer.reserve(REQUEST_BYTES_MAX);
            let Some(more) = stream.receive(&mut buffer).await else {
                if server.connections.draining.get() {
                    stream.close().await;
                }
                return None;
            };
            received = more;
        }
        if received.starts_with(b"\r\n") {
            // Some old clients send it after a body.
            received = received.slice(2..);
            connection.head_began_ms.set(None);
            continue;
        }
        served += 1;
        if served.is_multiple_of(REQUESTS_PER_POLL) {
            tokio::task::yield_now().await;
        }
        let Some(request) = PlainRequest::parse(&received, &mut parts) else {
            return Some(received);
        };
        let mut body = RequestBody::new(Either::Right(Full::new(received.slice_ref(request.body))));
        let mut response = {
            let mut responding = pin!(respond(server, connection, &parts, request.path, &mut body));
            poll_fn(|cx| {
                let response = responding.as_mut().poll(cx);
                if response.is_pending() {
                    stream.look_for_end(cx);
                }
                response
            })
            .await
        };
        received = received.slice(request.length..);
        head.clear();
        response.write_head(&server.date.borrow(), &mut head);
        head.extend_from_slice(&response.body.split_to(response.body.len().min(COPIED_BYTES_MAX)));
        stream.send(&head).await.ok()?;
        if !response.body.is_empty() {
            stream.send(&response.body).await.ok()?;
        }
        if response.close {
            if !received.is_empty() {
                connection.unread.set(true);
            }
            stream.close().await;
            return None;
        }
    }
}

impl PlainRequest<'_> {
    /// Parses the first request in `bytes`, and sets its method, `Host` and credentials in `parts`.
    /// `None` if it is not plain.
    fn parse<'a>(bytes: &'a [u8], parts: &mut Parts) -> Option<PlainRequest<'a>> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut request = httparse::Request::new(&mut headers);
        let Ok(httparse::Status::Complete(head_length)) = request.parse(bytes) else { return None };
        parts.method = match request.method? {
            "GET" => Method::GET,
            "PUT" => Method::PUT,
            "DELETE" => Method::DELETE,
            _ => return None,
        };
        let path = request
            .path
            .filter(|path| path.starts_with("/v1/kv/") && path.bytes().all(is_path_byte))?;
        let mut host = None;
        let mut credentials = None;
        let mut body_length = None;
        for header in request.headers.iter().filter(|header| !is_ignored(header)) {
            if header.name.eq_ignore_ascii_case("host") && host.is_none() {
                host = Some(header.value);
            } else if header.name.eq_ignore_ascii_case("authorization") && credentials.is_none() {
                credentials = Some(header.value);
            } else if header.name.eq_ignore_ascii_case("content-length") && body_length.is_none() {
                body_length = Some(parse_length(header.value)?);
            } else {
                return None;
            }
        }
        if host.is_none() || request.version != Some(1) {
            return None;
        }
        set_header(parts, HOST, host)?;
        set_header(parts, AUTHORIZATION, credentials)?;
        let length = head_length + body_length.unwrap_or(0);
        Some(PlainRequest { path, body: bytes.get(head_length..length)?, length })
    }
}

/// Allocates only if the value differs from that of the last request. `None` if it is invalid.
fn set_header(parts: &mut Parts, name: HeaderName, value: Option<&[u8]>) -> Option<()> {
    if parts.headers.get(&name).map(HeaderValue::as_bytes) != value {
        match value {
            Some(value) => parts.headers.insert(name, HeaderValue::from_bytes(value).ok()?),
            None => parts.headers.remove(name),
        };
    }
    Some(())
}

/// The characters of paths in RFC 3986. hyper accepts some others, too.
fn is_path_byte(byte: u8) -> bool {
    matches!(byte, b'!' | b'$'..=b';' | b'=' | b'@'..=b'Z' | b'_' | b'a'..=b'z' | b'~')
}

fn is_ignored(header: &httparse::Header<'_>) -> bool {
    IGNORED_HEADERS.iter().any(|name| header.name.eq_ignore_ascii_case(name))
        || header.name.eq_ignore_ascii_case("connection")
            && header.value.eq_ignore_ascii_case(b"keep-alive")
}

fn parse_length(value: &[u8]) -> Option<usize> {
    // `parse` would accept a sign.
    let digits = std::str::from_utf8(value)
        .ok()
        .filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()))?;
    digits.parse().ok().filter(|length| *length < REQUEST_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_plain(text: &str) -> bool {
        PlainRequest::parse(text.as_bytes(), &mut hyper::Request::new(()).into_parts().0).is_some()
    }

    #[test]
    fn requests_of_common_clients_are_plain() {
        for (client, headers) in [
            ("flotilla bench", ""),
            (
                "curl",
                "User-Agent: curl/8.14.1\r\nAccept: */*\r\nContent-Type: \
                 application/x-www-form-urlencoded\r\n",
            ),
            ("Go", "User-Agent: Go-http-client/1.1\r\nAccept-Encoding: gzip\r\n"),
            (
                "Python requests",
                "User-Agent: python-requests/2.32.3\r\nAccept-Encoding: gzip, deflate\r\nAccept: \
                 */*\r\nConnection: keep-alive\r\n",
            ),
        ] {
            assert!(
                is_plain(&format!("GET /v1/kv/a/1 HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n")),
                "{client}"
            );
            assert!(
                is_plain(&format!(
                    "PUT /v1/kv/a%20b HTTP/1.1\r\nHost: n1:7070\r\n{headers}Content-Length: \
                     2\r\n\r\nv1"
                )),
                "{client}"
            );
            assert!(
                is_plain(&format!("DELETE /v1/kv/a:1 HTTP/1.1\r\nHost: n1\r\n{headers}\r\n")),
                "{client}"
            );
        }
    }

    #[test]
    fn other_requests_are_left_to_hyper() {
        for line in [
            "HEAD /v1/kv/a HTTP/1.1",
            "GET /v1/kv/a?timeout=1s HTTP/1.1",
            "GET /v1/kv HTTP/1.1",
            "GET /v1/kv/a HTTP/1.0",
        ] {
            assert!(!is_plain(&format!("{line}\r\nHost: n1\r\n\r\n")), "{line}");
        }
        for headers in [
            "",
            "Host: n1\r\nHost: n1\r\n",
            "Host: n1\r\nIf-Match: *\r\n",
            "Host: n1\r\nOrigin: http://n1\r\n",
            "Host: n1\r\nConnection: close\r\n",
            "Host: n1\r\nExpect: 100-continue\r\n",
            "Host: n1\r\nTransfer-Encoding: chunked\r\n",
            "Host: n1\r\nContent-Length: 1\r\nContent-Length: 1\r\n",
            "Host: n1\r\nContent-Length: +1\r\n",
            "Host: n1\r\nContent-Length: 18446744073709551615\r\n",
            "Host: n1\r\nContent-Length: 8\r\n",
        ] {
            assert!(
                !is_plain(&format!("PUT /v1/kv/a HTTP/1.1\r\n{headers}\r\n1234567")),
                "{headers}"
            );
        }
    }
}
