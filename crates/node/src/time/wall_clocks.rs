//! The wall clocks that peers have sent to this node.
//!
//! Each is assumed to run like this node's monotonic clock until the next one arrives. So their
//! order changes only with a message, and reading the time needs no sorting.

use crate::turn::event::Now;
use flotilla_protocol::message::ClockSummary;
use flotilla_types::{IdMap, Instant, NodeId, Timestamp};
use std::time::Duration;

/// How long the clock of a peer is valid.
const FRESH_TIME: Duration = Duration::from_secs(3);
const NANOS_PER_MS: i128 = 1_000_000;

/// A peer's wall clock minus this node's monotonic clock, in nanoseconds.
type Offset = i128;

/// Invariant: `sorted` contains exactly the offsets of `peers`. `note` and `remove` assert that.
#[derive(Debug, Default)]
pub(super) struct WallClocks {
    /// Each with the time of its arrival.
    peers: IdMap<NodeId, (Offset, Instant)>,
    sorted: Vec<Offset>,
    /// This node does not count, so only the clocks of its peers have a rank.
    pub(super) omits_own: bool,
}

impl WallClocks {
    pub(super) fn note(&mut self, peer: NodeId, wall: Timestamp, now: Instant) {
        let offset = i128::from(wall.0) * NANOS_PER_MS - i128::from(now.as_nanos());
        if let Some((former, _)) = self.peers.insert(peer, (offset, now)) {
            remove(&mut self.sorted, former);
        }
        let place = self.sorted.partition_point(|other| *other < offset);
        self.sorted.insert(place, offset);
        assert_eq!(self.sorted.len(), self.peers.len(), "each peer has one offset");
    }

    /// Drops the clocks that are too old, and those of nodes that do not count.
    pub(super) fn expire(&mut self, counts: impl Fn(NodeId) -> bool, now: Instant) {
        let is_valid = |node, at| counts(node) && now.saturating_since(at) <= FRESH_TIME;
        for (_, (offset, _)) in self.peers.extract_if(|node, (_, at)| !is_valid(*node, *at)) {
            remove(&mut self.sorted, offset);
        }
    }

    /// The number of clocks, including this node's if it counts.
    pub(super) fn count(&self) -> usize {
        self.sorted.len() + usize::from(!self.omits_own)
    }

    fn median(&self, now: Now) -> Timestamp {
        self.nth((self.count() - 1) / 2, now)
    }

    /// `None` if fewer than `majority` clocks are known.
    pub(super) fn summary(&self, majority: usize, now: Now) -> Option<ClockSummary> {
        let others = self.count().checked_sub(majority)?;
        Some(ClockSummary {
            count: self.count() as u32,
            majority: majority as u32,
            reached: self.nth(others, now),
            not_passed: self.nth(majority - 1, now),
            median: self.median(now),
        })
    }

    /// The clock with `rank` earlier ones, including this node's if it counts.
    fn nth(&self, rank: usize, now: Now) -> Timestamp {
        let read = |offset: &Offset| {
            let ms = (offset + i128::from(now.instant.as_nanos())) / NANOS_PER_MS;
            ms.clamp(0, u64::MAX.into()) as u64
        };
        if self.omits_own {
            return Timestamp(read(&self.sorted[rank]));
        }
        // This node's clock has the rank if it is between these two. Otherwise the nearer one has.
        let (earlier, later) = self.sorted.split_at(rank);
        let min = earlier.last().map_or(0, read);
        let max = later.first().map_or(u64::MAX, read);
        Timestamp(now.wall.0.clamp(min, max))
    }
}

fn remove(sorted: &mut Vec<Offset>, offset: Offset) {
    let place = sorted.binary_search(&offset).expect("each peer's offset is listed");
    sorted.remove(place);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    proptest! {
        #[test]
        fn ranks_match_a_sorted_list(
            messages in prop::collection::vec((0u64..6, 0u64..9_000), 0..20),
            own in 0u64..12_000,
        ) {
            let mut clocks = WallClocks::default();
            let mut model = BTreeMap::new();
            for (second, (peer, wall)) in (0..).zip(messages) {
                let now = Now { wall: Timestamp(own), ..at(second) };
                clocks.note(NodeId(peer), Timestamp(wall), now.instant);
                clocks.expire(|_| true, now.instant);
                model.insert(peer, (wall, second));
                model.retain(|_, (_, sent)| second - *sent <= 3);
                let peers = model.values().map(|(wall, sent)| wall + (second - sent) * 1_000);
                let mut expected: Vec<u64> = peers.chain([own]).collect();
                expected.sort_unstable();
                let found = (0..clocks.count()).map(|rank| clocks.nth(rank, now).0);
                prop_assert_eq!(found.collect::<Vec<_>>(), expected);
            }
        }
    }
}
