//! A proxy on the link from one node to another. Once it is stuck, it accepts bytes and does not
//! deliver them, so TCP reports no failure to the sender.

use super::{Link, Networks, PEER_PORT};
use std::cell::Cell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_local;

/// It runs as long as its `LocalSet`.
#[derive(Default)]
pub struct Proxy {
    is_stuck: Cell<bool>,
    dropped_bytes: Cell<usize>,
}

impl Proxy {
    /// Only connections that are opened later pass the proxy.
    pub async fn insert(networks: &Networks, link: Link) -> anyhow::Result<Rc<Proxy>> {
        let listener = TcpListener::bind((networks.bridge_address(), 0)).await?;
        let address = listener.local_addr()?;
        let target = networks.address(link.to);
        let rule = format!("-d {target} -p tcp --dport {PEER_PORT} -j DNAT --to {address}");
        networks.run_in(link.from, &format!("iptables -w -t nat -A OUTPUT {rule}"))?;
        let proxy = Rc::new(Proxy::default());
        let shared = Rc::clone(&proxy);
        spawn_local(async move {
            while let Ok((sender, _)) = listener.accept().await {
                spawn_local(Rc::clone(&shared).relay(sender, (target, PEER_PORT).into()));
            }
        });
        Ok(proxy)
    }

    pub fn stop_delivering(&self) {
        self.is_stuck.set(true);
    }

    pub fn dropped_bytes(&self) -> usize {
        self.dropped_bytes.get()
    }

    async fn relay(self: Rc<Proxy>, mut sender: TcpStream, target: SocketAddr) -> io::Result<()> {
        let mut receiver = TcpStream::connect(target).await?;
        sender.set_nodelay(true)?;
        receiver.set_nodelay(true)?;
        let mut sent = vec![0; 64 << 10];
        let mut answered = sent.clone();
        loop {
            tokio::select! {
                length = sender.read(&mut sent) => match length? {
                    0 => return Ok(()),
                    length if self.is_stuck.get() => self.dropped_bytes.update(|sum| sum + length),
                    length => receiver.write_all(&sent[..length]).await?,
                },
                // A stuck proxy does not even report that the receiver has closed the connection.
                length = receiver.read(&mut answered), if !self.is_stuck.get() => match length? {
                    0 => return Ok(()),
                    length => sender.write_all(&answered[..length]).await?,
                },
            }
        }
    }
}
