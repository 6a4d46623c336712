//! Connects to one of the addresses of a name, as RFC 8305 describes.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The next address is tried after this time, or as soon as an attempt fails.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Returns the first connection that succeeds, and its address. `time_max` limits each attempt.
///
/// # Errors
/// If all attempts fail. The error is `ConnectionRefused` only if all addresses refuse.
pub async fn dial(
    addresses: &[SocketAddr],
    time_max: Duration,
) -> io::Result<(TcpStream, SocketAddr)> {
    let mut waiting = alternate_families(addresses).into_iter();
    let mut attempts = JoinSet::new();
    let mut failure: Option<io::Error> = None;
    loop {
        if let Some(address) = waiting.next() {
            attempts.spawn(attempt(address, time_max));
        }
        let ended = tokio::select! {
            ended = attempts.join_next() => ended,
            () = sleep(ATTEMPT_DELAY), if waiting.len() > 0 => continue,
        };
        let Some(ended) = ended else {
            return Err(failure.unwrap_or_else(|| ErrorKind::AddrNotAvailable.into()));
        };
        match ended? {
            Ok(connected) => return Ok(connected),
            Err(error) => {
                if failure.as_ref().is_none_or(|last| last.kind() == ErrorKind::ConnectionRefused) {
                    failure = Some(error);
                }
            }
        }
    }
}

async fn attempt(address: SocketAddr, time_max: Duration) -> io::Result<(TcpStream, SocketAddr)> {
    let stream = timeout(time_max, TcpStream::connect(address)).await??;
    Ok((stream, address))
}

/// If IPv4 or IPv6 is broken, it delays the other family by only one attempt.
fn alternate_families(addresses: &[SocketAddr]) -> Vec<SocketAddr> {
    let (preferred, others): (Vec<SocketAddr>, Vec<SocketAddr>) =
        addresses.iter().partition(|address| address.is_ipv4() == addresses[0].is_ipv4());
    let mut ordered = Vec::new();
    for index in 0..addresses.len() {
        ordered.extend(preferred.get(index));
        ordered.extend(others.get(index));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    #[tokio::test]
    async fn address_that_drops_packets_does_not_block_the_next() {
        // The kernel drops packets for a listener whose backlog is full.
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let full = socket.listen(0).expect("a listener");
        let silent = full.local_addr().expect("bound");
        let _queued = TcpStream::connect(silent).await.expect("space for one");
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let addresses = [silent, listener.local_addr().expect("bound")];

        let dialed = timeout(Duration::from_secs(20), dial(&addresses, Duration::from_hours(1)));
        let (_, address) = dialed.await.expect("no wait").expect("a connection");
        assert_eq!(address, addresses[1]);

        drop(listener);
        let error = dial(&addresses, ATTEMPT_DELAY).await.expect_err("none accepts");
        assert_eq!(error.kind(), ErrorKind::TimedOut, "the process may run at the silent address");
    }

    #[test]
    fn families_alternate() {
        let [a, b, c] = ["[::1]:1", "[::1]:2", "127.0.0.1:3"].map(|text| text.parse().expect(text));
        assert_eq!(alternate_families(&[a, b, c]), [a, c, b]);
    }
}
