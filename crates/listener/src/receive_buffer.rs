//! Counts the receive buffer of a client's socket. The kernel enlarges it to megabytes while the
//! node reads quickly, and it fills when the node stops reading.

use flotilla_types::{Permit, Pool};
use socket2::SockRef;
use tokio::net::TcpStream;

/// The size with which Linux starts. With less, a connection on loopback stalls.
const BYTES_MIN: usize = 128 << 10;

pub(crate) struct ReceiveBuffer {
    /// For the size beyond [`BYTES_MIN`].
    growth: Permit,
    unchecked_bytes: usize,
}

impl ReceiveBuffer {
    pub(crate) fn new(pool: &Pool) -> ReceiveBuffer {
        ReceiveBuffer { growth: pool.charge(0), unchecked_bytes: 0 }
    }

    /// If the pool has no room for the buffer's new size, the buffer keeps its last one.
    pub(crate) fn note_read(&mut self, bytes: usize, stream: &TcpStream) {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes < BYTES_MIN {
            return;
        }
        self.unchecked_bytes = 0;
        let socket = SockRef::from(stream);
        let size = socket.recv_buffer_size().unwrap_or_default();
        if !self.growth.resize(size.saturating_sub(BYTES_MIN)) {
            // Linux doubles the value, and no longer enlarges the buffer.
            let _ = socket.set_recv_buffer_size(BYTES_MIN.midpoint(self.growth.bytes()));
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn buffers_grow_only_within_their_pool() -> std::io::Result<()> {
        let pool = Pool::new(BYTES_MIN * 3 / 2);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut buffers = Vec::new();
        for expected in [2 * BYTES_MIN, BYTES_MIN] {
            let stream = TcpStream::connect(listener.local_addr()?).await?;
            SockRef::from(&stream).set_recv_buffer_size(BYTES_MIN)?;
            let mut buffer = ReceiveBuffer::new(&pool);
            buffer.note_read(BYTES_MIN, &stream);
            assert_eq!(SockRef::from(&stream).recv_buffer_size()?, expected);
            buffers.push(buffer);
        }
        assert_eq!(pool.used(), BYTES_MIN);
        Ok(())
    }
}
