//! Checks the addresses of a joining node. Otherwise, a wrong address would be noticed only after
//! the node has replicas.
//!
//! The member that receives the join request dials the node, which answers that it is joining.
//!
//! The same handshake detects a second node on a copy of a data directory. Both would vote with the
//! same id. It also finds the members that run an earlier release.

use super::handshake::{self, Answer, Hello};
use super::{LOG_TARGET, LinkOptions, Links, connection, socket};
use crate::tls::{Acceptor, Socket};
use flotilla_client::{Resolver, dial};
use flotilla_host::socket_owner::{Owner, owner_of_server};
use flotilla_node::turn::effect::PeerAddress;
use flotilla_protocol::message::Channel;
use flotilla_protocol::request::NodeProfile;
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
            let answer = match hello.check(hello.cluster, node, handshake::LINK_FORMATS) {
                Ok(_) => Answer::Joining,
                Err(reason) => Answer::Refused { reason },
            };
            handshake::answer(&mut stream, &answer).await
        };
        if let Ok(Err(error)) = timeout(GREETING_TIME_MAX, greeting).await {
            tracing::debug!(target: LOG_TARGET, "handshake failed while joining: {error}");
        }
    }
}

/// If a node with this id runs at `address`, the owner of its socket. It answers this also without
/// TLS.
pub async fn runs_at(address: &str, cluster: ClusterId, node: NodeId) -> Option<Owner> {
    let mut stream = open(&Resolver::default(), address, RUNS_TIME_MAX).await.ok()?;
    let ask = async {
        let owner = owner_of_server(&stream).await.unwrap_or(Owner::Unknown);
        let hello = Hello {
            formats: handshake::LINK_FORMATS,
            cluster,
            node,
            to: node,
            incarnation: 0,
            number: 0,
            channel: Channel::Main,
            address: None,
            http: None,
        };
        let answer = handshake::dial(&mut stream, &hello).await;
        matches!(answer, Ok(Answer::Yourself)).then_some(owner)
    };
    timeout(RUNS_TIME_MAX, ask).await.ok()?
}

/// Whether this member answers, and refuses the link format of this release.
pub async fn runs_earlier_release(
    options: &LinkOptions,
    member: NodeId,
    address: &PeerAddress,
) -> bool {
    let hello = Hello {
        formats: handshake::OWN_LINK_FORMATS,
        cluster: options.cluster,
        node: options.node,
        to: member,
        incarnation: 0,
        number: 0,
        // A member that accepts this channel does not take it for a link.
        channel: Channel::Bulk,
        address: None,
        http: None,
    };
    let greeting = async {
        let stream = open(&options.resolver, &address.address, REACH_TIME_MAX).await?;
        connection::greet(options, address, stream, &hello).await
    };
    let Ok(Ok((_, _, Answer::Refused { reason }))) = timeout(REACH_TIME_MAX, greeting).await else {
        return false;
    };
    // A node of another cluster may have got the address.
    reason.contains(handshake::OTHER_FORMATS) && reason.contains(&format!("node {member} "))
}

/// `time_max` does not include the lookup.
async fn open(resolver: &Resolver, address: &str, time_max: Duration) -> io::Result<TcpStream> {
    let addresses = resolver.resolve(address).await?;
    let (stream, _) = dial(&addresses, time_max).await?;
    socket::set_options(&stream)?;
    Ok(stream)
}

impl Links {
    /// Connects to both addresses of a joining node.
    ///
    /// # Errors
    /// With the address and the reason if one of them does not lead to the node.
    pub async fn reach(&self, node: NodeId, profile: &NodeProfile) -> Result<(), String> {
        let NodeProfile { peer, http, security, .. } = profile;
        let address = PeerAddress { address: peer.clone(), security: security.clone() };
        // The node's HTTP server already listens, but may not answer yet.
        let connecting = open(&self.0.options.resolver, http, REACH_TIME_MAX);
        let (found, connected) = tokio::join!(self.reach_peer(node, &address), connecting);
        found.map_err(|found| format!("{peer} (--advertise-peer, or --peer-addr): {found}"))?;
        connected
            .map(|_| ())
            .map_err(|error| format!("{http} (--advertise-http, or --http-addr): {error}"))
    }

    async fn reach_peer(&self, node: NodeId, address: &PeerAddress) -> Result<(), String> {
        let options = &self.0.options;
        let stream = open(&options.resolver, &address.address, REACH_TIME_MAX)
            .await
            .map_err(|error| error.to_string())?;
        let hello = Hello {
            formats: self.0.formats.get(),
            cluster: options.cluster,
            node: options.node,
            to: node,
            incarnation: self.0.incarnation,
            // If the node is already a member, its newer connections stay open.
            number: 0,
            channel: Channel::Main,
            address: None,
            http: None,
        };
        let greeting = connection::greet(options, address, stream, &hello);
        let greeted = timeout(REACH_TIME_MAX, greeting).await.map_err(|_| "no answer")?;
        match greeted.map(|(_, _, answer)| answer) {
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
