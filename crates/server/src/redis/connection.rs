//! Serves one connection: reads commands, runs them, and writes their replies in order.

use super::RedisServer;
use super::activity::{Activity, Wait};
use super::pipeline::Pipeline;
use super::session::Session;
use super::stream::{Stream, StreamError};
use crate::listener::clients::Client;
use crate::tls::Socket;
use flotilla_api::redis::{Call, Limits, Reader, Value};
use std::io;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::coop::consume_budget;

/// The input buffer grows while reads fill it.
const INPUT_BYTES_MIN: usize = 2 << 10;
const INPUT_BYTES_MAX: usize = 64 << 10;
/// Memory for incomplete commands, queued ones and watched keys that does not count towards the
/// limits of the node.
const UNCOUNTED_BYTES_MAX: usize = 8 << 10;
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

pub(super) async fn serve(
    server: &RedisServer,
    socket: TcpStream,
    client: &Client,
    activity: &Activity,
) -> io::Result<()> {
    let addresses = (socket.peer_addr()?, socket.local_addr()?);
    let socket = accept(server, socket).await?;
    if server.options.requires_tls && matches!(socket, Socket::Plain(_)) {
        return close(socket, b"-ERR this node needs TLS: use rediss:// or redis-cli --tls\r\n")
            .await;
    }
    let mut session = Session::new(server, client, addresses, socket.client_key());
    let mut stream = Stream::new(socket, server, activity);
    match serve_commands(server, &mut session, &mut stream).await {
        Ok(()) => {}
        Err(StreamError::Socket(error)) => return Err(error),
        Err(limit) => {
            tracing::warn!(client = %addresses.0, "closing a Redis connection: {limit}");
            if matches!(limit, StreamError::RepliesFull) {
                return Ok(());
            }
            stream.replies.push(Value::error(limit), session.protocol);
        }
    }
    stream.finish().await?;
    close(stream.socket, b"").await
}

/// Answers a connection over the limit.
pub(super) async fn refuse(server: &RedisServer, socket: TcpStream) -> io::Result<()> {
    close(
        tokio::time::timeout(CLOSE_TIME_MAX, accept(server, socket)).await??,
        b"-ERR max number of clients reached\r\n",
    )
    .await
}

async fn accept(server: &RedisServer, socket: TcpStream) -> io::Result<Socket> {
    match &server.options.tls {
        Some(tls) => Box::pin(Socket::accept(socket, tls)).await,
        None => Ok(Socket::Plain(socket)),
    }
}

async fn close(mut socket: Socket, last: &[u8]) -> io::Result<()> {
    let close = async {
        socket.write_all(last).await?;
        socket.shutdown().await?;
        // Closing a socket with unread data resets the connection, and the client loses its
        // replies.
        tokio::io::copy(&mut socket, &mut tokio::io::sink()).await
    };
    tokio::time::timeout(CLOSE_TIME_MAX, close).await?.map(drop)
}

async fn serve_commands(
    server: &RedisServer,
    session: &mut Session<'_>,
    stream: &mut Stream<'_>,
) -> Result<(), StreamError> {
    let (mut reader, mut pipeline, mut input) =
        (Reader::default(), Pipeline::new(server), Vec::with_capacity(INPUT_BYTES_MIN));
    let mut permit = None;
    while !session.has_ended {
        let is_idle = !reader.is_in_array() && reader.bytes() == 0 && permit.is_none();
        if stream
            .read(&mut input, if is_idle { Wait::NextCommand } else { Wait::RestOfCommand })
            .await?
            == 0
        {
            break;
        }
        let limits = Limits {
            value_bytes_max: server.options.value_bytes_max,
            now: server.node.clock().now().wall,
        };
        let mut rest = &input[..];

        while !session.has_ended && !rest.is_empty() {
            reader.is_stranger = session.access.rights().is_none();
            let Some(frame) = reader.next(&mut rest) else { break };
            let alone = pipeline.add(session.accept(frame, limits));
            if alone.is_some() || pipeline.is_full() {
                // Complete commands count as requests.
                permit.take_if(|_| {
                    matches!(alone, Some(Call::Exec))
                        || session.multi.bytes() <= UNCOUNTED_BYTES_MAX
                });
                pipeline.run(session.protocol, stream).await?;
                if let Some(call) = alone {
                    let reply = match call {
                        Call::Reply(reply) => reply,
                        call => Box::pin(session.run(call)).await.unwrap_or_else(|error| error),
                    };
                    stream.replies.push(reply, session.protocol);
                }
                if reader.is_stranger {
                    stream.flush().await?
                } else {
                    stream.make_room().await?
                }
                consume_budget().await;
            }
        }
        if reader.bytes() > server.data_bytes_max() {
            reader.discard(Value::error(format_args!(
                "the command is too large: the limit is {} bytes",
                server.data_bytes_max()
            )));
        }
        drop(permit.take());
        let held = reader.bytes() + session.multi.bytes();
        match (held > UNCOUNTED_BYTES_MAX).then(|| server.node.admission().hold(held)).transpose() {
            Ok(counted) => permit = counted,
            Err(failure) => {
                let error = server.failure_reply(failure);
                session.multi.abandon(error.clone());
                if reader.bytes() > UNCOUNTED_BYTES_MAX {
                    reader.discard(error);
                }
            }
        }
        pipeline.run(session.protocol, stream).await?;
        stream.make_room().await?;
        let desired = (4 * input.len()).clamp(INPUT_BYTES_MIN, INPUT_BYTES_MAX);
        if input.len() == input.capacity() || input.capacity() > 4 * desired {
            input = Vec::with_capacity(desired);
        }
        input.clear();
    }
    Ok(())
}
