//! The content of heartbeats: whether a link works in both directions, and how long it takes
//! (decision 86). Each direction is a connection of its own, so hearing a peer proves little.

use super::Peers;
use super::round_trips::RoundTrips;
use crate::turn::event::Now;
use bytes::Bytes;
use flotilla_protocol::heartbeat::{Echo, Heartbeat};
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::probes::Micros;
use flotilla_types::failure_detection::SILENCE_MAX;
use flotilla_types::{Instant, NodeId};

/// With a wrong MTU, this blocks a new connection before anything relies on it.
const PADDING: &[u8] = &[0; 16 << 10];

/// What the heartbeats of one peer have shown.
#[derive(Debug, Default)]
pub(super) struct Echoes {
    /// The time in its last heartbeat and the arrival, until they are echoed.
    received: Option<(Instant, Instant)>,
    /// Set while it does not hear this node, or has not answered on a new connection.
    pub(super) unanswered_since: Option<Instant>,
    pub(super) round_trips: RoundTrips,
    /// Its own figures, as in [`Heartbeat`].
    pub(super) round_trip_max: Option<Micros>,
    pub(super) sync: Micros,
}

impl Echoes {
    pub(super) fn handle_link_down(&mut self) {
        self.received = None;
    }
}

impl Peers {
    /// A link is up. Returns its first heartbeat.
    pub(crate) fn greet(&mut self, peer: NodeId, now: Now) -> PeerMessage {
        let missed_since = self.unreachable_since(peer, now.instant);
        self.handle_link_up(peer, now.instant);
        let contact = self.members.get_mut(&peer).expect("it was just heard");
        contact.echoes.unanswered_since = missed_since;
        let padding = Bytes::from_static(PADDING);
        PeerMessage::Heartbeat(Heartbeat { needs_reply: true, padding, ..self.echo(peer, now) })
    }

    pub(super) fn heartbeat(&mut self, peer: NodeId, needs_reply: bool, now: Now) -> PeerMessage {
        PeerMessage::Heartbeat(Heartbeat { needs_reply, ..self.echo(peer, now) })
    }

    fn echo(&mut self, peer: NodeId, now: Now) -> Heartbeat {
        let contact = self.members.get_mut(&peer);
        let hears_receiver = contact.as_ref().is_none_or(|one| !one.is_silent(now.instant));
        let received = contact.and_then(|contact| contact.echoes.received.take());
        Heartbeat {
            wall: now.wall,
            needs_reply: false,
            sent_at: now.instant,
            echo: received
                .map(|(sent_at, at)| Echo { sent_at, held: Micros::of(now.instant - at) }),
            hears_receiver,
            round_trip_max: self.probes.round_trip_max.unwrap_or(Micros::MAX),
            sync: self.probes().unwrap_or_default().machine.sync,
            padding: Bytes::new(),
        }
    }

    /// Returns the answer, if it needs one.
    pub(crate) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        heartbeat: &Heartbeat,
        now: Now,
    ) -> Option<PeerMessage> {
        let contact = self.members.get_mut(&from)?;
        contact.transit.note_sent(heartbeat.sent_at, now.instant);
        let echoes = &mut contact.echoes;
        echoes.received = Some((heartbeat.sent_at, now.instant));
        echoes.round_trip_max = Some(heartbeat.round_trip_max);
        echoes.sync = heartbeat.sync;
        let link = self.links.get(&from).filter(|link| link.is_up)?;
        let has_just_woken = self.woke_at.is_some_and(|at| now.instant < at + SILENCE_MAX);
        if let Some(Echo { sent_at, held }) = heartbeat.echo
            && (link.since..=now.instant).contains(&sent_at)
        {
            echoes.unanswered_since = None;
            let round_trip = (now.instant - sent_at).saturating_sub(held.duration());
            echoes.round_trips.note(Micros::of(round_trip), now.instant);
        } else if !heartbeat.hears_receiver && !has_just_woken {
            echoes.unanswered_since.get_or_insert(now.instant.saturating_sub(SILENCE_MAX));
        }
        heartbeat.needs_reply.then(|| PeerMessage::Heartbeat(self.echo(from, now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;

    const IDS: [NodeId; 2] = [NodeId(1), NodeId(2)];

    fn receive(
        to: &mut Peers,
        from: NodeId,
        message: PeerMessage,
        seconds: u64,
    ) -> Option<PeerMessage> {
        let PeerMessage::Heartbeat(heartbeat) = message else { panic!("{message:?}") };
        to.note_heard(from, at(seconds).instant);
        to.handle_heartbeat(from, &heartbeat, at(seconds))
    }

    #[test]
    fn link_counts_from_its_first_echo_until_nothing_arrives() {
        let [mut one, mut two] = IDS.map(|id| Peers::new(id, at(0).instant));
        let greeting = one.greet(IDS[1], at(5));
        assert!(greeting.encoded_bytes_about() > 9_000, "it must not fit into one packet");
        receive(&mut one, IDS[1], two.greet(IDS[0], at(5)), 5);
        assert_eq!(one.unreachable_since(IDS[1], at(5).instant), Some(at(0).instant));

        receive(&mut one, IDS[1], receive(&mut two, IDS[0], greeting, 5).unwrap(), 5);
        assert_eq!(one.unreachable_since(IDS[1], at(5).instant), None);

        // No heartbeat arrives, but until second 20, parts of a large value do.
        two.note_heard(IDS[0], at(20).instant);
        for (seconds, since) in [(20, None), (21, Some(at(20).instant))] {
            receive(&mut one, IDS[1], two.heartbeat(IDS[0], false, at(seconds)), seconds);
            assert_eq!(one.unreachable_since(IDS[1], at(seconds).instant), since);
        }
    }
}
