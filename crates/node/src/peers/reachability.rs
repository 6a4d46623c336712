//! Which members this node reaches.
//!
//! A peer is reachable if the link is up, this node hears it, and it hears this node (`echoes`).
//! Silence is a sign of failure only in a peer that this node monitors (see `heartbeats`). Any
//! other peer is presumed to be reachable while its link is up. Reports make no such presumption.

use super::transit::Transit;
use super::{Link, Peers};
use crate::cluster_health::{JOIN_TIME, time_in_words};
use crate::peers::echoes::Echoes;
use crate::turn::effect::{Effects, Notice};
use flotilla_control::ControlState;
use flotilla_protocol::message::DegradedReason;
use flotilla_types::failure_detection::{DISTANT_ELECTION_TIME_MAX, PAUSE_MIN, SILENCE_MAX, TICK};
use flotilla_types::{IdMap, IdSet, Instant, NodeId};
use std::time::Duration;

/// When a member was last heard.
#[derive(Debug)]
pub(super) struct Contact {
    /// When it last sent something, or became a member.
    heard: Instant,
    /// Whether it ever sent something.
    is_known: bool,
    /// Whether its loss was logged.
    is_lost: bool,
    /// Since when this node expects messages from it.
    monitored_since: Option<Instant>,
    /// Whether it has sent nothing since the last probe.
    pub(super) owes_answer: bool,
    /// When this process learned of it.
    since: Instant,
    pub(super) echoes: Echoes,
    pub(super) transit: Transit,
}

impl Contact {
    fn new(now: Instant) -> Contact {
        Contact {
            heard: now,
            is_known: false,
            is_lost: false,
            monitored_since: Some(now),
            owes_answer: false,
            since: now,
            echoes: Echoes::default(),
            transit: Transit::default(),
        }
    }

    /// Expects messages from this moment on, unless they were expected earlier.
    pub(super) fn monitor_from(&mut self, start: Instant) {
        self.monitored_since = Some(self.monitored_since.map_or(start, |since| since.min(start)));
    }

    pub(super) fn stop_monitoring(&mut self) {
        self.monitored_since = None;
    }

    /// `None` unless it is monitored.
    fn silent_since(&self) -> Option<Instant> {
        Some(self.monitored_since?.max(self.heard))
    }

    pub(super) fn is_silent(&self, now: Instant) -> bool {
        self.silent_since().is_some_and(|since| now >= since + SILENCE_MAX)
    }

    fn was_just_heard(&self, now: Instant) -> bool {
        now.saturating_since(self.heard) < SILENCE_MAX
    }
}

impl Peers {
    /// Call this after each change of the control state. Returns whether other nodes count now.
    pub(crate) fn recount(&mut self, control: &ControlState, now: Instant) -> bool {
        let counted = control.counted_nodes();
        if counted == self.counted {
            return false;
        }
        self.time.set_counted(counted.clone(), self.me, now);
        self.counted = counted;
        true
    }

    /// The members that count wherever a rule needs most nodes. This node may be one of them.
    pub(crate) fn counted(&self) -> &IdSet<NodeId> {
        &self.counted
    }

    pub(crate) fn note_heard(&mut self, peer: NodeId, now: Instant) {
        let contact = self.members.entry(peer).or_insert_with(|| Contact::new(now));
        contact.heard = now;
        contact.is_known = true;
        contact.owes_answer = false;
        contact.transit.note_arrival(now);
    }

    /// Since when a member does not answer, whichever direction has failed.
    pub(crate) fn unreachable_since(&self, node: NodeId, now: Instant) -> Option<Instant> {
        if node == self.me {
            return None;
        }
        let Some(contact) = self.members.get(&node) else { return Some(self.started) };
        let down_since = match self.links.get(&node) {
            Some(link) => (!link.is_up).then_some(link.since),
            None => Some(contact.since),
        };
        let silent_since =
            contact.silent_since().filter(|_| down_since.is_some() || contact.is_silent(now));
        [down_since, silent_since, contact.echoes.unanswered_since].into_iter().flatten().min()
    }

    /// For how long a member has not answered; `None` if it answers.
    pub(crate) fn unreachable_for(&self, node: NodeId, now: Instant) -> Option<Duration> {
        self.unreachable_since(node, now).map(|since| now.saturating_since(since))
    }

    /// Like [`Peers::unreachable_for`], for the health of the cluster. Unless the control leader
    /// monitors the members for this node, a member must have been heard.
    pub(crate) fn unconfirmed_for(&self, node: NodeId, now: Instant) -> Option<Duration> {
        if let Some(time) = self.unreachable_for(node, now) {
            return Some(time);
        }
        let leader = self.time.relayed_by(now);
        let leader_answers = leader.is_some_and(|node| self.unreachable_since(node, now).is_none());
        let is_confirmed = leader_answers || self.members.get(&node)?.was_just_heard(now);
        if is_confirmed { None } else { Some(Duration::ZERO) }
    }

    /// Peers that fall silent together become unreachable up to one heartbeat apart.
    pub(crate) fn is_falling_silent(&self, node: NodeId, now: Instant) -> bool {
        self.members.get(&node).is_some_and(|peer| peer.is_silent(now + SILENCE_MAX / 2))
    }

    pub(crate) fn is_missed(&self, node: NodeId, now: Instant) -> bool {
        self.missed_since(node, now).is_some()
    }

    fn missed_since(&self, node: NodeId, now: Instant) -> Option<Instant> {
        self.unreachable_since(node, now).or(self.is_falling_silent(node, now).then_some(now))
    }

    /// Whether the link to a node that waits for a reply has broken or fallen silent since `began`.
    /// Such a node sends probes, so this one need not monitor it. Each refusal of its request
    /// allows a longer silence, so that a link which stalls often still delivers.
    pub(crate) fn was_lost_since(
        &self,
        node: NodeId,
        began: Instant,
        refusals: u8,
        now: Instant,
    ) -> bool {
        let has_broken = |link: &Link| link.since > began || (link.since == began && !link.is_up);
        if self.links.get(&node).is_some_and(has_broken) {
            return true;
        }
        if now < began + TICK {
            return false;
        }
        let silence_max = PAUSE_MIN * (1 + u32::from(refusals)) + 2 * self.latency_of(node);
        self.members.get(&node).is_some_and(|contact| now >= contact.heard + silence_max)
    }

    /// Call this with each tick. The loss of a peer counts as a fault until its groups can have
    /// elected other leaders, and for as long as this node reaches no quorum of some group.
    pub(crate) fn look_for_fault(&mut self, control: &ControlState, now: Instant) {
        if !self.members.keys().any(|node| self.is_missed(*node, now)) {
            return;
        }
        let lost_at = |node: &NodeId| {
            let is_planned =
                |at: &Instant| self.degraded(*node, *at) == Some(DegradedReason::ShuttingDown);
            self.missed_since(*node, now).filter(|at| !is_planned(at))
        };
        // A node without replicas, such as a new one, fails no request.
        let last_loss = self.counted.iter().filter_map(lost_at).max();
        if last_loss.is_some_and(|at| now < at + DISTANT_ELECTION_TIME_MAX)
            || !control.has_all_quorums(|node| !self.is_missed(node, now))
        {
            self.fault_seen_at = Some(now);
        }
    }

    /// Whether the last tick has seen a cut or a failover.
    pub(crate) fn sees_fault(&self, now: Instant) -> bool {
        self.fault_seen_at.is_some_and(|at| now <= at + TICK)
    }

    /// The last tick at which this node saw a cut or a failover.
    pub(crate) fn fault_seen_at(&self) -> Option<Instant> {
        self.fault_seen_at
    }

    /// Whether most links deliver seconds late, so that this node has old news.
    pub(crate) fn has_late_links(&self, now: Instant) -> bool {
        let monitored = || self.members.iter().filter(|(_, peer)| peer.monitored_since.is_some());
        let linked = || monitored().filter(|(node, _)| self.is_linked(**node));
        let late = linked().filter(|(_, peer)| !peer.echoes.round_trips.is_prompt(now)).count();
        monitored().count() > 1 && 2 * late > linked().count()
    }

    /// The links for a report: those that are broken, and the monitored ones that work.
    pub(crate) fn known_links(
        &self,
        control: &ControlState,
        now: Instant,
    ) -> IdMap<NodeId, Option<Duration>> {
        let works = |peer: &Contact| peer.monitored_since.is_some() && peer.was_just_heard(now);
        let mut links = IdMap::new();
        for (node, _) in control.members() {
            let broken_for = self.unreachable_for(node, now);
            if broken_for.is_some() || self.members.get(&node).is_some_and(works) {
                links.insert(node, broken_for);
            }
        }
        links
    }

    /// This process was paused, so the others only seem silent: their messages wait.
    pub(crate) fn handle_pause(&mut self, now: Instant) {
        self.time.drop_old_clocks(now);
        self.woke_at = Some(now);
        for (node, contact) in &mut self.members {
            if self.links.get(node).is_some_and(|link| link.is_up) {
                contact.heard = now;
            }
        }
    }

    /// Logs each member that is lost or back.
    pub(crate) fn watch(
        &mut self,
        control: &ControlState,
        is_quiet: bool,
        effects: &mut Effects,
        now: Instant,
    ) {
        let members: IdSet<NodeId> =
            control.members().map(|(node, _)| node).filter(|node| *node != self.me).collect();
        self.members.retain(|node, _| members.contains(node));
        for node in members {
            self.members.entry(node).or_insert_with(|| Contact::new(now));
            let silence = self.unreachable_for(node, now);
            let is_unreachable = silence.is_some();
            let is_linked = self.is_linked(node);
            let is_new_link = is_linked && !self.is_linked_for(node, SILENCE_MAX, now);
            let contact = self.members.get_mut(&node).expect("it was just added");
            let silence = silence.unwrap_or_default();
            let grace = if contact.is_known { SILENCE_MAX } else { JOIN_TIME };
            let line = if contact.is_lost && !is_unreachable {
                "is reachable again".to_owned()
            } else if !contact.is_lost && !is_new_link && silence >= grace {
                let why = match is_linked {
                    false => "no connection",
                    true if contact.is_silent(now) => "it sends nothing",
                    true => "it receives nothing from this node",
                };
                format!("has been unreachable for {}: {why}", time_in_words(silence))
            } else {
                continue;
            };
            contact.is_lost = is_unreachable;
            if !is_quiet {
                let name = control.name_of(node);
                effects.notices.push(Notice::warning(format!("node {name} {line}")).of_peer(name));
            }
        }
    }
}
