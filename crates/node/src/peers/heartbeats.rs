//! Which peers get heartbeats, and which ones this node monitors (decision 41).
//!
//! Two nodes are *partners* if they share a Raft group, or if one leads the control group. Only
//! partners exchange heartbeats, so the traffic of a node does not grow with the cluster. A node
//! also monitors:
//!
//! - peers from which it awaits a reply;
//! - peers that the control leader reports as unreachable;
//! - one other peer per second, to find broken links;
//! - all peers, while the control leader does not send it the time.
//!
//! A monitored peer that sends no heartbeats gets probes, which it answers. So two nodes need not
//! agree on whether they are partners.

use super::Peers;
use crate::turn::effect::Effects;
use crate::turn::event::Now;
use flotilla_protocol::message::PeerMessage;
use flotilla_types::failure_detection::{PROBE_AFTER, SILENCE_MAX};
use flotilla_types::{IdSet, Instant, NodeId};
use std::time::Duration;

/// The time between two probes of links that are not monitored.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How often the control leader repeats its list of unreachable members, unless it is empty.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// How long that list is valid.
const LIST_TIME: Duration = Duration::from_secs(3);

/// The partners that follow from this node's replicas.
pub(crate) enum Partners {
    /// This node leads the control group.
    All,
    Only(IdSet<NodeId>),
}

#[derive(Debug)]
pub(super) struct Heartbeats {
    last_sampled: NodeId,
    next_sample: Instant,
    /// The control leader's last list of unreachable members, which may be this node's.
    listed: IdSet<NodeId>,
    listed_at: Instant,
}

impl Heartbeats {
    pub(super) fn new(me: NodeId) -> Heartbeats {
        // Each node starts with another peer.
        Heartbeats {
            last_sampled: me,
            next_sample: Instant::ZERO,
            listed: IdSet::new(),
            listed_at: Instant::ZERO,
        }
    }

    fn is_listed(&self, node: NodeId, now: Instant) -> bool {
        now < self.listed_at + LIST_TIME && self.listed.contains(&node)
    }

    /// Returns the next of the sorted `peers`, if a sample is due.
    fn take_sample(&mut self, peers: &[NodeId], now: Instant) -> Option<NodeId> {
        if now < self.next_sample {
            return None;
        }
        let next = peers.iter().find(|peer| **peer > self.last_sampled).or(peers.first())?;
        self.last_sampled = *next;
        self.next_sample = now + SAMPLE_INTERVAL;
        Some(*next)
    }
}

impl Peers {
    /// The control leader's answer to a report.
    pub(crate) fn cluster_time(&self, report_at: Instant, now: Now) -> Option<PeerMessage> {
        let clocks = self.time.summary(now)?;
        Some(PeerMessage::ClusterTime { report_at, clocks })
    }

    /// Sends heartbeats and probes. `awaited` yields the peers that owe this node a reply.
    pub(crate) fn send_heartbeats(
        &mut self,
        partners: &Partners,
        awaited: impl Iterator<Item = NodeId>,
        effects: &mut Effects,
        now: Now,
    ) {
        let leader = self.time.relayed_by(now.instant);
        let (partners, others): (Vec<_>, Vec<_>) =
            self.linked().into_iter().partition(|peer| match partners {
                Partners::All => true,
                Partners::Only(nodes) => nodes.contains(peer) || leader == Some(*peer),
            });
        for peer in partners {
            let needs_reply = self.monitor(peer, now);
            effects.messages.push((peer, self.heartbeat(peer, needs_reply, now)));
        }
        if others.is_empty() {
            return;
        }

        let awaited: IdSet<NodeId> = awaited.collect();
        let sample = self.heartbeats.take_sample(&others, now.instant);
        for peer in others {
            let Some(contact) = self.members.get_mut(&peer) else { continue };
            let is_monitored = leader.is_none()
                || contact.owes_answer
                || contact.echoes.unanswered_since.is_some()
                || awaited.contains(&peer)
                || sample == Some(peer)
                || self.heartbeats.is_listed(peer, now.instant);
            if !is_monitored {
                contact.stop_monitoring();
            } else if self.monitor(peer, now) {
                effects.messages.push((peer, self.heartbeat(peer, true, now)));
            }
        }
    }

    /// Asks all peers for a heartbeat at once.
    #[cold]
    pub(crate) fn ask_for_clocks(&mut self, effects: &mut Effects, now: Now) {
        for peer in self.linked() {
            effects.messages.push((peer, self.heartbeat(peer, true, now)));
        }
    }

    /// Expects messages from a peer. Returns whether it must be asked for a heartbeat.
    fn monitor(&mut self, peer: NodeId, now: Now) -> bool {
        let Some(contact) = self.members.get_mut(&peer) else { return false };
        contact.monitor_from(now.instant);
        let is_overdue =
            self.time.received_at(peer).is_none_or(|at| now.instant >= at + PROBE_AFTER);
        contact.owes_answer |= is_overdue;
        is_overdue || contact.echoes.unanswered_since.is_some()
    }

    /// Notifies all peers of the members that this node does not reach. The control leader calls
    /// this with each tick, so that all nodes notice a failure when its partners do.
    pub(crate) fn announce_unreachable(&mut self, effects: &mut Effects, now: Instant) {
        let is_silent = |node: &NodeId| self.unreachable_for(*node, now) >= Some(SILENCE_MAX);
        let silent: IdSet<NodeId> = self.members.keys().copied().filter(is_silent).collect();
        let has_grown = !silent.is_subset(&self.heartbeats.listed);
        let is_due = !silent.is_empty() && now >= self.heartbeats.listed_at + LIST_INTERVAL;
        if has_grown || is_due {
            self.send_to_all(&PeerMessage::Unreachable(silent.iter().copied().collect()), effects);
            self.heartbeats.listed_at = now;
        }
        self.heartbeats.listed = silent;
    }

    /// The control leader has not heard these nodes for [`SILENCE_MAX`]. Unless this node has, they
    /// are unreachable until they answer a probe.
    pub(crate) fn handle_unreachable(
        &mut self,
        nodes: Vec<NodeId>,
        effects: &mut Effects,
        now: Now,
    ) {
        for node in &nodes {
            let Some(contact) = self.members.get_mut(node) else { continue };
            contact.monitor_from(now.instant.saturating_sub(SILENCE_MAX));
            if self.is_linked(*node) && self.monitor(*node, now) {
                effects.messages.push((*node, self.heartbeat(*node, true, now)));
            }
        }
        self.heartbeats.listed = nodes.into_iter().collect();
        self.heartbeats.listed_at = now.instant;
    }
}
