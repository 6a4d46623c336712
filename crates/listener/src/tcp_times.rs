//! Asks the kernel when a client has sent its last bytes, and when it has closed its side.

use flotilla_protocol::recipient::Ending;
use tokio::net::TcpStream;

/// `None` if the kernel does not tell.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "neither rustix nor socket2 reads TCP_INFO")]
pub(crate) fn ending_of(stream: &TcpStream, has_unread: bool) -> Option<Ending> {
    use std::os::fd::AsRawFd;
    use std::time::Duration;

    const ESTABLISHED: u8 = 1;
    const CLOSE_WAIT: u8 = 8;

    // SAFETY: the structure has only numbers, and the call writes at most `length` bytes into it.
    let (result, info) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let mut length = size_of_val(&info) as libc::socklen_t;
        let (socket, target) = (stream.as_raw_fd(), (&raw mut info).cast());
        (libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, target, &mut length), info)
    };
    // Some sandboxes fill in only a few fields.
    if result != 0 || info.tcpi_advmss == 0 {
        return None;
    }
    // A FIN counts as an acknowledgement, and the alert of TLS as data. A reset leaves no time.
    let close_ms = match info.tcpi_state {
        ESTABLISHED => info.tcpi_last_data_recv,
        CLOSE_WAIT => info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv),
        _ => 0,
    };
    let age = |ms: u32| Duration::from_millis(ms.into());
    Some(Ending {
        close_age: age(close_ms),
        input_age: age(info.tcpi_last_data_recv),
        output_age: age(info.tcpi_last_data_sent),
        has_unread,
    })
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn ending_of(_: &TcpStream, _: bool) -> Option<Ending> {
    None
}
