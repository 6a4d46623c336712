//! One HTTP/1.1 or Redis connection for measurements and tests.
//!
//! The caller builds the bytes of a request, ahead of time if necessary. A response is read into
//! one buffer and not copied. So the load generator, which shares its machine with the servers,
//! takes little CPU time from them.

use crate::{Authorities, Response};
use bytes::Bytes;
use flotilla_types::parse_integer;
use hyper::HeaderMap;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

const HEADERS_MAX: usize = 32;
/// The largest value (64 MiB) as base64 in JSON, and some space for the rest.
const RESPONSE_BYTES_MAX: usize = 96 << 20;
/// Small, because a test may have thousands of connections.
const READ_BYTES_MIN: usize = 8 << 10;

/// A connection with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection that stays open between requests. After an error it is unusable.
#[derive(Debug)]
pub struct Connection<S = TcpStream> {
    stream: S,
    /// The last response, then bytes that were read after it.
    buffer: Vec<u8>,
    /// Length of the last response.
    seen: usize,
}

/// A response in the buffer of its connection.
#[derive(Clone, Copy, Debug)]
pub struct RawResponse<'a> {
    pub status: u16,
    /// Whether the connection takes another request.
    pub keep_alive: bool,
    head: &'a str,
    pub body: &'a [u8],
}

struct Head {
    status: u16,
    keep_alive: bool,
    length: usize,
    /// `None` if the body is chunked.
    body_length: Option<usize>,
}

/// Builds the bytes of a request. Each of `headers` is a whole line with `\r\n` at its end.
pub fn encode_request(method: &str, path: &str, headers: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {length}\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

/// Builds the bytes of a Redis command.
pub fn encode_command(words: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words.iter().map(AsRef::as_ref) {
        bytes.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
    }
    bytes
}

impl Connection {
    /// # Errors
    /// If the server does not accept the connection.
    pub async fn open(address: SocketAddr) -> io::Result<Connection> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Connection::new(stream))
    }
}

impl Connection<Box<dyn Stream>> {
    /// Uses TLS if there are authorities.
    ///
    /// # Errors
    /// If the server does not accept the connection, or cannot prove its identity.
    pub async fn open_with(
        address: SocketAddr,
        authorities: Option<&Authorities>,
    ) -> io::Result<Connection<Box<dyn Stream>>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        Ok(Connection::new(match authorities {
            Some(authorities) => {
                Box::new(authorities.connect(&address.ip().to_string(), stream).await?)
                    as Box<dyn Stream>
            }
            None => Box::new(stream),
        }))
    }
}

impl<S> Connection<S> {
    /// Uses a stream that is connected to a server. To send and receive at the same time, pass its
    /// read half.
    pub fn new(stream: S) -> Connection<S> {
        Connection { stream, buffer: Vec::new(), seen: 0 }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Sends bytes without waiting for a reply.
    ///
    /// # Errors
    /// If the connection breaks.
    pub async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await
    }

    /// Sends a request and reads its response. It cannot read the response to a HEAD request.
    ///
    /// # Errors
    /// If the connection breaks, or the response is not HTTP/1.1. Then a write may have been
    /// applied.
    pub async fn exchange(&mut self, request: &[u8]) -> io::Result<RawResponse<'_>> {
        // A server may refuse a request before it has read the whole body.
        let sent = self.stream.write_all(request).await;
        match self.read_response().await {
            Ok(response) => {
                Ok(RawResponse { keep_alive: response.keep_alive && sent.is_ok(), ..response })
            }
            Err(error) => Err(sent.err().unwrap_or(error)),
        }
    }
}

impl<S: AsyncRead + Unpin> Connection<S> {
    /// Reads the next response with its whole body.
    ///
    /// # Errors
    /// As [`Connection::exchange`].
    pub async fn read_response(&mut self) -> io::Result<RawResponse<'_>> {
        self.buffer.drain(..std::mem::take(&mut self.seen));
        let Head { status, keep_alive, length, body_length } = self.read_head().await?;
        let end = match body_length {
            Some(body_length) => length.saturating_add(body_length),
            None => self.join_chunks(length).await?,
        };
        self.fill(end).await?;
        self.seen = end;
        let head = std::str::from_utf8(&self.buffer[..length]).map_err(invalid)?;
        Ok(RawResponse { status, keep_alive, head, body: &self.buffer[length..end] })
    }

    /// Reads the bytes of the next reply in the Redis protocol.
    ///
    /// # Errors
    /// If the connection breaks.
    pub async fn read_redis_reply(&mut self) -> io::Result<&[u8]> {
        if 2 * self.seen >= self.buffer.len() {
            self.buffer.drain(..std::mem::take(&mut self.seen));
        }
        let (start, mut values_missing) = (self.seen, 1);
        while values_missing > 0 {
            let Some(end) = self.buffer[self.seen..].iter().position(|byte| *byte == b'\n') else {
                self.read().await?;
                continue;
            };
            let line = &self.buffer[self.seen..][..=end];
            (self.seen, values_missing) = (self.seen + line.len(), values_missing - 1);
            match (
                line[0],
                parse_integer(line[1..].trim_ascii_end())
                    .and_then(|count| u32::try_from(count).ok()),
            ) {
                (b'$' | b'=', Some(length)) => self.seen += length as usize + 2,
                (b'*' | b'~' | b'>', Some(count)) => values_missing += u64::from(count),
                (b'%', Some(count)) => values_missing += 2 * u64::from(count),
                _ => {}
            }
            self.fill(self.seen).await?;
        }
        Ok(&self.buffer[start..self.seen])
    }

    async fn read_head(&mut self) -> io::Result<Head> {
        loop {
            let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
            let mut response = httparse::Response::new(&mut headers);
            if let httparse::Status::Complete(length) =
                response.parse(&self.buffer).map_err(invalid)?
            {
                let status = response.code.unwrap_or_default();
                let (mut body_length, mut is_chunked, mut keep_alive) =
                    (None, false, response.version == Some(1));
                for header in response.headers.iter() {
                    if header.name.eq_ignore_ascii_case("content-length") {
                        body_length = std::str::from_utf8(header.value)
                            .ok()
                            .and_then(|value| value.parse().ok());
                    } else if header.name.eq_ignore_ascii_case("transfer-encoding") {
                        is_chunked = header.value.eq_ignore_ascii_case(b"chunked");
                    } else if header.name.eq_ignore_ascii_case("connection") {
                        keep_alive = !header.value.eq_ignore_ascii_case(b"close");
                    }
                }
                let body_length = match status {
                    _ if is_chunked => None,
                    100..200 | 204 | 304 => Some(0),
                    _ => Some(body_length.ok_or_else(|| invalid("no valid content-length"))?),
                };
                return Ok(Head { status, keep_alive, length, body_length });
            }
            self.read().await?;
        }
    }

    /// Reads the chunks that begin at `end`, and removes the lines between them. Returns the end of
    /// the body.
    async fn join_chunks(&mut self, mut end: usize) -> io::Result<usize> {
        loop {
            let parsed = httparse::parse_chunk_size(&self.buffer[end..])
                .map_err(|_| invalid("invalid chunk size"))?;
            let httparse::Status::Complete((line_length, length)) = parsed else {
                self.read().await?;
                continue;
            };
            self.buffer.drain(end..end + line_length);
            end = end.saturating_add(usize::try_from(length).map_err(invalid)?);
            self.fill(end.saturating_add(2)).await?;
            self.buffer.drain(end..end + 2);
            if length == 0 {
                return Ok(end);
            }
        }
    }

    /// Reads until the buffer has this length.
    async fn fill(&mut self, length: usize) -> io::Result<()> {
        if length > RESPONSE_BYTES_MAX {
            return Err(invalid("the response is too long"));
        }
        self.buffer.reserve(length.saturating_sub(self.buffer.len()));
        while self.buffer.len() < length {
            self.read().await?;
        }
        Ok(())
    }

    async fn read(&mut self) -> io::Result<()> {
        if self.buffer.len() == self.buffer.capacity() {
            self.buffer.reserve(READ_BYTES_MIN);
        }
        match self.stream.read_buf(&mut self.buffer).await? {
            0 => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the server closed the connection",
            )),
            _ => Ok(()),
        }
    }
}

impl<'a> RawResponse<'a> {
    pub fn header(&self, name: &str) -> Option<&'a str> {
        self.headers().find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    fn headers(&self) -> impl Iterator<Item = (&'a str, &'a str)> + use<'a> {
        self.head
            .lines()
            .skip(1)
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name, value.trim()))
    }

    /// Copies the response out of the buffer.
    pub fn to_response(&self) -> Response {
        let headers = self
            .headers()
            .filter_map(|(name, value)| Some((name.parse().ok()?, value.parse().ok()?)));
        Response {
            status: self.status,
            headers: headers.collect::<HeaderMap>(),
            body: Bytes::copy_from_slice(self.body),
        }
    }
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: &str =
        "HTTP/1.1 503 x\r\nContent-Length: 5\r\nFlotilla-Outcome: not-applied\r\n\r\nhello";
    const CHUNKED: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: \
                           chunked\r\n\r\n5\r\nhello\r\n1;x=y\r\n!\r\n0\r\n\r\n";

    #[tokio::test]
    async fn response_can_arrive_in_any_pieces() {
        let text = [PLAIN, CHUNKED, PLAIN].concat();
        for cut in 0..text.len() {
            let (start, end) = text.as_bytes().split_at(cut);
            let mut connection = Connection::new(start.chain(end));
            for (status, body, outcome) in [
                (503, "hello", Some("not-applied")),
                (200, "hello!", None),
                (503, "hello", Some("not-applied")),
            ] {
                let response = connection.read_response().await.expect("valid");
                assert_eq!(
                    (response.status, response.body),
                    (status, body.as_bytes()),
                    "cut at {cut}"
                );
                assert_eq!(response.header("flotilla-outcome"), outcome);
            }
            let error = connection.read_response().await.expect_err("the stream ended");
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    #[tokio::test]
    async fn invalid_responses_are_refused() {
        for text in [
            "SSH-2.0-x\r\n\r\n",
            "HTTP/1.1 200 OK\r\n\r\n",
            "HTTP/1.1 2x0 OK\r\ncontent-length: 1\r\n\r\n.",
            "HTTP/1.1 200 OK\r\ncontent-length: 18446744073709551615\r\n\r\n.",
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\nffffffffffffffff\r\n.",
        ] {
            let error = Connection::new(text.as_bytes()).read_response().await.expect_err(text);
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{text}");
        }
    }
}
