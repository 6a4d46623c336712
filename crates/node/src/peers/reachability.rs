//! Which members this node reaches.

use super::Peers;
use crate::cluster_health::{JOIN_TIME, time_in_words};
use crate::control::ControlState;
use crate::turn::effect::{Effects, Notice};
use flotilla_types::{Instant, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// A peer that sends nothing for this long is unreachable. Each sends its clock four times as
/// often.
pub(crate) const SILENCE_MAX: Duration = Duration::from_secs(1);

/// When a member was last heard.
#[derive(Debug)]
pub(super) struct Contact {
    /// When it last sent something, or became a member.
    pub(super) heard: Instant,
    /// Whether it ever sent something.
    pub(super) is_known: bool,
    /// Whether its loss was logged.
    pub(super) is_lost: bool,
}

impl Peers {
    pub(crate) fn note_heard(&mut self, peer: NodeId, now: Instant) {
        let contact = self.members.entry(peer).or_insert(Contact {
            heard: now,
            is_known: true,
            is_lost: false,
        });
        contact.heard = now;
        contact.is_known = true;
    }

    /// When a member was last heard, if it does not answer now.
    pub(crate) fn unreachable_since(&self, node: NodeId, now: Instant) -> Option<Instant> {
        if node == self.me {
            return None;
        }
        let heard = self.members.get(&node).map_or(self.started, |contact| contact.heard);
        let is_silent = now.saturating_since(heard) >= SILENCE_MAX;
        (is_silent || !self.is_linked(node)).then_some(heard)
    }

    /// For how long a member has not answered; `None` if it answers.
    pub(crate) fn unreachable_for(&self, node: NodeId, now: Instant) -> Option<Duration> {
        self.unreachable_since(node, now).map(|since| now.saturating_since(since))
    }

    /// This process was paused, so the others only seem silent: their messages wait.
    pub(crate) fn handle_pause(&mut self, now: Instant) {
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
        let members: BTreeSet<NodeId> =
            control.members().map(|(node, _)| node).filter(|node| *node != self.me).collect();
        self.members.retain(|node, _| members.contains(node));
        for node in members {
            let is_unreachable = self.unreachable_since(node, now).is_some();
            let is_linked = self.is_linked(node);
            let contact = self.members.entry(node).or_insert(Contact {
                heard: now,
                is_known: false,
                is_lost: false,
            });
            let silence = now.saturating_since(contact.heard);
            let grace = if contact.is_known { SILENCE_MAX } else { JOIN_TIME };
            let line = if contact.is_lost && !is_unreachable {
                "is reachable again".to_owned()
            } else if !contact.is_lost && is_unreachable && silence >= grace {
                let why = if is_linked { "it sends nothing" } else { "no connection" };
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
