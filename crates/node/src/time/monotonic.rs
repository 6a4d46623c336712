//! Bounds for the monotonic clocks of peers. They limit the age of stale reads.

use flotilla_types::Instant;
use std::ops::Range;

/// The monotonic clocks of two nodes differ in speed by less than one part in this many.
const CLOCK_DRIFT_MAX: u32 = 8;

/// What a peer's last answer to [`flotilla_protocol::message::LeaderCommits`] says about its
/// monotonic clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerClock {
    /// The peer's clock when it answered, and this node's clock when the answer arrived.
    clock: Instant,
    received: Instant,
    /// This node's clock when it sent the question. The peer sends everything after its answer
    /// later than that.
    asked: Instant,
}

impl PeerClock {
    /// The peer has read `clock` within `round_trip`, which is in the time of this node.
    pub(crate) fn new(clock: Instant, round_trip: Range<Instant>) -> PeerClock {
        PeerClock { clock, received: round_trip.end, asked: round_trip.start }
    }

    /// The peer's clock shows at least this now.
    pub(crate) fn lower_bound(self, now: Instant) -> Instant {
        let since = now.saturating_since(self.received);
        self.clock + (since - since / CLOCK_DRIFT_MAX)
    }

    /// The peer has sent its later messages after this time of this node.
    pub(crate) fn sent_after(self) -> Instant {
        self.asked
    }
}
