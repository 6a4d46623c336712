//! Puts and gets over etcd's gRPC API. The two requests are too simple to need generated code.

use bytes::{BufMut, Bytes};
use flotilla_load::{LoadPlan, Transport, key_of};
use h2::client::SendRequest;
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderValue, Request, Uri};
use std::io;
use std::net::SocketAddr;
use tokio::net::TcpStream;

/// Field numbers in `PutRequest`. A `RangeRequest` with only the key is a linearizable get.
const KEY: u8 = 1;
const VALUE: u8 = 2;
const LENGTH_DELIMITED: u8 = 2;
/// The field `count` with the value 1. In a `RangeResponse`, it follows the value.
const COUNT_IS_ONE: &[u8] = &[4 << 3, 1];
const UNCOMPRESSED: u8 = 0;
/// Larger than any value of etcd, so that flow control does not delay a response.
const WINDOW_BYTES: u32 = 4 << 20;

pub struct EtcdGrpc {
    target: SocketAddr,
    put: Uri,
    range: Uri,
    value: Vec<u8>,
    queued: Vec<GrpcRequest>,
}

struct GrpcRequest {
    is_put: bool,
    frame: Bytes,
}

impl Transport for EtcdGrpc {
    type Connection = SendRequest<Bytes>;

    fn new(plan: &LoadPlan, target: SocketAddr) -> EtcdGrpc {
        let uri =
            |method| format!("http://{target}/etcdserverpb.KV/{method}").parse().expect("a URI");
        EtcdGrpc {
            target,
            put: uri("Put"),
            range: uri("Range"),
            value: plan.value(),
            queued: Vec::new(),
        }
    }

    async fn connect(&self) -> io::Result<Self::Connection> {
        let stream = TcpStream::connect(self.target).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = h2::client::Builder::new()
            .initial_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(stream)
            .await
            .map_err(io::Error::other)?;
        // It ends when the sender is dropped. Its errors also reach the requests.
        tokio::spawn(connection);
        Ok(sender)
    }

    fn queue(&mut self, is_put: bool, mut choose: impl FnMut() -> u64) {
        let mut message = Vec::new();
        append_field(&mut message, KEY, key_of(choose()).as_bytes());
        if is_put {
            append_field(&mut message, VALUE, &self.value);
        }
        let mut frame = vec![UNCOMPRESSED];
        frame.put_u32(message.len() as u32);
        frame.extend(message);
        self.queued.push(GrpcRequest { is_put, frame: frame.into() });
    }

    async fn exchange(
        &mut self,
        connection: &mut Self::Connection,
        mut take: impl FnMut(u16, &[u8]),
    ) -> io::Result<bool> {
        for GrpcRequest { is_put, frame } in std::mem::take(&mut self.queued) {
            let method = if is_put { &self.put } else { &self.range };
            match call(connection, method, frame).await.map_err(io::Error::other)? {
                Reply::Message(body) if is_put || self.has_value(&body) => take(200, &body),
                Reply::Message(body) => take(404, &body),
                Reply::Refused(reason) => take(503, reason.as_bytes()),
            }
        }
        Ok(true)
    }
}

impl EtcdGrpc {
    fn has_value(&self, range_response: &[u8]) -> bool {
        range_response.strip_suffix(COUNT_IS_ONE).is_some_and(|rest| rest.ends_with(&self.value))
    }
}

enum Reply {
    Message(Vec<u8>),
    Refused(String),
}

async fn call(
    sender: &mut SendRequest<Bytes>,
    method: &Uri,
    frame: Bytes,
) -> Result<Reply, h2::Error> {
    let request = Request::post(method)
        .header(CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
        .header(TE, HeaderValue::from_static("trailers"))
        .body(())
        .expect("valid headers");
    std::future::poll_fn(|context| sender.poll_ready(context)).await?;
    let (response, mut stream) = sender.send_request(request, false)?;
    stream.send_data(frame, true)?;

    let (head, mut stream) = response.await?.into_parts();
    let mut body = Vec::new();
    while let Some(chunk) = stream.data().await.transpose()? {
        stream.flow_control().release_capacity(chunk.len())?;
        body.extend_from_slice(&chunk);
    }
    // Errors also have the HTTP status 200. Without a body, the headers serve as trailers.
    let trailers = stream.trailers().await?.unwrap_or(head.headers);
    if trailers.get("grpc-status").is_some_and(|status| status == "0") {
        Ok(Reply::Message(body))
    } else {
        Ok(Reply::Refused(format!("{trailers:?}")))
    }
}

/// Appends a Protocol Buffers field of the type `bytes`.
fn append_field(message: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    message.push((number << 3) | LENGTH_DELIMITED);
    let mut length = bytes.len();
    while length >= 0x80 {
        message.push(length as u8 | 0x80);
        length >>= 7;
    }
    message.push(length as u8);
    message.extend_from_slice(bytes);
}
