//! The socket of a client. All connections share the memory for unsent bytes in the kernel equally.
//!
//! The socket option alone is not enough: the kernel checks it only before a new segment, and a
//! segment takes up to 64 KiB. So with many connections, a socket writes half of its part, and then
//! asks whether it is writable. That holds only while less than the other half is unsent.

use crate::read_ahead::ReadAhead;
use crate::receive_buffer::ReceiveBuffer;
use crate::socket_options::{UNSENT_BYTES_MAX, set_unsent_bytes_max};
use crate::tcp_times::ending_of;
use flotilla_gateway::Admission;
use flotilla_network::tls::Socket;
use flotilla_node::MemoryBudget;
use flotilla_protocol::recipient::Ending;
use futures_util::FutureExt;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Sleep;

const UNSENT_BYTES_MIN: usize = 8 << 10;
const SEGMENT_BYTES: usize = 64 << 10;
/// How often a socket with unread bytes is checked for its end.
const END_CHECK_INTERVAL: Duration = Duration::from_millis(20);

pub struct ClientSocket {
    socket: Socket,
    admission: Arc<Admission>,
    /// For all sockets.
    pool_bytes: usize,
    /// The value of the socket option.
    unsent_bytes_max: usize,
    /// The bytes that it has written since it was last found writable.
    unchecked_bytes: usize,
    receive_buffer: ReceiveBuffer,
    /// Only with TLS.
    ahead: Option<Box<ReadAhead>>,
    next_end_check: Option<Pin<Box<Sleep>>>,
}

impl ClientSocket {
    pub fn new(socket: Socket, admission: &Arc<Admission>, memory: &MemoryBudget) -> ClientSocket {
        let ahead = matches!(socket, Socket::Tls(_))
            .then(|| Box::new(ReadAhead::new(admission.receive_buffers())));
        ClientSocket {
            socket,
            ahead,
            admission: Arc::clone(admission),
            pool_bytes: memory.socket_bytes(),
            unsent_bytes_max: UNSENT_BYTES_MAX,
            unchecked_bytes: 0,
            receive_buffer: ReceiveBuffer::new(admission.receive_buffers()),
            next_end_check: None,
        }
    }

    pub fn into_inner(self) -> Socket {
        self.socket
    }

    /// Ready once the client has closed its side of TCP or of TLS, also behind unread bytes. It
    /// needs no system call, because the runtime gets that news with its other events.
    pub fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let Some(ahead) = &mut self.ahead
            && ahead.fill(&mut self.socket, cx)
        {
            return Poll::Ready(());
        }
        let tcp = self.socket.tcp();
        // A socket is usually writable, so that this future ends at once.
        let state = tcp.ready(Interest::READABLE | Interest::WRITABLE).now_or_never();
        if state.is_some_and(|state| state.map_or(true, |state| state.is_read_closed())) {
            return Poll::Ready(());
        }
        // A socket that is readable already wakes no task when it closes.
        ready!(tcp.poll_read_ready(cx)).ok();
        let timer = self
            .next_end_check
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(END_CHECK_INTERVAL)));
        while timer.as_mut().poll(cx).is_ready() {
            timer.as_mut().reset(tokio::time::Instant::now() + END_CHECK_INTERVAL);
        }
        Poll::Pending
    }

    /// Call this once the client has closed its side. `None` if the kernel has no times.
    pub fn ending(&self) -> Option<Ending> {
        let tcp = self.socket.tcp();
        let has_unread = match &self.ahead {
            Some(ahead) => ahead.has_bytes(),
            None => rustix::io::ioctl_fionread(tcp).is_ok_and(|bytes| bytes > 0),
        };
        ending_of(tcp, has_unread)
    }

    /// How many of the desired bytes the next write may have.
    fn poll_room(&mut self, cx: &mut Context<'_>, desired: usize) -> Poll<io::Result<usize>> {
        let part = self.pool_bytes / self.admission.connections().max(1);
        // In steps, so that it rarely changes.
        let limit = (part - part % UNSENT_BYTES_MIN).clamp(UNSENT_BYTES_MIN, UNSENT_BYTES_MAX);
        let tcp = self.socket.tcp();
        if limit != self.unsent_bytes_max {
            self.unsent_bytes_max = limit;
            set_unsent_bytes_max(tcp, limit);
        }
        if part >= UNSENT_BYTES_MAX + SEGMENT_BYTES {
            return Poll::Ready(Ok(desired));
        }
        let bytes = desired.min(limit / 2);
        while self.unchecked_bytes + bytes > limit / 2 {
            ready!(tcp.poll_write_ready(cx))?;
            if tcp.try_io(Interest::WRITABLE, || check_writable(tcp)).is_ok() {
                self.unchecked_bytes = 0;
            }
        }
        Poll::Ready(Ok(bytes))
    }
}

/// After `WouldBlock`, the kernel reports when the socket is writable again. The next write finds
/// all other errors.
fn check_writable(tcp: &TcpStream) -> io::Result<()> {
    // Tokio only knows whether the last write has blocked.
    let ready_count = poll(&mut [PollFd::new(tcp, PollFlags::OUT)], Some(&Timespec::default()));
    if ready_count == Ok(0) { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
}

impl AsyncRead for ClientSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let ClientSocket { socket, receive_buffer, ahead, .. } = &mut *self;
        let filled = buffer.filled().len();
        if let Some(ahead) = ahead
            && let Some(result) = ahead.take(buffer)
        {
            result?;
        } else {
            ready!(Pin::new(&mut *socket).poll_read(cx, buffer))?;
        }
        receive_buffer.note_read(buffer.filled().len() - filled, socket.tcp());
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let room = ready!(self.poll_room(cx, bytes.len()))?;
        let count = ready!(Pin::new(&mut self.socket).poll_write(cx, &bytes[..room]))?;
        self.unchecked_bytes += count;
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let desired = slices.iter().map(|slice| slice.len()).sum();
        if ready!(self.poll_room(cx, desired))? < desired
            && let Some(first) = slices.iter().find(|slice| !slice.is_empty())
        {
            return self.poll_write(cx, first);
        }
        let count = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, slices))?;
        self.unchecked_bytes += count;
        Poll::Ready(Ok(count))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::socket_options::set_socket_options;
    use flotilla_gateway::AdmissionLimits;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn client_that_does_not_read_gets_only_its_part_of_the_kernel_memory() -> io::Result<()> {
        let memory = MemoryBudget::of(153 << 20);
        let admission =
            Admission::new(AdmissionLimits { requests_max: 1, pools: memory.create_pools() });
        let connections: Vec<_> = std::iter::from_fn(|| admission.connect(1_100)).collect();
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut client = TcpStream::connect(listener.local_addr()?).await?;
        let (stream, _) = listener.accept().await?;
        set_socket_options(&stream);
        stream.writable().await?;
        let mut socket = ClientSocket::new(Socket::Plain(stream), &admission, &memory);

        let mut written = 0;
        while let Some(count) = socket.write(&[0; 10_000]).now_or_never() {
            written += count?;
        }
        let mut buffer = vec![0; 2 * written];
        let unsent = written - client.peek(&mut buffer).await?;
        assert!(unsent * connections.len() <= memory.socket_bytes(), "{unsent}");

        let rest = vec![0; written];
        tokio::try_join!(socket.write_all(&rest), client.read_exact(&mut buffer))?;
        Ok(())
    }
}
