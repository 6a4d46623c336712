//! A TCP load balancer. Each connection goes to the next server that accepts it.

use std::io;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, spawn_local};

/// Stops listening when dropped.
pub struct Balancer {
    address: SocketAddr,
    task: JoinHandle<()>,
}

impl Balancer {
    /// Must be called inside a `LocalSet`, with at least one server.
    pub async fn start(mut servers: Vec<SocketAddr>) -> io::Result<Balancer> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let task = spawn_local(async move {
            while let Ok((client, _)) = listener.accept().await {
                spawn_local(forward(client, servers.clone()));
                servers.rotate_left(1);
            }
        });
        Ok(Balancer { address, task })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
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
