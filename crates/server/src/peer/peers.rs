//! Tracks the peers: their addresses, and whether their links are up.

use super::outgoing::Outgoing;
use super::{Links, Peer, Reported, incoming};
use flotilla_node::protocol::message::Channel;
use flotilla_node::turn::effect::PeerAddress;
use flotilla_node::turn::event::Event;
use flotilla_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

impl Links {
    /// Closes the connections of nodes that were removed from the cluster, and refuses new ones.
    pub fn set_removed(&self, removed: BTreeSet<NodeId>) {
        for ((node, _), current) in self.0.incoming.borrow().iter() {
            if removed.contains(node) {
                current.close();
            }
        }
        self.0.removed.replace(removed);
    }

    /// The address in the hello of a node's main connection, while that is open.
    fn announced_address(&self, node: NodeId) -> Option<String> {
        let key = (node, incoming::channel_number(Channel::Main));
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
        let bulk = (node, incoming::channel_number(Channel::Bulk));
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
        let desired: BTreeMap<NodeId, PeerAddress> =
            desired.into_iter().filter(|(node, _)| *node != self.0.options.node).collect();
        let mut peers = self.0.peers.borrow_mut();
        peers.retain(|node, _| desired.contains_key(node));
        let mut added = Vec::new();
        for (node, mut address) in desired {
            if let Some(peer) = peers.get(&node) {
                if !peer.main.has_key(&address.security.public_key) {
                    self.0
                        .incoming
                        .borrow()
                        .range((node, 0)..=(node, u8::MAX))
                        .for_each(|(_, current)| current.close());
                } else if let Some(announced) = self.announced_address(node) {
                    address.address = announced;
                }
                peer.main.set_address(&address);
                peer.bulk.set_address(&address);
            } else {
                added.push(node);
                let count = self.count_of(node);
                let dial =
                    |channel| Outgoing::start(self, node, channel, &address, Rc::clone(&count));
                let (main, bulk) = (dial(Channel::Main), dial(Channel::Bulk));
                peers.insert(
                    node,
                    Peer {
                        main,
                        bulk,
                        count,
                        reported: Reported::Nothing,
                        prefers_other_since: None,
                    },
                );
            }
        }
        drop(peers);
        // A node says hello only once, possibly before it is a peer.
        for node in added {
            self.follow_address(node);
        }
        self.drop_unused_counts();
    }

    /// Reports to the node if a main connection changed the state of the link.
    pub(super) fn main_changed(&self, node: NodeId, refused: bool) {
        let incoming =
            self.0.incoming.borrow().contains_key(&(node, incoming::channel_number(Channel::Main)));
        let mut peers = self.0.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&node) else { return };
        let up = incoming && peer.main.is_connected();
        let (reported, event) = match (peer.reported, up) {
            (Reported::Up, true) => return,
            (_, true) => (Reported::Up, Event::LinkUp { peer: node }),
            (Reported::Up, false) => {
                (Reported::Down { refused }, Event::LinkDown { peer: node, refused })
            }
            // Sometimes the refusal, which means that the process ended, is known only after the
            // link went down.
            (Reported::Nothing | Reported::Down { refused: false }, false) if refused => {
                (Reported::Down { refused }, Event::LinkDown { peer: node, refused })
            }
            (_, false) => return,
        };
        peer.reported = reported;
        drop(peers);
        // The node logs this with the peer's name, at a higher level.
        tracing::debug!(peer = %node, ?reported, "link changed");
        self.report(event);
    }

    /// Dials a peer that has just dialed this node.
    pub(super) fn dial_now(&self, node: NodeId) {
        if let Some(peer) = self.0.peers.borrow().get(&node) {
            peer.main.dial_now();
        }
    }
}
