//! Socket options for the connections of HTTP and Redis clients.

use socket2::{SockRef, TcpKeepalive};
use std::time::Duration;
use tokio::net::TcpStream;

/// Time without traffic until the first probe. The kernel of an idle client answers it.
const PROBE_AFTER: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
const PROBE_COUNT: u32 = 4;
/// The kernel sends no probes while sent bytes are unacknowledged.
#[cfg(target_os = "linux")]
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(120);
/// Unsent bytes in the kernel at which a socket takes no more. The default allows megabytes per
/// connection. A few clients that do not read could then use up the TCP memory of the machine, and
/// connections between nodes would stall.
pub(super) const UNSENT_BYTES_MAX: usize = 128 << 10;

/// Errors are ignored: the connection also works without these options.
pub(crate) fn set_socket_options(stream: &TcpStream) {
    // A response is one write, so there is nothing to wait for.
    let _ = stream.set_nodelay(true);
    let socket = SockRef::from(stream);
    let keepalive = TcpKeepalive::new()
        .with_time(PROBE_AFTER)
        .with_interval(PROBE_INTERVAL)
        .with_retries(PROBE_COUNT);
    let _ = socket.set_tcp_keepalive(&keepalive);
    #[cfg(target_os = "linux")]
    let _ = socket.set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX));
    set_unsent_bytes_max(stream, UNSENT_BYTES_MAX);
}

#[cfg_attr(not(target_os = "linux"), expect(unused_variables, reason = "it lacks the option"))]
pub(super) fn set_unsent_bytes_max(stream: &TcpStream, bytes: usize) {
    #[cfg(target_os = "linux")]
    let _ = SockRef::from(stream).set_tcp_notsent_lowat(bytes as u32);
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn kernel_drops_a_vanished_client_after_two_minutes() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let stream = TcpStream::connect(listener.local_addr()?).await?;
        set_socket_options(&stream);
        let socket = SockRef::from(&stream);
        assert!(socket.keepalive()?);
        let probing = socket.tcp_keepalive_interval()? * socket.tcp_keepalive_retries()?;
        assert_eq!(socket.tcp_keepalive_time()? + probing, Duration::from_secs(120));
        assert_eq!(socket.tcp_user_timeout()?, Some(Duration::from_secs(120)));
        Ok(())
    }
}
