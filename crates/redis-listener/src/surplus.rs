//! Connections over the limit. An administrator can use one to find and close the connections of an
//! application. Any other command gets the error of Redis, and ends the connection.

use crate::connection;
use flotilla_listener::ListenerOptions;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// A client that sends nothing in this time gets its error unasked.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// The server ends such a connection after this time.
pub(super) const CONNECTION_TIME_MAX: Duration = Duration::from_secs(60);
/// `redis-cli` begins with `COMMAND`.
const COMMANDS: [&str; 5] = ["client", "command", "config", "hello", "slowlog"];

pub(super) async fn serve(
    options: &ListenerOptions,
    socket: TcpStream,
    serve: impl AsyncFnOnce(TcpStream),
) {
    if timeout(SILENCE_MAX, socket.readable()).await.is_ok() {
        Box::pin(serve(socket)).await;
    } else {
        let _ = connection::refuse(options, socket).await;
    }
}

/// Whether an administrator may send the command. Applications can be administrators too, and all
/// are without credentials. Their checks by `PING` or `INFO` must not find the connection usable.
pub(super) fn allows(command: &str, has_credentials: bool) -> bool {
    let name = command.split_once('|').map_or(command, |(container, _)| container);
    COMMANDS.contains(&name) || (name == "info" && has_credentials)
}
