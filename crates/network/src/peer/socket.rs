//! Socket options for connections between nodes.
//!
//! If a connection in use breaks, both ends notice it within three seconds: the sender by missing
//! acknowledgements, the receiver by keepalive probes. Quiet connections are rarely probed, because
//! their number grows with the square of the nodes.

use flotilla_types::failure_detection::UNACKNOWLEDGED_TIME_MAX;
use socket2::{SockRef, TcpKeepalive};
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Time without traffic until the first probe, and the time for its answer.
const BUSY_PROBE_AFTER: Duration = Duration::from_secs(1);
const BUSY_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Firewalls and NAT gateways may drop a connection that is idle for a few minutes.
const QUIET_PROBE_AFTER: Duration = Duration::from_secs(120);
const QUIET_PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_COUNT: u32 = 2;
/// Unsent bytes in the kernel at which a socket takes no more. Heartbeats can overtake large
/// messages only before they are in the kernel.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 512 << 10;
const BACKLOG: u32 = 1024;

/// Whether bytes arrive at a socket. After the handshake, the dialing end is always quiet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    Busy,
    Quiet,
}

/// Listens on `address`, also if the port was in use until a moment ago.
///
/// # Errors
/// If the address is in use, or not an address of this machine. The error does not contain the
/// address.
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    reserve(address)?.listen(BACKLOG)
}

/// Like [`bind`], but the socket refuses connections.
pub fn reserve(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Sets the options of a connection between nodes.
pub(super) fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    set_keepalive(stream, Traffic::Busy)?;
    #[cfg(target_os = "linux")]
    {
        let socket = SockRef::from(stream);
        socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX))?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    }
    Ok(())
}

pub(super) fn set_keepalive(stream: &TcpStream, traffic: Traffic) -> io::Result<()> {
    let probes = TcpKeepalive::new().with_retries(PROBE_COUNT);
    let probes = match traffic {
        Traffic::Busy => probes.with_time(BUSY_PROBE_AFTER).with_interval(BUSY_PROBE_INTERVAL),
        Traffic::Quiet => probes.with_time(QUIET_PROBE_AFTER).with_interval(QUIET_PROBE_INTERVAL),
    };
    SockRef::from(stream).set_tcp_keepalive(&probes)
}
