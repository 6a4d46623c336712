//! The other nodes as this one sees them: links, addresses, clocks, and whether they can lead.
//!
//! [`Peers`] knows which nodes are reachable, which ones can lead, and what time it is.

mod clock;
mod duplicates;
mod former_time;
mod leader_eligibility;
mod reachability;

use crate::control::{ControlState, NodeState};
use crate::protocol::access::TokenHash;
use crate::protocol::message::{DegradedReason, PeerMessage};
use crate::protocol::request::NodeProfile;
use crate::turn::effect::{Effects, Notice, PeerAddress, PeerList};
use crate::turn::event::Now;
use clock::{Clock, FALL_BACK_MS_MAX};
use duplicates::Duplicates;
use flotilla_types::{GroupId, Instant, NodeId, Timestamp};
use former_time::{SteadyTime, TokenTimes};
use leader_eligibility::LeaderEligibility;
pub(crate) use leader_eligibility::Signs;
use reachability::Contact;
pub(crate) use reachability::SILENCE_MAX;
use std::collections::BTreeMap;
use std::time::Duration;

/// The monotonic clocks of two nodes differ in speed by less than one part in this many.
const CLOCK_DRIFT_MAX: u32 = 8;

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
    clock: Clock,
    steady_time: SteadyTime,
    token_times: TokenTimes,
    leader_eligibility: LeaderEligibility,
}

#[derive(Clone, Copy, Debug)]
struct Link {
    is_up: bool,
    since: Instant,
    /// The peer's last clock on this connection.
    clock: Option<PeerClock>,
}

/// What a peer's last answer to [`crate::protocol::message::LeaderCommits`] says about its
/// monotonic clock.
#[derive(Clone, Copy, Debug)]
struct PeerClock {
    /// The peer's clock when it answered, and this node's clock when the answer arrived.
    clock: Instant,
    received: Instant,
    /// This node's clock when it sent the question. The peer sends everything after its answer
    /// later than that.
    asked: Instant,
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
            clock: Clock::default(),
            steady_time: SteadyTime::default(),
            token_times: TokenTimes::default(),
            leader_eligibility: LeaderEligibility::new(now),
        }
    }

    // ---- links ----

    pub(crate) fn handle_link_up(&mut self, peer: NodeId, now: Instant) {
        self.links.insert(peer, Link { is_up: true, since: now, clock: None });
        self.note_heard(peer, now);
    }

    /// Returns whether the link was up.
    pub(crate) fn handle_link_down(&mut self, peer: NodeId, now: Instant) -> bool {
        self.links
            .insert(peer, Link { is_up: false, since: now, clock: None })
            .is_some_and(|link| link.is_up)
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

    // ---- addresses ----

    /// The other members and their addresses.
    pub(crate) fn list(&self, control: &ControlState) -> PeerList {
        let others = control.members().filter(|(node, _)| *node != self.me);
        let address = |node: NodeId, profile: &NodeProfile| PeerAddress {
            address: self.addresses.get(&node).unwrap_or(&profile.peer).clone(),
            security: profile.security.clone(),
        };
        PeerList {
            linked: others.map(|(node, record)| (node, address(node, &record.profile))).collect(),
            removed: control
                .nodes
                .iter()
                .filter(|(_, r)| r.state == NodeState::Removed)
                .map(|(node, _)| *node)
                .collect(),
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

    /// The addresses that a peer reports count for nodes that are not reached.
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

    // ---- clocks ----

    /// The time for an entry that is proposed now. 0, which changes no shard's clock, if the time
    /// is not known.
    pub(crate) fn time(&self, control: &ControlState, now: Now) -> Timestamp {
        self.clock.time(now, clocks_needed(control)).unwrap_or(Timestamp(0))
    }

    /// Advances the time. Call this with each tick.
    pub(crate) fn advance_time(&mut self, control: &ControlState, now: Now) {
        let before = self.clock.recorded(now);
        self.clock.advance(now, clocks_needed(control));
        let Some(time) = self.clock.recorded(now) else { return };
        self.steady_time.follow(time, now);
        self.token_times.forget_unlisted(control);
        if let Some(former) = before
            && former.0.saturating_sub(time.0) > FALL_BACK_MS_MAX
        {
            self.token_times.note_return(former, control, now);
        }
    }

    /// What the time would be if it had not returned to clocks that may be wrong.
    pub(crate) fn former_time(&self, now: Now) -> Option<Timestamp> {
        self.steady_time.ahead(now)
    }

    /// What the time would be if it had never returned since the token got its deadline.
    pub(crate) fn former_time_of(&self, token: TokenHash, now: Now) -> Option<Timestamp> {
        self.token_times.time_of(token, now)
    }

    /// Sends this node's wall clock to the peers. Call this several times a second.
    pub(crate) fn send_clock(&mut self, control: &ControlState, effects: &mut Effects, now: Now) {
        self.clock.retain(|node| control.node_record(node).is_some());
        self.send_to_all(&PeerMessage::Clock { wall: now.wall }, effects);
    }

    pub(crate) fn handle_clock(&mut self, from: NodeId, wall: Timestamp, now: Now) {
        self.clock.note(from, wall, now.instant);
    }

    /// A peer answered with its monotonic clock.
    pub(crate) fn handle_monotonic_clock(
        &mut self,
        from: NodeId,
        asked: Instant,
        clock: Instant,
        now: Instant,
    ) {
        if let Some(link) = self.links.get_mut(&from) {
            link.clock = Some(PeerClock { clock, received: now, asked });
        }
    }

    /// What the monotonic clock of a linked peer shows now at least; zero if that is not known.
    /// `None`: it is not linked.
    pub(crate) fn monotonic_clock_of(&self, node: NodeId, now: Instant) -> Option<Instant> {
        let link = self.links.get(&node).filter(|link| link.is_up)?;
        let at_least = |clock: PeerClock| {
            let since = now.saturating_since(clock.received);
            clock.clock + (since - since / CLOCK_DRIFT_MAX)
        };
        Some(link.clock.map_or(Instant::ZERO, at_least))
    }

    /// A moment of this node's clock after which a message that arrives from the peer now was sent.
    pub(crate) fn sent_after(&self, from: NodeId) -> Option<Instant> {
        self.links.get(&from)?.clock.map(|clock| clock.asked)
    }

    // ---- leader eligibility ----

    /// See [`LeaderEligibility::has_busy_disk`].
    pub(crate) fn has_busy_disk(&self) -> bool {
        self.leader_eligibility.has_busy_disk()
    }

    /// Whether a peer is linked and not degraded.
    pub(crate) fn can_lead(&self, node: NodeId, now: Instant) -> bool {
        self.is_linked(node) && self.leader_eligibility.peer(node, now).is_none()
    }

    /// Why a node should not lead. For this node: as of the last tick.
    pub(crate) fn degraded(&self, node: NodeId, now: Instant) -> Option<DegradedReason> {
        if node == self.me {
            self.leader_eligibility.own()
        } else {
            self.leader_eligibility.peer(node, now)
        }
    }

    pub(crate) fn handle_degraded(&mut self, from: NodeId, reason: DegradedReason, now: Instant) {
        self.leader_eligibility.note_peer(from, reason, now);
    }

    /// Checks whether this node should lead, and notifies the peers if not. Call this with each
    /// tick.
    pub(crate) fn watch_own_health(&mut self, signs: Signs, effects: &mut Effects, now: Now) {
        let offset_ms = self.clock.offset_ms(now);
        let (before, is_due) = self.leader_eligibility.watch(signs, offset_ms, now.instant);
        let reason = self.leader_eligibility.own();
        match (before, reason) {
            (_, Some(DegradedReason::ShuttingDown)) => {}
            (_, Some(reason)) if before != Some(reason) => {
                let detail = match offset_ms {
                    Some(offset) if reason == DegradedReason::WrongClock => {
                        format!(
                            " ({offset:+} ms from the median of all nodes): check its NTP service"
                        )
                    }
                    _ => String::new(),
                };
                let line = format!(
                    "this node hands its leaderships over to other nodes: it {}{detail}",
                    reason.in_words()
                );
                effects.notices.push(Notice::warning(line));
            }
            (Some(_), None) => effects.notices.push(Notice::info("this node can lead again")),
            _ => {}
        }
        if let Some(reason) = reason.filter(|_| is_due) {
            self.send_to_all(&PeerMessage::Degraded { reason }, effects);
        }
    }
}

fn clocks_needed(control: &ControlState) -> clock::Needed {
    let voters = control.groups.get(&GroupId::CONTROL).map_or(1, |record| record.voters.len());
    clock::Needed { majority: control.members().count() / 2 + 1, quorum: voters / 2 + 1 }
}
