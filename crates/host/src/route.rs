//! This machine's own addresses, as the routing table knows them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Routes do not depend on it.
const ANY_PORT: u16 = 9;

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
    is_local(target.ip()) && target.port() == listener.port()
}

/// Whether this is an address of this machine.
pub fn is_local(address: IpAddr) -> bool {
    // A listener for IPv6 also accepts IPv4.
    let address = address.to_canonical();
    address.is_loopback() || source_address((address, ANY_PORT).into()) == Some(address)
}

/// This machine's address in the first IPv4 network to which it has a route.
pub fn address_in_first_network() -> Option<IpAddr> {
    let routes = std::fs::read_to_string("/proc/net/route").ok()?;
    routes.lines().skip(1).find_map(|route| {
        let network = u32::from_str_radix(route.split_whitespace().nth(1)?, 16).ok()?;
        let first_host = Ipv4Addr::from(u32::from_be(network) | 1);
        source_address((first_host, ANY_PORT).into())
    })
}
