//! This machine's own addresses, as the routing table knows them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// This machine's address on the route to `target`. Connecting a UDP socket sends nothing.
pub fn source_address(target: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr =
        if target.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(target).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Whether a listener of this machine accepts the connections to `target`.
pub fn leads_to(target: SocketAddr, listener: SocketAddr) -> bool {
    if !listener.ip().is_unspecified() {
        return target == listener;
    }
    let is_local = target.ip().is_loopback() || source_address(target) == Some(target.ip());
    is_local && target.port() == listener.port()
}
