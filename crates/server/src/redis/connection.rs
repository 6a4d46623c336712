//! Serves one connection: reads commands, runs them, and writes their replies in order.

use super::activity::{Activity, Wait};
use super::dispatch::Accepted;
use super::input::Input;
use super::operator::client_id;
use super::pipeline::Pipeline;
use super::requests::MEMORY_WAIT_MAX;
use super::session::{Addresses, Session};
use super::transport::{Transport, TransportError};
use super::{RedisServer, blocking};
use crate::listener::clients::Client;
use crate::tls::Socket;
use flotilla_api::redis::{Reader, Value};
use flotilla_commands::{Limits, Parsed};
use flotilla_gateway::RequestPermit;
use flotilla_protocol::request::{Failure, LARGE_REQUEST_BYTES};
use flotilla_types::Permit;
use futures_util::future::AbortHandle;
use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::task::coop::consume_budget;

/// Memory for incomplete commands, queued ones and watched keys that does not count towards the
/// limits of the node.
const UNCOUNTED_BYTES_MAX: usize = 8 << 10;
const CLOSE_TIME_MAX: Duration = Duration::from_secs(1);

struct Connection<'a> {
    server: &'a RedisServer,
    session: Session<'a>,
    transport: Transport<'a>,
    reader: Reader,
    pipeline: Pipeline<'a>,
    /// For the incomplete command and the open transaction, if they are large.
    permit: Option<RequestPermit>,
    /// Set while they count as a small request.
    small_held: Option<Permit>,
}

pub(super) async fn serve(
    server: &RedisServer,
    socket: TcpStream,
    client: &Client,
    activity: &Activity,
    task: AbortHandle,
) -> io::Result<()> {
    let addresses = Addresses {
        client: socket.peer_addr()?,
        listener: socket.local_addr()?,
        descriptor: socket.as_raw_fd(),
    };
    let socket = accept(server, socket).await?;
    if server.options.requires_tls && matches!(socket, Socket::Plain(_)) {
        return close(socket, b"-ERR this node needs TLS: use rediss:// or redis-cli --tls\r\n")
            .await;
    }
    let listed = server.shared.tools.clients.add(client_id(server, client), addresses, task);
    let buffers = listed.buffers();
    let mut connection = Connection {
        server,
        session: Session::new(server, client, listed, socket.client_key()),
        transport: Transport::new(socket, server, activity, &buffers),
        reader: Reader::default(),
        pipeline: Pipeline::new(server),
        permit: None,
        small_held: None,
    };
    let ended = connection.serve_commands().await;
    connection.reader = Reader::default();
    connection.permit = None;
    connection.small_held = None;
    match ended {
        Ok(()) => {}
        Err(TransportError::Socket(error)) => return Err(error),
        Err(limit) => {
            tracing::warn!(client = %addresses.client, "closing a Redis connection: {limit}");
            if matches!(limit, TransportError::RepliesFull) {
                return Ok(());
            }
            connection.transport.replies.push(Value::error(limit), connection.session.protocol);
        }
    }
    connection.transport.finish().await?;
    close(connection.transport.socket, b"").await
}

/// Answers a connection over the limit.
pub(super) async fn refuse(server: &RedisServer, socket: TcpStream) -> io::Result<()> {
    let socket = tokio::time::timeout(CLOSE_TIME_MAX, accept(server, socket)).await??;
    close(socket, b"-ERR max number of clients reached\r\n").await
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

impl Connection<'_> {
    async fn serve_commands(&mut self) -> Result<(), TransportError> {
        let mut input = Input::new(&self.server.options.unread.buffers);
        while !self.session.has_ended {
            let is_idle =
                !self.reader.is_in_array() && self.reader.bytes() == 0 && self.permit.is_none();
            let wait = if is_idle { Wait::NextCommand } else { Wait::RestOfCommand };
            if self.transport.read(&mut input, wait, &mut self.session).await? == 0 {
                break;
            }
            self.accept_commands(input.bytes()).await?;
            self.run_pending(None).await?;
            self.count_held_bytes().await;
            self.transport.make_room().await?;
        }
        Ok(())
    }

    /// Adds the commands in `input` to the pipeline, and runs it whenever it can take no more.
    async fn accept_commands(&mut self, mut input: &[u8]) -> Result<(), TransportError> {
        let limits = Limits {
            value_bytes_max: self.server.options.value_bytes_max,
            now: self.server.node.clock().now().wall,
        };
        while !self.session.has_ended && !input.is_empty() {
            let is_unauthenticated = self.session.access.rights().is_none();
            self.reader.is_stranger = is_unauthenticated;
            let Some(frame) = self.reader.next(&mut input) else { break };
            let accepted = self.session.accept(frame, limits);
            let alone = self.pipeline.add(accepted);
            if alone.is_none() && !self.pipeline.is_full() {
                continue;
            }
            self.transport.buffers.note_parsed(input, 0);
            self.run_pending(alone).await?;
            if is_unauthenticated {
                self.transport.flush().await?;
            } else {
                self.transport.make_room().await?;
            }
            consume_budget().await;
        }
        self.transport.buffers.note_parsed(input, self.reader.bytes());
        Ok(())
    }

    /// Runs the pipeline, and then a command that could not join it.
    async fn run_pending(&mut self, alone: Option<Accepted>) -> Result<(), TransportError> {
        self.pipeline.run(&mut self.session, &mut self.transport).await?;
        let Some(Accepted { call, invocation }) = alone else { return Ok(()) };
        self.session.observer.begin(&invocation.words);
        match call {
            Parsed::Reply(reply) => self.transport.replies.push(reply, self.session.protocol),
            Parsed::Block(command) => {
                // It counts its own memory, and must not keep that of requests.
                self.count_held_bytes().await;
                // Waiting for keys does not make a command slow.
                self.session.observer.end(1);
                self.session.publish_blocked();
                Box::pin(blocking::run(
                    *command,
                    invocation,
                    &mut self.session,
                    &mut self.transport,
                ))
                .await?;
            }
            call => Box::pin(self.session.answer(call, &mut self.transport)).await,
        }
        self.session.observer.end(1);
        self.session.publish_status();
        Ok(())
    }

    /// Counts the incomplete command and the open transaction, or drops them if they do not fit.
    async fn count_held_bytes(&mut self) {
        let bytes_max = self.server.data_bytes_max();
        if self.reader.bytes() > bytes_max {
            let error = format!("the command is too large: the limit is {bytes_max} bytes");
            self.reader.discard(Value::error(error));
        }
        self.small_held = None;
        let held = self.reader.bytes() + self.session.multi.bytes();
        if held <= UNCOUNTED_BYTES_MAX {
            self.permit = None;
        } else if let Err(failure) = self.hold(held).await {
            let error = self.server.failure_reply(failure);
            self.session.multi.abandon(error.clone());
            if self.reader.bytes() > UNCOUNTED_BYTES_MAX {
                self.reader.discard(error);
            }
        }
    }

    /// Lets the permit cover `bytes`. A short transaction does not wait for memory between its
    /// commands, because the client expects its replies.
    async fn hold(&mut self, bytes: usize) -> Result<(), Failure> {
        let mut permit = match self.permit.take() {
            Some(permit) if permit.bytes() <= bytes => permit,
            // A command has ended, so the connection goes to the end of the queue.
            _ => self.server.node.admission().admit()?,
        };
        let is_small = bytes <= LARGE_REQUEST_BYTES;
        let small_held = if is_small { self.server.shared.small_held.reserve(bytes) } else { None };
        if small_held.is_none() {
            permit.set_large();
        }
        if self.session.multi.is_open() || self.session.multi.bytes() > 0 {
            permit.set_long_lived();
        }
        let added = bytes - permit.bytes();
        if !is_small || self.reader.bytes() > UNCOUNTED_BYTES_MAX {
            permit.grow_within(added, MEMORY_WAIT_MAX, tokio::time::sleep).await?;
        } else {
            permit.grow(added)?;
        }
        self.permit = Some(permit);
        self.small_held = small_held;
        Ok(())
    }
}
