//! Socket options for connections between nodes. A broken connection is detected within three
//! seconds, in both directions.

use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The connection ends if sent bytes are not acknowledged in this time.
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_millis(2500);
/// Time without traffic until the first probe.
const PROBE_AFTER: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_COUNT: u32 = 2;
/// Unsent bytes in the kernel at which a socket takes no more. Heartbeats can overtake large
/// messages only before they are in the kernel.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 512 << 10;
const BACKLOG: u32 = 1024;

/// Listens on `address`, also if the port was in use until a moment ago.
///
/// # Errors
/// If the address is in use, or not an address of this machine. The error does not contain the
/// address.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Sets the options of a connection between nodes.
pub(super) fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new()
        .with_time(PROBE_AFTER)
        .with_interval(PROBE_INTERVAL)
        .with_retries(PROBE_COUNT);
    socket.set_tcp_keepalive(&keepalive)?;
    #[cfg(target_os = "linux")]
    {
        socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX))?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    }
    Ok(())
}
