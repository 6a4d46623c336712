//! Tracks the peers: their addresses, and whether their links are up.

use super::outgoing::Outgoing;
use super::{LOG_TARGET, Links, Peer, Reported, handshake, incoming};
use flotilla_node::turn::effect::PeerAddress;
use flotilla_node::turn::event::Event;
use flotilla_protocol::message::Channel;
use flotilla_types::{IdMap, IdSet, NodeId};

impl Links {
    /// Decides whether nodes of the previous release get new connections.
    pub fn set_format_level(&self, format_level: u32) {
        self.0.formats.set(handshake::formats_at(format_level));
    }

    /// Closes the connections of nodes that were removed from the cluster, and refuses new ones.
    pub fn set_removed(&self, removed: IdSet<NodeId>) {
        for ((node, _), current) in self.0.incoming.borrow().iter() {
            if removed.contains(node) {
                current.close();
            }
        }
        self.0.removed.replace(removed);
    }

    /// The address in the hello of a node's main connection, while that is open.
    fn announced_address(&self, node: NodeId) -> Option<String> {
        let key = incoming::key_of(node, Channel::Main);
        self.0.incoming.borrow().get(&key)?.address.clone()
    }

    /// Dials a peer at the address of its hello if that is new, and reports it to the node.
    pub(super) fn follow_address(&self, node: NodeId) {
        let peers = self.0.peers.borrow();
        if let Some(peer) = peers.get(&node)
            && let Some(address) = self.announced_address(node)
            && !peer.main.is_at(&address)
        {
            peer.main.move_to(&address);
            peer.bulk.move_to(&address);
            self.report(Event::PeerAt { peer: node, address });
        }
    }

    /// Ends the other connections with a process whose main connection was replaced. Otherwise,
    /// this node could send to one process and hear from another.
    pub(super) fn leave_process(&self, node: NodeId) {
        let bulk = incoming::key_of(node, Channel::Bulk);
        if let Some(current) = self.0.incoming.borrow().get(&bulk) {
            current.close();
        }
        if let Some(peer) = self.0.peers.borrow().get(&node) {
            peer.main.reconnect();
            peer.bulk.reconnect();
        }
    }

    /// Sets the peers and their addresses. The hello of a connected peer takes precedence.
    pub fn set_peers(&self, desired: Vec<(NodeId, PeerAddress)>) {
        let desired: IdMap<NodeId, PeerAddress> =
            desired.into_iter().filter(|(node, _)| *node != self.0.options.node).collect();
        let mut peers = self.0.peers.borrow_mut();
        peers.retain(|node, _| desired.contains_key(node));
        let mut added = Vec::new();
        for (node, mut address) in desired {
            if let Some(peer) = peers.get(&node) {
                if !peer.main.has_key(&address.security.public_key) {
                    for (_, current) in self.0.incoming.borrow().range(incoming::keys_of(node)) {
                        current.close();
                    }
                } else if let Some(announced) = self.announced_address(node) {
                    address.address = announced;
                }
                peer.main.set_address(&address);
                peer.bulk.set_address(&address);
            } else {
                added.push(node);
                let remote = self.remote(node);
                let peer = Peer {
                    main: Outgoing::start(self, &remote, Channel::Main, &address),
                    bulk: Outgoing::start(self, &remote, Channel::Bulk, &address),
                    remote,
                    reported: Reported::Nothing,
                    prefers_other_since: None,
                };
                peers.insert(node, peer);
            }
        }
        drop(peers);
        // A node says hello only once, possibly before it is a peer.
        for node in added {
            self.follow_address(node);
        }
        self.drop_unused_remotes();
    }

    /// Reports to the node if a main connection changed the state of the link.
    pub(super) fn main_changed(&self, node: NodeId, refused: bool) {
        let incoming =
            self.0.incoming.borrow().contains_key(&incoming::key_of(node, Channel::Main));
        let mut peers = self.0.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&node) else { return };
        let is_up = incoming && peer.main.is_connected();
        let reported = if is_up { Reported::Up } else { Reported::Down { refused } };
        // Sometimes the refusal, which means that the process ended, is known only after the link
        // went down.
        let is_news = is_up || refused || peer.reported == Reported::Up;
        if !is_news || reported == peer.reported {
            return;
        }
        peer.reported = reported;
        // The node logs this with the peer's name, at a higher level.
        tracing::debug!(target: LOG_TARGET, peer = %node, ?reported, "link changed");
        if is_up {
            self.report(Event::LinkUp { peer: node });
        } else {
            self.report(Event::LinkDown { peer: node, refused });
        }
    }

    /// Dials a peer that has just dialed this node.
    pub(super) fn dial_now(&self, node: NodeId) {
        if let Some(peer) = self.0.peers.borrow().get(&node) {
            peer.main.dial_now();
        }
    }
}
