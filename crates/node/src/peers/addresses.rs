//! The addresses of members, including those that the control group does not know yet.

use super::Peers;
use crate::turn::effect::{Effects, PeerAddress, PeerList};
use flotilla_control::{ControlState, NodeState};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::NodeProfile;
use flotilla_types::NodeId;

impl Peers {
    /// The other members and their addresses.
    pub(crate) fn list(&self, control: &ControlState) -> PeerList {
        let others = control.members().filter(|(node, _)| *node != self.me);
        let address = |node: NodeId, profile: &NodeProfile| PeerAddress {
            address: self.addresses.get(&node).unwrap_or(&profile.peer).clone(),
            security: profile.security.clone(),
        };
        let removed = control.nodes.iter().filter(|(_, record)| record.state == NodeState::Removed);
        PeerList {
            linked: others.map(|(node, record)| (node, address(node, &record.profile))).collect(),
            removed: removed.map(|(node, _)| *node).collect(),
            format_level: control.format_level,
        }
    }

    /// Records a reported address of a member, and passes it on.
    pub(crate) fn note_address(
        &mut self,
        node: NodeId,
        address: String,
        control: &ControlState,
        effects: &mut Effects,
    ) {
        let Some((_, record)) =
            control.members().find(|(member, _)| *member == node && node != self.me)
        else {
            return;
        };
        if *self.addresses.get(&node).unwrap_or(&record.profile.peer) == address {
            return;
        }
        self.addresses.insert(node, address);
        effects.peers = Some(self.list(control));
        for peer in self.linked() {
            self.send_addresses(peer, effects);
        }
    }

    /// Sends a peer the addresses of others that it may not find.
    pub(crate) fn send_addresses(&self, peer: NodeId, effects: &mut Effects) {
        let others = self.addresses.iter().filter(|(node, _)| **node != peer);
        let others: Vec<(NodeId, String)> =
            others.map(|(node, address)| (*node, address.clone())).collect();
        if !others.is_empty() {
            effects.messages.push((peer, PeerMessage::Addresses(others)));
        }
    }

    /// Adopts the addresses that a peer reports, for the nodes that this one does not reach.
    pub(crate) fn handle_addresses(
        &mut self,
        addresses: Vec<(NodeId, String)>,
        control: &ControlState,
        effects: &mut Effects,
    ) {
        for (node, address) in addresses {
            if !self.is_linked(node) {
                self.note_address(node, address, control, effects);
            }
        }
    }

    /// Forgets addresses that the control group knows by now.
    pub(crate) fn drop_agreed_addresses(&mut self, control: &ControlState) {
        let is_agreed = |node: &NodeId, address: &String| {
            control.nodes.get(node).is_some_and(|record| record.profile.peer == *address)
        };
        self.addresses.retain(|node, address| !is_agreed(node, address));
    }
}
