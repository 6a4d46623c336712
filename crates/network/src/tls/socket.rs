//! An accepted connection, with or without TLS. The first byte decides.

use super::{client_issuer, client_key};
use crate::tls::Acceptor;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::user::Issuer;
use rustls::ServerConnection;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// A TLS record with a handshake message. Neither an HTTP method nor the handshake of a link begins
/// with it.
const HANDSHAKE: u8 = 0x16;

pub enum Socket {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Socket {
    /// Waits for the first byte, and for the TLS handshake if it is one.
    pub async fn accept(stream: TcpStream, tls: &Acceptor) -> io::Result<Socket> {
        let mut first = [0];
        stream.peek(&mut first).await?;
        if first != [HANDSHAKE] {
            return Ok(Socket::Plain(stream));
        }
        tls.accept(stream).await.map(Socket::Tls)
    }

    /// The public key that the other node has proven, in the form of [`super::NodeKey::public`].
    /// `None` without TLS.
    pub(crate) fn peer_key(&self) -> Option<String> {
        self.certificate().map(|key| BASE64_STANDARD.encode(key))
    }

    /// The hash of the public key that a client has proven with a certificate.
    pub fn client_key(&self) -> Option<TokenHash> {
        client_key(self.certificate()?)
    }

    /// The first of these issuers that vouches for the client's certificate now.
    pub fn find_issuer<'a>(&self, issuers: impl Iterator<Item = &'a Issuer>) -> Option<&'a Issuer> {
        let Socket::Tls(stream) = self else { return None };
        client_issuer::find(stream.get_ref().1.peer_certificates()?, issuers, UnixTime::now())
    }

    /// For a caller that decrypts the stream itself.
    pub(crate) fn into_parts(self) -> (TcpStream, Option<Box<ServerConnection>>) {
        match self {
            Socket::Plain(stream) => (stream, None),
            Socket::Tls(stream) => {
                let (stream, session) = stream.into_inner();
                (stream, Some(Box::new(session)))
            }
        }
    }

    pub fn tcp(&self) -> &TcpStream {
        match self {
            Socket::Plain(stream) => stream,
            Socket::Tls(stream) => stream.get_ref().0,
        }
    }

    fn certificate(&self) -> Option<&CertificateDer<'static>> {
        let Socket::Tls(stream) = self else { return None };
        stream.get_ref().1.peer_certificates()?.first()
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_read(cx, buffer),
            Socket::Tls(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Socket::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
            Socket::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, slices),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Socket::Plain(stream) => stream.is_write_vectored(),
            Socket::Tls(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Socket::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Socket::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Socket::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
