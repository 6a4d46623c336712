//! The other nodes as this one sees them: links, addresses, clocks, and whether they can lead.
//!
//! [`Peers`] knows which nodes are reachable, which ones can lead, and what time it is.

mod addresses;
mod clock;
mod duplicates;
mod former_time;
mod heartbeats;
mod leader_eligibility;
mod monotonic;
mod reachability;
mod time;
mod wall_clocks;

use crate::control::{ControlState, NodeState};
use crate::protocol::message::PeerMessage;
use crate::turn::effect::Effects;
pub(crate) use clock::Relayed;
use duplicates::Duplicates;
use flotilla_types::{Instant, NodeId};
use heartbeats::Heartbeats;
pub(crate) use heartbeats::Partners;
use leader_eligibility::LeaderEligibility;
pub(crate) use leader_eligibility::Signs;
use monotonic::PeerClock;
use reachability::Contact;
pub(crate) use reachability::SILENCE_MAX;
use std::collections::BTreeMap;
use std::time::Duration;
use time::NodeTime;

#[derive(Debug)]
pub(crate) struct Peers {
    me: NodeId,
    started: Instant,
    links: BTreeMap<NodeId, Link>,
    members: BTreeMap<NodeId, Contact>,
    /// Addresses of members that the control group does not know yet. All nodes may have moved at
    /// once, and then they must find each other before they can agree on anything.
    addresses: BTreeMap<NodeId, String>,
    pub(crate) duplicates: Duplicates,
    heartbeats: Heartbeats,
    pub(crate) time: NodeTime,
    leader_eligibility: LeaderEligibility,
}

#[derive(Clone, Copy, Debug)]
struct Link {
    is_up: bool,
    since: Instant,
    /// The peer's last clock on this connection.
    clock: Option<PeerClock>,
}

impl Peers {
    pub(crate) fn new(me: NodeId, now: Instant) -> Peers {
        Peers {
            me,
            started: now,
            links: BTreeMap::new(),
            members: BTreeMap::new(),
            addresses: BTreeMap::new(),
            duplicates: Duplicates::default(),
            heartbeats: Heartbeats::new(me),
            time: NodeTime::default(),
            leader_eligibility: LeaderEligibility::new(now),
        }
    }

    pub(crate) fn handle_link_up(&mut self, peer: NodeId, now: Instant) {
        self.links.insert(peer, Link { is_up: true, since: now, clock: None });
        self.note_heard(peer, now);
    }

    /// Returns whether the link was up.
    pub(crate) fn handle_link_down(&mut self, peer: NodeId, now: Instant) -> bool {
        if let Some(contact) = self.members.get_mut(&peer) {
            contact.monitor_from(now);
        }
        let before = self.links.insert(peer, Link { is_up: false, since: now, clock: None });
        before.is_some_and(|link| link.is_up)
    }

    /// Forgets the links of removed nodes, which get no more events, and returns these nodes.
    pub(crate) fn drop_removed(&mut self, control: &ControlState) -> Vec<NodeId> {
        let is_removed = |node: &NodeId, _: &mut Link| {
            control.nodes.get(node).is_some_and(|record| record.state == NodeState::Removed)
        };
        self.links.extract_if(.., is_removed).map(|(node, _)| node).collect()
    }

    pub(crate) fn is_linked(&self, node: NodeId) -> bool {
        self.links.get(&node).is_some_and(|link| link.is_up)
    }

    /// Whether the link to a node has been up for this long.
    pub(crate) fn is_linked_for(&self, node: NodeId, time: Duration, now: Instant) -> bool {
        self.links
            .get(&node)
            .is_some_and(|link| link.is_up && now.saturating_since(link.since) >= time)
    }

    pub(crate) fn linked(&self) -> Vec<NodeId> {
        self.links.iter().filter(|(_, link)| link.is_up).map(|(node, _)| *node).collect()
    }

    /// The linked nodes that are not degraded.
    pub(crate) fn able_to_lead(&self, now: Instant) -> Vec<NodeId> {
        self.links.keys().copied().filter(|node| self.can_lead(*node, now)).collect()
    }

    /// Sends a message to all linked nodes.
    fn send_to_all(&self, message: &PeerMessage, effects: &mut Effects) {
        effects.messages.extend(self.linked().into_iter().map(|peer| (peer, message.clone())));
    }
}
