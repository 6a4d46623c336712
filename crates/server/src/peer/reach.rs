//! Checks the addresses of a joining node. Otherwise, a wrong address would be noticed only after the node has replicas.
//!
//! The member that receives the join request dials the node, which answers that it is joining.
//!
//! The same handshake detects a second node on a copy of a data directory. Both would vote with the same id.

use super::handshake::{self, Answer, Hello};
use super::{Links, connection, socket};
use crate::tls::Acceptor;
use crate::tls::Socket;
use flotilla_node::effect::PeerAddress;
use flotilla_node::protocol::message::Channel;
use flotilla_node::protocol::request::NodeProfile;
use flotilla_types::{ClusterId, NodeId};
use std::io;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// For the hello of one connection. Other connections wait meanwhile.
const GREETING_TIME_MAX: Duration = Duration::from_millis(500);
const RUNS_TIME_MAX: Duration = Duration::from_secs(1);
const REACH_TIME_MAX: Duration = Duration::from_secs(3);

/// Answers all connections that this node is joining, until it is dropped.
pub async fn answer_while_joining(listener: &TcpListener, node: NodeId, tls: &Acceptor) {
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            // Usually, the process has run out of file descriptors.
            tokio::time::sleep(GREETING_TIME_MAX).await;
            continue;
        };
        let greeting = async {
            let mut stream = Socket::accept(stream, tls).await?;
            let hello = handshake::accept(&mut stream).await?;
            let answer = match hello.check(hello.cluster, node) {
                Ok(_) => Answer::Joining,
                Err(reason) => Answer::Refused { reason },
            };
            handshake::answer(&mut stream, &answer).await
        };
        if let Ok(Err(error)) = timeout(GREETING_TIME_MAX, greeting).await {
            tracing::debug!("handshake failed while joining: {error}");
        }
    }
}

/// Whether a node with this id runs at `address`. It answers this also without TLS.
pub async fn runs_at(address: &str, cluster: ClusterId, node: NodeId) -> bool {
    let ask = async {
        let mut stream = TcpStream::connect(address).await.ok()?;
        socket::set_options(&stream).ok()?;
        let hello = Hello {
            formats: handshake::LINK_FORMATS,
            cluster,
            node,
            to: node,
            incarnation: 0,
            number: 0,
            channel: Channel::Main,
            address: None,
        };
        handshake::dial(&mut stream, &hello).await.ok()
    };
    matches!(timeout(RUNS_TIME_MAX, ask).await, Ok(Some(Answer::Yourself)))
}

impl Links {
    /// Connects to both addresses of a joining node.
    ///
    /// # Errors
    /// With the address and the reason if one of them does not lead to the node.
    pub async fn reach(&self, node: NodeId, profile: &NodeProfile) -> Result<(), String> {
        let NodeProfile { peer, http, security, .. } = profile;
        let address = PeerAddress { address: peer.clone(), security: security.clone() };
        let late = || "no answer".to_owned();
        let found = timeout(REACH_TIME_MAX, self.reach_peer(node, &address))
            .await
            .unwrap_or_else(|_| Err(late()));
        found.map_err(|found| format!("{peer} (--advertise-peer, or --peer-addr): {found}"))?;
        // The node's HTTP server already listens, but may not answer yet.
        let connected = timeout(REACH_TIME_MAX, TcpStream::connect(http))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        connected
            .map(|_| ())
            .map_err(|error| format!("{http} (--advertise-http, or --http-addr): {error}"))
    }

    async fn reach_peer(&self, node: NodeId, address: &PeerAddress) -> Result<(), String> {
        let stream =
            TcpStream::connect(&address.address).await.map_err(|error| error.to_string())?;
        socket::set_options(&stream).map_err(|error| error.to_string())?;
        let options = &self.0.options;
        let hello = Hello {
            formats: handshake::LINK_FORMATS,
            cluster: options.cluster,
            node: options.node,
            to: node,
            incarnation: self.0.incarnation,
            // If the node is already a member, its newer connections stay open.
            number: 0,
            channel: Channel::Main,
            address: None,
        };
        match connection::greet(options, address, stream, &hello).await.map(|(_, _, answer)| answer)
        {
            Ok(Answer::Joining) => Ok(()),
            // It is a member: it sent the join request to two members, or has a new address.
            Ok(Answer::Accepted { .. } | Answer::Unknown) => Ok(()),
            Ok(Answer::Refused { reason }) => Err(reason),
            Ok(Answer::Removed | Answer::Yourself) => Err("a node of another cluster".to_owned()),
            Ok(Answer::NeedsTls) => Err("it accepts only TLS".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    }
}
