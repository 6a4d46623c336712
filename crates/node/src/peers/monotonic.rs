//! Bounds for the monotonic clocks of peers. They limit the age of stale reads.

use super::Peers;
use flotilla_types::{Instant, NodeId};

/// The monotonic clocks of two nodes differ in speed by less than one part in this many.
const CLOCK_DRIFT_MAX: u32 = 8;

/// What a peer's last answer to [`crate::protocol::message::LeaderCommits`] says about its
/// monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerClock {
    /// The peer's clock when it answered, and this node's clock when the answer arrived.
    clock: Instant,
    received: Instant,
    /// This node's clock when it sent the question. The peer sends everything after its answer
    /// later than that.
    asked: Instant,
}

impl Peers {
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
}
