//! Serves one connection: passes its bytes to `flotilla_redis`, and closes it in the end.

use crate::RedisServer;
use crate::access::Access;
use crate::activity::{Activity, Wait};
use crate::input::Input;
use crate::operator::{Addresses, Observer, client_id};
use crate::transport::SocketTransport;
use flotilla_api::redis::Value;
use flotilla_listener::ListenerOptions;
use flotilla_listener::access::token_of_certificate;
use flotilla_listener::client_socket::ClientSocket;
use flotilla_listener::clients::Client;
use flotilla_network::tls::Socket;
use flotilla_redis::{Connection, NO_PLACE, Transport, TransportError};
use std::io;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);
/// Pools do not notice that an idle connection has closed, and a stopping node must not wait for
/// them. So a dismissed client that was owed nothing has only this long to send further bytes.
const IDLE_CLOSE_TIME: Duration = Duration::from_millis(100);
/// If its input ends within a command, a client is still sending. Its earlier commands wait this
/// long for each further part, and in all, so that they share a commit.
const GATHER_PAUSE: Duration = Duration::from_millis(1);
const GATHER_TIME: Duration = Duration::from_millis(10);
/// Then even a client that never stops sending gets its pushes.
const GATHERED_BYTES_MAX: usize = 2 << 20;

pub(super) async fn serve(
    server: &RedisServer,
    socket: TcpStream,
    client: &Client,
    activity: &Activity,
) -> io::Result<()> {
    let addresses = Addresses {
        client: socket.peer_addr()?,
        listener: socket.local_addr()?,
        descriptor: socket.as_raw_fd(),
    };
    // A connection of a pool may send its first byte after the port has got a password.
    let since = server.open_port.begin(&server.node);
    let opened = activity.unless_overdue(server, pin!(open(&server.options, socket))).await;
    let Some(socket) = opened.transpose()?.flatten() else { return Ok(()) };
    let dismissal = activity.dismissal().clone();
    let listed = server.shared.tools.clients.add(client_id(server, client), addresses, dismissal);
    if let Some(sentinel) = server.shared.sentinel.get() {
        let is_reader =
            sentinel.expects_reader(addresses.client.ip(), server.node.clock().instant());
        listed.details().is_reader = is_reader;
    }
    let buffers = listed.buffers();
    let client_key = token_of_certificate(&socket, &server.node);
    let user = Access::new(server, client, activity, addresses.client.ip(), client_key, since);
    let tools = Box::new(Observer::new(server, listed));
    let mut connection = Connection::new(&server.service, Box::new(user), tools);
    let socket = ClientSocket::new(socket, server.node.admission(), &server.options.memory);
    let mut transport = SocketTransport::new(socket, server, activity, &buffers);
    let ended = {
        let commands = pin!(serve_commands(server, &mut connection, &mut transport));
        activity.unless_overdue(server, commands).await
    };
    if ended.is_none() {
        connection.abandon_commands(&mut transport);
    }
    connection.free_input();
    match ended {
        // An overdue connection abandons its commands in flight, but may have other replies.
        None | Some(Ok(())) => {}
        Some(Err(TransportError::Socket(error))) => return Err(error),
        Some(Err(limit)) => {
            tracing::warn!(
                client = %addresses.client,
                "closing a Redis connection: {limit}"
            );
            if matches!(limit, TransportError::RepliesFull) {
                return Ok(());
            }
            transport.replies().push(Value::error(limit), connection.session().protocol());
        }
    }
    let finished = activity.unless_overdue(server, pin!(transport.finish())).await;
    finished.ok_or(io::ErrorKind::TimedOut)??;
    drop(connection);
    let silence_max = if transport.was_dismissed_idle() { IDLE_CLOSE_TIME } else { CLOSE_TIME_MAX };
    close_within(transport.socket.into_inner(), b"", silence_max).await
}

/// Answers a connection over the limit.
pub(super) async fn refuse(options: &ListenerOptions, socket: TcpStream) -> io::Result<()> {
    let socket = timeout(CLOSE_TIME_MAX, accept(options, socket)).await??;
    close(socket, format!("-{NO_PLACE}\r\n").as_bytes()).await
}

/// `None` if the client lacks the required TLS. It has then received an error.
pub(super) async fn open(
    options: &ListenerOptions,
    socket: TcpStream,
) -> io::Result<Option<Socket>> {
    let socket = accept(options, socket).await?;
    if options.requires_tls && matches!(socket, Socket::Plain(_)) {
        close(socket, b"-ERR this node needs TLS: use rediss:// or redis-cli --tls\r\n").await?;
        return Ok(None);
    }
    Ok(Some(socket))
}

async fn accept(options: &ListenerOptions, socket: TcpStream) -> io::Result<Socket> {
    match &options.tls {
        Some(tls) => Box::pin(Socket::accept(socket, tls)).await,
        None => Ok(Socket::Plain(socket)),
    }
}

pub(super) async fn close(socket: Socket, last: &[u8]) -> io::Result<()> {
    close_within(socket, last, CLOSE_TIME_MAX).await
}

/// Ends early if the client sends nothing within `silence_max`.
async fn close_within(mut socket: Socket, last: &[u8], silence_max: Duration) -> io::Result<()> {
    let close = async {
        socket.write_all(last).await?;
        socket.shutdown().await?;
        // Closing a socket with unread data resets the connection, and the client loses its
        // replies.
        timeout(silence_max, socket.read_u8()).await??;
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    timeout(CLOSE_TIME_MAX, close).await?.map(drop)
}

async fn serve_commands(
    server: &RedisServer,
    connection: &mut Connection<'_>,
    transport: &mut SocketTransport<'_>,
) -> Result<(), TransportError> {
    let mut input = Input::new(&server.options.unread.buffers);
    while !connection.has_ended() {
        let wait = if connection.is_idle() { Wait::NextCommand } else { Wait::RestOfCommand };
        if transport.read(&mut input, wait, connection.session()).await? == 0 {
            break;
        }
        let mut gather_until = None;
        let mut gathered_bytes = 0;
        loop {
            let bytes = input.bytes().len();
            server.metrics.received_bytes.add(bytes as u64);
            connection.add_input(input.bytes(), server.node.clock().now().wall, transport).await?;
            gathered_bytes += bytes;
            let is_cut = connection.is_within_command();
            let may_continue =
                (is_cut || bytes == input.capacity()) && gathered_bytes <= GATHERED_BYTES_MAX;
            if !may_continue || !connection.may_add_input(bytes) {
                break;
            }
            let until = is_cut.then(Instant::now).map(|now| {
                (now + GATHER_PAUSE).min(*gather_until.get_or_insert(now + GATHER_TIME))
            });
            if !Box::pin(transport.read_more(&mut input, until)).await {
                break;
            }
        }
        connection.run_waiting(transport).await?;
    }
    Ok(())
}
