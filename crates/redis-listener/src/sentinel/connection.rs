//! The socket of a Sentinel's client. Commands are small, and each reply is sent before the next
//! command runs, so a connection needs little memory.

use super::SentinelServer;
use crate::connection::{close, open};
use flotilla_listener::access::{Identity, identify};
use flotilla_listener::clients::Client;
use flotilla_network::tls::Socket;
use flotilla_redis::sentinel::{SentinelClient, SentinelConnection};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const READ_BYTES: usize = 512;
/// A client that takes no reply for this long is disconnected.
const SEND_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) async fn serve(
    server: &SentinelServer,
    socket: TcpStream,
    from: IpAddr,
    client: &Client,
) -> io::Result<()> {
    let SentinelServer { shared, node, .. } = server;
    let Some(mut socket) = open(&shared.options, socket).await? else { return Ok(()) };
    // A valid token exempts the connection from the limit on unauthenticated ones.
    let log_in = |token| {
        let identity = identify(token, from, &shared.options, node);
        if let Identity::Local | Identity::User { .. } = identity {
            client.mark_authenticated();
        }
    };
    let stay = || client.try_stay(shared.options.connections_max);
    let client = SentinelClient { id: client.id(), address: from, log_in: &log_in, stay: &stay };
    let mut connection = SentinelConnection::new(&shared.sentinel, node, client);
    let mut buffer = [0; READ_BYTES];
    while !connection.has_ended() {
        tokio::select! {
            () = connection.wait_for_change(), if connection.is_subscribed() => {
                connection.append_messages().await;
                send(&mut socket, &connection.take_output()).await?;
            }
            read = socket.read(&mut buffer) => match read? {
                0 => break,
                count => receive(&buffer[..count], &mut connection, &mut socket).await?,
            },
        }
    }
    close(socket, b"").await
}

async fn receive(
    mut input: &[u8],
    connection: &mut SentinelConnection<'_>,
    socket: &mut Socket,
) -> io::Result<()> {
    while !connection.has_ended() && !input.is_empty() {
        connection.receive(&mut input).await;
        send(socket, &connection.take_output()).await?;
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
