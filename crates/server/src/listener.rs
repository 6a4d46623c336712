//! Accepts connections on several addresses: `localhost` is often both `::1` and `127.0.0.1`.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::Poll;
use tokio::net::{TcpListener, TcpStream};

#[derive(Debug)]
pub struct Listener {
    sockets: Vec<TcpListener>,
    /// The sockets take turns, so that a busy one cannot starve the others.
    next: Cell<usize>,
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Listener {
        Listener { sockets: vec![socket], next: Cell::new(0) }
    }
}

impl Listener {
    pub fn add(&mut self, socket: TcpListener) {
        self.sockets.push(socket);
    }

    /// # Errors
    /// As [`TcpListener::accept`].
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        poll_fn(|cx| {
            for _ in 0..self.sockets.len() {
                let index = self.next.get();
                self.next.set((index + 1) % self.sockets.len());
                if let Poll::Ready(accepted) = self.sockets[index].poll_accept(cx) {
                    return Poll::Ready(accepted);
                }
            }
            Poll::Pending
        })
        .await
    }
}
