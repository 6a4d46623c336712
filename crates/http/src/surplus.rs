//! Connections over the limit. Each may send one request to watch or administer the cluster, so
//! that a busy node is not restarted and its operator can act. All other requests get 503.

use crate::HttpServer;
use crate::connection::{Reuse, refuse, serve_with_hyper};
use crate::route::{Route, RouteKind};
use crate::stream::HttpStream;
use bytes::BytesMut;
use flotilla_api::{ErrorCode, Problem};
use flotilla_listener::access::token_of_certificate;
use flotilla_listener::trust::Trust;
use flotilla_network::tls::Socket;
use hyper::Uri;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Longer than the default timeout of a request.
const CONNECTION_TIME_MAX: Duration = Duration::from_secs(15);
/// Limits for the first line of the request.
const LINE_TIME_MAX: Duration = Duration::from_secs(2);
const LINE_BYTES_MAX: usize = 1 << 10;

pub(super) async fn serve(server: Rc<HttpServer>, stream: TcpStream, from: IpAddr, trust: Trust) {
    let _ = timeout(CONNECTION_TIME_MAX, answer(server, stream, from, trust)).await;
}

async fn answer(
    server: Rc<HttpServer>,
    stream: TcpStream,
    from: IpAddr,
    trust: Trust,
) -> io::Result<()> {
    let mut socket = match &server.options.tls {
        Some(tls) => Socket::accept(stream, tls).await?,
        None => Socket::Plain(stream),
    };
    let lacks_tls = server.options.requires_tls && matches!(socket, Socket::Plain(_));
    match timeout(LINE_TIME_MAX, read_line(&mut socket)).await {
        Ok(Ok(received)) if is_for_operators(&received) && !lacks_tls => {
            let registration = server.connections.register(from, trust, None);
            let state = &registration.state;
            state.client_key.set(token_of_certificate(&socket, &*server.backend));
            let mut stream = HttpStream::new(socket, &server, state.clone());
            stream.put_back(received.freeze());
            serve_with_hyper(&server, state, stream, Reuse::Never).await;
        }
        _ => {
            let detail = "this node has too many connections: use another node, or try again later";
            refuse(socket, &Problem::new(ErrorCode::Overloaded, detail)).await;
        }
    }
    Ok(())
}

/// Returns the first line, and any bytes that arrived with it.
async fn read_line(socket: &mut Socket) -> io::Result<BytesMut> {
    let mut received = BytesMut::with_capacity(LINE_BYTES_MAX);
    while !received.contains(&b'\n') && received.len() < LINE_BYTES_MAX {
        if socket.read_buf(&mut received).await? == 0 {
            break;
        }
    }
    Ok(received)
}

fn is_for_operators(request: &[u8]) -> bool {
    let mut words = request.split(|byte| *byte == b' ');
    let Some(Ok(method)) = words.next().map(hyper::Method::from_bytes) else { return false };
    let Some(Ok(target)) = words.next().map(Uri::try_from) else { return false };
    match Route::of(&method, target.path()) {
        // A load balancer must send its clients elsewhere, and a copy of the data takes too long.
        Route::Readyz | Route::Backup | Route::Restore => false,
        route => matches!(route.kind(), RouteKind::Probe | RouteKind::Cluster | RouteKind::Admin),
    }
}
