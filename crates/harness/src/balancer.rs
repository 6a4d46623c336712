//! A TCP load balancer. Each connection goes to the next server that accepts it.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, spawn_local};

/// Stops listening when dropped.
pub struct Balancer {
    address: SocketAddr,
    /// The next one is first.
    servers: Rc<RefCell<Vec<SocketAddr>>>,
    task: JoinHandle<()>,
}

impl Balancer {
    /// Must be called inside a `LocalSet`, with at least one server.
    pub async fn start(servers: Vec<SocketAddr>) -> io::Result<Balancer> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let servers = Rc::new(RefCell::new(servers));
        let shared = Rc::clone(&servers);
        let task = spawn_local(async move {
            while let Ok((client, _)) = listener.accept().await {
                spawn_local(forward(client, shared.borrow().clone()));
                shared.borrow_mut().rotate_left(1);
            }
        });
        Ok(Balancer { address, servers, task })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Applies to new connections.
    pub fn set_servers(&self, servers: Vec<SocketAddr>) {
        self.servers.replace(servers);
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn forward(mut client: TcpStream, servers: Vec<SocketAddr>) -> io::Result<()> {
    let mut server = TcpStream::connect(servers.as_slice()).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop)
}
