//! Refuses clusters where only some nodes advertise loopback addresses. Nodes on other machines
//! cannot reach such addresses.

use flotilla_protocol::request::NodeProfile;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

/// A node on loopback, and one that is not.
#[derive(Debug, PartialEq, Eq)]
pub struct LoopbackConflict<'a> {
    flag: &'static str,
    /// Name and address.
    on_loopback: (&'a str, &'a str),
    elsewhere: (&'a str, &'a str),
}

impl<'a> LoopbackConflict<'a> {
    /// Compares the addresses of `node` with those of the other nodes.
    pub fn find(
        node: &'a NodeProfile,
        others: impl Iterator<Item = &'a NodeProfile>,
    ) -> Option<LoopbackConflict<'a>> {
        fn addresses(profile: &NodeProfile) -> [(&'static str, &str); 2] {
            [("--http-addr", &profile.http), ("--peer-addr", &profile.peer)]
        }
        for other in others {
            for ((flag, address), (_, other_address)) in
                addresses(node).into_iter().zip(addresses(other))
            {
                let own = (&*node.name, address);
                let theirs = (&*other.name, other_address);
                let (on_loopback, elsewhere) =
                    match (is_loopback(address), is_loopback(other_address)) {
                        (true, false) => (own, theirs),
                        (false, true) => (theirs, own),
                        _ => continue,
                    };
                return Some(LoopbackConflict { flag, on_loopback, elsewhere });
            }
        }
        None
    }

    /// The name of the node on loopback, which must change its address.
    pub fn node(&self) -> &str {
        self.on_loopback.0
    }
}

impl fmt::Display for LoopbackConflict<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LoopbackConflict {
            flag,
            on_loopback: (name, address),
            elsewhere: (other, other_address),
        } = self;
        write!(
            f,
            "{name} is on loopback ({address}) and {other} is not ({other_address}), so nodes on \
             other machines cannot reach {name}: start {name} with {flag} IP:PORT, an address of \
             its machine"
        )
    }
}

/// Whether HOST:PORT is on loopback. Names other than `localhost` are not resolved.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip =
        address.parse().map(|address: SocketAddr| address.ip()).or_else(|_| host.parse::<IpAddr>());
    ip.map_or(host.eq_ignore_ascii_case("localhost"), |ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_addresses_are_not_mixed_with_others() {
        let outside = [
            NodeProfile::new("n1", "10.1.0.1:7070", "10.1.0.1:7071"),
            NodeProfile::new("n3", "db3:7070", "db3:7071"),
        ];
        let local = [NodeProfile::new("n1", "127.0.0.1:7070", "localhost:7071")];
        let find = |node: &NodeProfile, others: &[NodeProfile]| {
            LoopbackConflict::find(node, others.iter()).map(|conflict| conflict.to_string())
        };

        let joiner = NodeProfile::new("n2", "127.0.0.1:7072", "127.0.0.1:7073");
        let refused = find(&joiner, &outside).expect("a conflict");
        assert!(
            refused.starts_with("n2 is on loopback (127.0.0.1:7072) and n1 is not (10.1.0.1:7070)"),
            "{refused}"
        );
        assert!(
            refused.ends_with("start n2 with --http-addr IP:PORT, an address of its machine"),
            "{refused}"
        );
        assert_eq!(find(&joiner, &local), None);

        let joiner = NodeProfile::new("n2", "127.0.0.1:7072", "10.1.0.2:7071");
        assert!(
            find(&joiner, &local)
                .expect("a conflict")
                .ends_with("start n1 with --peer-addr IP:PORT, an address of its machine")
        );
        assert_eq!(
            find(&NodeProfile::new("n2", "[2001:db8::2]:7070", "10.1.0.2:7071"), &outside),
            None
        );
        assert_eq!(find(&NodeProfile::new("n2", "[::1]:7070", "127.0.0.2:7071"), &local), None);
    }
}
