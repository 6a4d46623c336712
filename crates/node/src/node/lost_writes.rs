//! Detects that this node has lost writes (decision 65).
//!
//! A bad sector, a missing segment and copied files show at the start. A restored disk shows only
//! to the peers, and so does a machine that was reverted with its memory. Each node tells its
//! partners where its log ends, and they repeat that on each new link. Until a peer has done so,
//! the replicas here do not work with it.

use super::Node;
use crate::turn::Context;
use flotilla_protocol::message::{LogEnds, LogPosition, PeerMessage};
use flotilla_storage::log::{LogEnd, Recovered, Tail};
use flotilla_types::{IdMap, NodeId, planted_bug};
use std::collections::BTreeSet;

/// For each peer. Beyond this, the oldest end counts as confirmed.
const UNCONFIRMED_MAX: usize = 64;

/// Why the files may lack writes of an earlier process, if they may.
pub(super) fn find_in_files(recovered: &Recovered, cx: &Context) -> Option<String> {
    if let Tail::BadSector { file, offset } = &recovered.tail {
        return Some(format!("the Raft log ends in a damaged sector ({file} at byte {offset})"));
    }
    if let Tail::MissingSegment { file } = &recovered.tail {
        return Some(format!(
            "the newest file of the Raft log is missing ({file}; do not put it back now)"
        ));
    }
    planted_bug!(
        cx,
        TornIsUnsure,
        if recovered.tail == Tail::Torn {
            return Some("the last write is torn".to_owned());
        }
    );
    if recovered.is_copy {
        return Some("its files are a copy (the log has another inode or birth time)".to_owned());
    }
    recovered.is_unsure.then(|| "it was still unsure when it last stopped".to_owned())
}

/// The ends of the logs, as this node and its peers have told each other.
#[derive(Debug)]
pub(super) struct KnownEnds {
    synced: LogPosition,
    /// The end when a peer was last heard. A reverted machine hears nothing on its old links, so it
    /// announces no new end that could hide the lost one.
    to_send: LogPosition,
    /// Whether the process started with a log, which may lack writes.
    awaits_peers: bool,
    /// The peers that have said what they remember of earlier processes.
    heard: IdMap<NodeId, Exchange>,
}

#[derive(Debug, Default)]
struct Exchange {
    received: LogPosition,
    sent: Option<LogPosition>,
    /// The highest end that this process has started with, or heard back from the peer.
    confirmed: LogPosition,
    /// The later ends that it has sent. The highest one alone would hide a revert, because the log
    /// can grow past the lost end before the node notices that its links are broken.
    unconfirmed: BTreeSet<LogPosition>,
    /// The peer has not said yet on the present link what it remembers.
    is_awaited: bool,
}

impl Exchange {
    fn note_sent(&mut self, end: LogPosition) {
        self.sent = Some(end);
        self.unconfirmed.insert(end);
        if self.unconfirmed.len() > UNCONFIRMED_MAX
            && let Some(&oldest) = self.unconfirmed.first()
        {
            self.confirm(oldest);
        }
    }

    fn confirm(&mut self, end: LogPosition) {
        self.confirmed = self.confirmed.max(end);
        self.unconfirmed.retain(|sent| *sent > self.confirmed);
    }

    fn may_have_sent(&self, end: LogPosition) -> bool {
        end <= self.confirmed || self.unconfirmed.contains(&end)
    }
}

fn position(end: LogEnd) -> LogPosition {
    LogPosition { segment: end.segment, offset: end.offset }
}

impl KnownEnds {
    pub(super) fn new(cx: &Context) -> KnownEnds {
        let log = cx.config.log_at_start;
        let synced = log.map_or_default(|log| position(log.end));
        KnownEnds { synced, to_send: synced, awaits_peers: log.is_some(), heard: IdMap::new() }
    }

    pub(super) fn note_synced(&mut self, end: LogEnd) {
        self.synced = position(end);
    }

    /// Call this after handling messages of a peer.
    pub(super) fn note_heard(&mut self) {
        self.to_send = self.synced;
    }

    /// Why this node may have lost writes, according to a peer's first [`LogEnds`].
    fn find_loss(&self, peer: NodeId, ends: &LogEnds, cx: &Context) -> Option<String> {
        if ends.remembered > position(cx.config.log_at_start?.end) {
            return Some(format!(
                "{} remembers a later end of its Raft log",
                cx.control.name_of(peer)
            ));
        }
        // These files do not show whether they are a copy, but the peer knows of later ones.
        let has_missed_upgrade = cx.control.has_early_logs() && !ends.expects_early_log;
        has_missed_upgrade.then(|| "its files are from before the end of the upgrade".to_owned())
    }

    /// Whether the peer may still reveal that this node has lost writes.
    pub(super) fn awaits(&self, peer: NodeId) -> bool {
        self.heard.get(&peer).map_or(self.awaits_peers, |exchange| exchange.is_awaited)
    }

    pub(super) fn handle_link_up(&mut self, peer: NodeId) {
        if let Some(exchange) = self.heard.get_mut(&peer) {
            exchange.is_awaited = true;
            exchange.sent = None;
        }
    }
}

impl Node {
    /// The first write starts a segment that shows whether it is a copy. A node without replicas
    /// would write nothing.
    pub(super) fn begin_log_format(&mut self) {
        let is_plain = self.cx.config.log_at_start.is_some_and(|log| !log.has_sector_checksums);
        if is_plain {
            self.save_control();
        }
    }

    pub(super) fn send_log_ends(&mut self, peer: NodeId) {
        let expects_early_log = self.cx.control.may_have_early_log(peer);
        let mut ends = LogEnds { is_question: true, expects_early_log, ..LogEnds::default() };
        if let Some(exchange) = self.known_ends.heard.get_mut(&peer) {
            // The peer must keep its evidence until the log here has the mark.
            if !exchange.is_awaited && !self.shards.is_unsure_mark_unsynced() {
                exchange.note_sent(self.known_ends.to_send);
            }
            ends = LogEnds {
                own: exchange.sent,
                remembered: exchange.received,
                is_question: exchange.is_awaited,
                expects_early_log,
            };
        }
        self.turn.send(peer, PeerMessage::LogEnds(ends));
    }

    /// Repeats open questions, and updates the nodes that share a group with this one.
    pub(super) fn announce_log_end(&mut self) {
        let partners = self.shards.member_nodes();
        for peer in self.cx.peers.linked() {
            let sent = self.known_ends.heard.get(&peer).and_then(|exchange| exchange.sent);
            if sent.is_none_or(|sent| sent != self.known_ends.to_send && partners.contains(&peer)) {
                self.send_log_ends(peer);
            }
        }
    }

    pub(super) fn handle_log_ends(&mut self, from: NodeId, ends: LogEnds) {
        let Node { cx, turn, shards, known_ends, .. } = self;
        let start = cx.config.log_at_start.map_or_default(|log| position(log.end));
        match known_ends.heard.get(&from) {
            None if let Some(reason) = known_ends.find_loss(from, &ends, cx) => {
                shards.become_unsure(&reason, cx, turn);
            }
            Some(exchange) if !exchange.may_have_sent(ends.remembered) => {
                let name = cx.control.name_of(from);
                let reason = format!("its machine was reverted ({name} remembers a later state)");
                shards.become_unsure_again(&reason, cx, turn);
            }
            _ => {}
        }
        known_ends.to_send = known_ends.synced;
        let exchange = known_ends.heard.entry(from).or_default();
        exchange.confirm(ends.remembered.max(start));
        exchange.is_awaited = false;
        if let Some(end) = ends.own {
            exchange.received = end;
        }
        if ends.is_question {
            self.send_log_ends(from);
        }
    }

    /// The term in a forwarded read confirms the leader, like a message of a replica.
    pub(super) fn withhold_unchecked_terms(&mut self) {
        for (peer, message) in &mut self.turn.effects.messages {
            if let PeerMessage::Forward(forward) = message
                && self.known_ends.awaits(*peer)
            {
                forward.term = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LogAtStart;
    use crate::fixtures::context;

    fn at(segment: u64) -> LogPosition {
        LogPosition { segment, offset: 0 }
    }

    #[test]
    fn writes_after_a_revert_do_not_hide_the_lost_end() {
        let mut exchange = Exchange::default();
        exchange.note_sent(at(1));
        exchange.note_sent(at(3));
        assert_eq!(
            [1, 2, 3, 4].map(|end| exchange.may_have_sent(at(end))),
            [true, false, true, false]
        );
    }

    #[test]
    fn early_log_is_outdated_only_if_a_peer_knows_of_a_later_one() {
        let mut cx = context();
        let end = LogEnd { segment: 1, offset: 0 };
        cx.config.log_at_start = Some(LogAtStart { has_sector_checksums: false, end });
        for (level, expects_early_log, is_outdated) in
            [(2, true, false), (2, false, true), (3, false, false)]
        {
            cx.control.format_level = level;
            let ends = LogEnds { expects_early_log, ..LogEnds::default() };
            assert_eq!(KnownEnds::new(&cx).find_loss(NodeId(2), &ends, &cx).is_some(), is_outdated);
        }
    }

    #[test]
    fn silent_peer_may_remember_any_sent_end() {
        let mut exchange = Exchange::default();
        for end in 1..200 {
            exchange.note_sent(at(end));
        }
        assert_eq!(exchange.unconfirmed.len(), UNCONFIRMED_MAX);
        assert!((1..200).all(|end| exchange.may_have_sent(at(end))));
    }
}
