//! The socket of a Sentinel's client. Commands are small, and each reply is sent before the next
//! command runs, so a connection needs little memory.

use super::SentinelServer;
use crate::access::parse_token;
use crate::connection::{close, open};
use flotilla_commands::Credentials;
use flotilla_listener::access::{Identity, identify};
use flotilla_listener::clients::Client;
use flotilla_listener::passwords::PasswordLogin;
use flotilla_network::tls::Socket;
use flotilla_redis::sentinel::{SentinelClient, SentinelConnection};
use std::io;
use std::net::IpAddr;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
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
    // Valid credentials exempt the connection from the limit on unauthenticated ones.
    let note_token = |token| {
        let identity = identify(token, from, &shared.options, node);
        if let Identity::Local | Identity::User { .. } = identity {
            client.mark_authenticated();
        }
    };
    // The client needs no password, so it does not wait for the check.
    let (login_sender, mut logins) = mpsc::channel(1);
    let log_in = |credentials @ Credentials { user, token }: &Credentials| {
        if let Some(token) = parse_token(credentials) {
            note_token(token);
        } else if let Some(login) = PasswordLogin::new(user.as_deref(), token, from, node) {
            drop(login_sender.try_send(login));
        }
    };
    let mut check_passwords = pin!(async {
        while let Some(login) = logins.recv().await {
            let passwords = &shared.options.passwords;
            if passwords.check(&login).await.is_ok()
                && let Some(token) = passwords.token_of(&login)
            {
                note_token(token);
            }
        }
    });
    let stay = || client.try_stay(shared.options.connections_max);
    let client = SentinelClient { id: client.id(), address: from, log_in: &log_in, stay: &stay };
    let mut connection = SentinelConnection::new(&shared.sentinel, node, client);
    let mut buffer = [0; READ_BYTES];
    while !connection.has_ended() {
        tokio::select! {
            () = &mut check_passwords => unreachable!("the sender lives longer"),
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
