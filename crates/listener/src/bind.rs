//! Opens the listeners of a node.

use flotilla_config::Aliases;
use flotilla_network::peer;
use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::Poll;
use tokio::net::TcpSocket;
use tokio::net::{TcpListener, TcpStream};

#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {setting} {address}: {reason}")]
pub struct BindError {
    setting: &'static str,
    address: SocketAddr,
    reason: String,
    is_in_use: bool,
}

impl BindError {
    /// The flag of the address.
    pub fn setting(&self) -> &'static str {
        self.setting
    }

    pub fn is_in_use(&self) -> bool {
        self.is_in_use
    }
}

/// Accepts connections on several addresses: `localhost` is often both `::1` and `127.0.0.1`.
#[derive(Debug)]
pub struct Listener {
    sockets: Vec<TcpListener>,
    /// The addresses that refuse connections. A socket keeps the system from choosing its port.
    closed: Vec<(SocketAddr, Option<TcpSocket>)>,
    /// The sockets take turns, so that a busy one cannot starve the others.
    next: Cell<usize>,
}

impl From<TcpListener> for Listener {
    fn from(socket: TcpListener) -> Listener {
        Listener { sockets: vec![socket], closed: Vec::new(), next: Cell::new(0) }
    }
}

impl Listener {
    /// # Errors
    /// If another process has taken the port while it was closed.
    pub fn set_open(&mut self, is_open: bool) -> io::Result<()> {
        while is_open && let Some((address, reserved)) = self.closed.last_mut() {
            *reserved = None;
            self.sockets.push(peer::bind(*address)?);
            self.closed.pop();
        }
        while !is_open && let Some(socket) = self.sockets.pop() {
            let address = socket.local_addr()?;
            drop(socket);
            self.next.set(0);
            self.closed.push((address, peer::reserve(address).ok()));
        }
        Ok(())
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

/// Also returns the address with its actual port.
pub fn listen(
    setting: &'static str,
    address: SocketAddr,
) -> Result<(TcpListener, SocketAddr), BindError> {
    let refuse = |error: io::Error| {
        let reason = match error.kind() {
            io::ErrorKind::AddrInUse => "it is in use by another process; stop that process or \
                                         choose another port"
                .to_owned(),
            io::ErrorKind::AddrNotAvailable => "it is not an address of this machine".to_owned(),
            io::ErrorKind::PermissionDenied => {
                "permission denied; ports below 1024 need privileges".to_owned()
            }
            _ => error.to_string(),
        };
        BindError { setting, address, reason, is_in_use: error.kind() == io::ErrorKind::AddrInUse }
    };
    let listener = peer::bind(address).map_err(refuse)?;
    let bound = listener.local_addr().map_err(refuse)?;
    Ok((listener, bound))
}

/// As [`listen`], but also on the aliases of the address.
pub fn listen_for_clients(
    setting: &'static str,
    address: SocketAddr,
    aliases: &Aliases,
) -> Result<(Listener, SocketAddr), BindError> {
    let (socket, bound) = listen(setting, address)?;
    let mut listener = Listener::from(socket);
    for alias in aliases.get(&address).into_iter().flatten() {
        let (socket, _) = listen(setting, SocketAddr::new(*alias, bound.port()))?;
        listener.sockets.push(socket);
    }
    Ok((listener, bound))
}
