//! Tells a node without data that a cluster expects a member at its address (decision 85).
//!
//! The members keep dialing a node that is down. An empty node has nothing with which to verify
//! them, so a claim must never stop a node that has data.

use super::Links;
use super::handshake::{self, Answer, Hello};
use crate::tls::{Acceptor, Socket};
use flotilla_client::dial;
use flotilla_node::Event;

use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

const GREETING_TIME_MAX: Duration = Duration::from_secs(2);
const GREETINGS_MAX: usize = 64;

/// The hello of a member of another cluster.
#[derive(Clone, Debug)]
pub struct Claim {
    /// HOST:PORT of that member's HTTP API.
    pub http: Option<String>,
}

impl Claim {
    /// `None` for the probes of `reach`, which expect no member.
    pub(super) fn of(hello: &Hello) -> Option<Claim> {
        // It becomes a part of a printed command.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
        let http = hello.http.clone().filter(|address| address.chars().all(is_plain));
        (hello.number > 0).then_some(Claim { http })
    }
}

/// For a node without a cluster. Resolves when a member of any cluster dials it.
pub async fn wait_for_claim(listener: &TcpListener, tls: &Acceptor) -> Claim {
    let mut greetings = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if greetings.len() < GREETINGS_MAX => {
                if let Ok((stream, _)) = accepted {
                    greetings.spawn_local(timeout(GREETING_TIME_MAX, read(stream, tls.clone())));
                }
            }
            Some(greeted) = greetings.join_next() => {
                if let Ok(Ok(Some(claim))) = greeted {
                    return claim;
                }
            }
        }
    }
}

async fn read(stream: TcpStream, tls: Acceptor) -> Option<Claim> {
    let mut stream = Socket::accept(stream, &tls).await.ok()?;
    let hello = handshake::accept(&mut stream).await.ok()?;
    let reason = "it has an empty data directory, and must join again".to_owned();
    let _ = handshake::answer(&mut stream, &Answer::Refused { reason }).await;
    Claim::of(&hello)
}

impl Links {
    /// Resolves when a member of another cluster has dialed this node.
    pub async fn claimed(&self) -> Claim {
        self.0.claim.wait().await.clone()
    }

    pub fn is_claimed(&self) -> bool {
        self.0.claim.initialized()
    }

    /// Another key has answered at a member's address, so TLS has ended before the hello. This
    /// sends it without TLS, and closes the connection.
    pub(super) async fn tell_stranger(&self, addresses: &[SocketAddr], hello: Hello) {
        self.report(Event::Stranger { peer: hello.to });
        if let Ok((mut stream, _)) = dial(addresses, GREETING_TIME_MAX).await {
            let _ = timeout(GREETING_TIME_MAX, handshake::dial(&mut stream, &hello)).await;
        }
    }
}
