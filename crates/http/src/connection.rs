//! Serves one connection until the client, the sweep or the server ends it: first plain requests,
//! then hyper for all others.

use crate::HttpServer;
use crate::connections::{ConnectionState, Registration, Verdict};
use crate::handler::handle;
use crate::plain_requests::serve_plain_requests;
use crate::read_buffer::{BUFFER_BYTES_MAX, HEAD_BYTES_MAX};
use crate::response::raw_problem;
use crate::stream::HttpStream;
use flotilla_api::{ErrorCode, Problem};
use flotilla_listener::access::token_of_certificate;
use flotilla_network::tls::Socket;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a connection serves more than one request.
#[derive(PartialEq, Eq)]
pub(super) enum Reuse {
    KeepAlive,
    Never,
}

pub(super) async fn serve_connection(
    server: Rc<HttpServer>,
    socket: TcpStream,
    registration: Registration,
) {
    let state = registration.state.clone();
    let mut accept = pin!(async {
        let Some(tls) = &server.options.tls else { return Some(Socket::Plain(socket)) };
        Socket::accept(socket, tls)
            .await
            .inspect_err(|error| {
                tracing::debug!("no TLS connection with a client: {error}");
            })
            .ok()
    });
    let is_draining = || server.connections.dismisses(&state);
    let accept =
        poll_fn(|cx| if is_draining() { Poll::Ready(None) } else { accept.as_mut().poll(cx) });
    let Some(Some(socket)) = until_closed(&state, accept).await else { return };
    if server.options.requires_tls && matches!(socket, Socket::Plain(_)) {
        return refuse(
            socket,
            &Problem::new(ErrorCode::TlsRequired, "this node needs https:// URLs"),
        )
        .await;
    }
    state.client_key.set(token_of_certificate(&socket, &*server.backend));
    let mut stream = HttpStream::new(socket, &server, state.clone());
    let Some(Some(received)) =
        until_closed(&state, serve_plain_requests(&server, &state, &mut stream)).await
    else {
        return;
    };
    stream.put_back(received);
    serve_with_hyper(&server, &state, stream, Reuse::KeepAlive).await;
}

pub(super) async fn serve_with_hyper(
    server: &Rc<HttpServer>,
    state: &Rc<ConnectionState>,
    stream: HttpStream,
    reuse: Reuse,
) {
    let service = service_fn(|request| {
        let response = handle(server.clone(), state.clone(), request);
        async { Ok::<_, !>(response.await) }
    });
    let connection = http1::Builder::new()
        // Clients such as `nc` close their side and still read the response.
        .half_close(true)
        .keep_alive(reuse == Reuse::KeepAlive)
        .max_header_size(HEAD_BYTES_MAX)
        .max_buf_size(BUFFER_BYTES_MAX)
        .header_read_timeout(None)
        // `Response` has its own, so that it is the same for plain requests.
        .auto_date_header(false)
        .serve_connection(stream, service);
    let mut connection = pin!(connection);
    let mut draining = false;
    let serving = poll_fn(|cx| {
        if server.connections.dismisses(state) && !draining {
            draining = true;
            connection.as_mut().graceful_shutdown();
        }
        // An error only means that the client disconnected, or already has its response.
        connection.as_mut().poll(cx).map(drop)
    });
    until_closed(state, serving).await;
}

/// Runs `serving` until it ends. `None` if the sweep closes the connection.
async fn until_closed<T>(state: &ConnectionState, serving: impl Future<Output = T>) -> Option<T> {
    let mut serving = pin!(serving);
    poll_fn(|cx| {
        state.set_waker(cx.waker());
        if state.verdict.get() == Some(Verdict::Close) {
            return Poll::Ready(None);
        }
        serving.as_mut().poll(cx).map(Some)
    })
    .await
}

/// Responds with an error before the request is read.
pub(super) async fn refuse(mut socket: Socket, problem: &Problem) {
    let respond = async {
        socket.write_all(&raw_problem(problem)).await?;
        socket.shutdown().await?;
        // Closing a socket with unread data resets the connection, and the response is lost.
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(REFUSAL_TIMEOUT, respond).await;
}
