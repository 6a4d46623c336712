//! Finds the requests that have waited in a link (decision 97).
//!
//! When a cut ends, TCP delivers the old requests before any cancellation of them. Each has the
//! time at which it was sent. The two clocks differ by an unknown offset, so a request is compared
//! with the quickest recent message of its sender.

use super::Peers;
use flotilla_protocol::message::Stamp;
use flotilla_types::failure_detection::LINK_STALL_MIN;
use flotilla_types::{Instant, NodeId};
use std::time::Duration;

/// After two windows, a longer route or a drifting clock counts as usual.
const WINDOW: Duration = Duration::from_secs(1);
/// Each refusal allows so many times the wait, so that a link which stalls often still delivers.
const TOLERANCE_GROWTH: u32 = 4;

#[derive(Debug, Default)]
pub(super) struct Transit {
    last_arrival: Instant,
    /// The end of the last silence. A link that is merely full has none, and a refusal would only
    /// add to its load.
    resumed_at: Instant,
    /// The least nanoseconds from the sender's clock to this one, in the last two windows that had
    /// messages.
    quickest: [Option<i128>; 2],
    window_end: Instant,
}

fn nanos_between(sent_at: Instant, arrival: Instant) -> i128 {
    i128::from(arrival.as_nanos()) - i128::from(sent_at.as_nanos())
}

impl Transit {
    pub(super) fn note_arrival(&mut self, now: Instant) {
        if now >= self.last_arrival + LINK_STALL_MIN {
            self.resumed_at = now;
        }
        self.last_arrival = now;
    }

    pub(super) fn note_sent(&mut self, sent_at: Instant, now: Instant) {
        if now >= self.window_end {
            self.window_end = now + WINDOW;
            self.quickest = [None, self.quickest[0]];
        }
        let time = nanos_between(sent_at, now);
        self.quickest[0] = Some(self.quickest[0].map_or(time, |least| least.min(time)));
    }

    /// Whether the request was due long before the last silence ended.
    fn has_waited(&self, Stamp { sent_at, refusals }: Stamp) -> bool {
        let Some(usual) = self.quickest.into_iter().flatten().min() else { return false };
        let tolerance = LINK_STALL_MIN * TOLERANCE_GROWTH.saturating_pow(refusals.into());
        nanos_between(sent_at, self.resumed_at) - usual >= tolerance.as_nanos() as i128
    }
}

impl Peers {
    pub(crate) fn has_waited_in_link(&self, from: NodeId, stamp: Stamp) -> bool {
        self.members.get(&from).is_some_and(|contact| contact.transit.has_waited(stamp))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sender's clock is far ahead.
    fn arrive(link: &mut Transit, sent_ms: u64, arrival_ms: u64, refusals: u8) -> bool {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let sent_at = at(1_000_000 + sent_ms);
        link.note_arrival(at(arrival_ms));
        link.note_sent(sent_at, at(arrival_ms));
        link.has_waited(Stamp { sent_at, refusals })
    }

    #[test]
    fn cut_makes_requests_late_but_distance_and_idle_times_do_not() {
        let link = &mut Transit::default();
        assert!(!arrive(link, 0, 400, 0) && !arrive(link, 60_000, 60_400, 0));
        assert!(arrive(link, 60_100, 62_000, 0) && arrive(link, 61_300, 62_001, 0));
        assert!(!arrive(link, 61_300, 62_001, 1) && !arrive(link, 61_500, 62_002, 0));
    }

    #[test]
    fn full_link_refuses_nothing_and_a_longer_route_soon_counts_as_usual() {
        let link = &mut Transit::default();
        assert!((0..100).all(|step| !arrive(link, 10 * step, 100 * step, 0)));
        let link = &mut Transit::default();
        arrive(link, 0, 0, 0);
        let late = [1_000, 2_000, 3_000].map(|sent| arrive(link, sent, sent + 600, 0));
        assert_eq!(late, [true, false, false]);
    }
}
