//! The socket of a Sentinel's client. Commands are small, and each reply is sent before the next
//! command runs, so a connection needs little memory.

use super::SentinelServer;
use super::session::Session;
use crate::listener::clients::Client;
use crate::redis::connection::{close, open};
use crate::tls::Socket;
use flotilla_api::redis::{Frame, Reader, Value};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const READ_BYTES: usize = 512;
const COMMAND_BYTES_MAX: usize = 4 << 10;
/// A client that takes no reply for this long is disconnected.
const SEND_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) async fn serve(
    server: &SentinelServer,
    socket: TcpStream,
    from: IpAddr,
    client: &Client,
) -> io::Result<()> {
    let Some(mut socket) = open(&server.sentinel.options, socket).await? else { return Ok(()) };
    let mut changes = server.sentinel.directory.subscribe();
    let mut session = Session::new(server, client, from);
    let mut reader = Reader::default();
    let mut buffer = [0; READ_BYTES];
    while !session.has_ended() {
        tokio::select! {
            _ = changes.changed(), if session.is_subscribed() => {
                session.handle_change().await;
                send(&mut socket, &session.take_output()).await?;
            }
            read = socket.read(&mut buffer) => match read? {
                0 => break,
                count => receive(&buffer[..count], &mut reader, &mut session, &mut socket).await?,
            },
        }
    }
    close(socket, &session.take_output()).await
}

async fn receive(
    mut input: &[u8],
    reader: &mut Reader,
    session: &mut Session<'_>,
    socket: &mut Socket,
) -> io::Result<()> {
    while !session.has_ended()
        && let Some(frame) = reader.next(&mut input)
    {
        match frame {
            Frame::Command(words) => session.handle_command(&words).await,
            Frame::Discarded(_, error) | Frame::Invalid(error) => session.end_with(&error),
        }
        send(socket, &session.take_output()).await?;
    }
    if reader.bytes() > COMMAND_BYTES_MAX {
        session.end_with(&Value::error(format_args!(
            "the command is too large: a Sentinel accepts {COMMAND_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

async fn send(socket: &mut Socket, bytes: &[u8]) -> io::Result<()> {
    let sending = async {
        socket.write_all(bytes).await?;
        socket.flush().await
    };
    timeout(SEND_TIME_MAX, sending).await?
}
