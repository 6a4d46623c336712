//! The time: the latest one that the wall clocks of most counted nodes have reached (decisions 11
//! and 96). If all answer, that is their median. So a minority of fast clocks cannot advance it.
//!
//! Heartbeats carry the wall clock. The control leader gets those of all nodes, and answers each
//! report with a summary. A node uses that summary if it is based on more clocks than its own.
//!
//! Without a majority, or if the time falls back, it continues with the monotonic clock. It never
//! stops: otherwise it would leap later, and keys written meanwhile would expire early. A node that
//! has just started has no time to continue. It waits for clocks that show the time whichever
//! minority of them is wrong, and accepts no write that needs the time until then (decision 67).
//!
//! A heartbeat that was delayed looks like a clock that is behind. So the time follows a small step
//! back only after two seconds, and a large one if a majority shows it for five seconds.

use super::wall_clocks::WallClocks;
use crate::turn::event::Now;
use flotilla_protocol::message::ClockSummary;
use flotilla_types::{Instant, NodeId, Timestamp};
use std::time::Duration;

/// How long a summary of the control leader is valid, from the report that it answers.
const RELAYED_TIME: Duration = Duration::from_millis(1_500);
/// A summary is behind by the time that it took to arrive. So a slower answer is ignored.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(500);
/// A time that falls back by more is ignored, until a majority has shown it for [`RETURN_AFTER`].
pub(super) const FALL_BACK_MS_MAX: u64 = 1_000;
const RETURN_AFTER: Duration = Duration::from_secs(5);
/// A smaller step back is followed after this time, in which prompt heartbeats would refute it.
const FOLLOW_AFTER: Duration = Duration::from_secs(2);
/// Two clocks that differ do not show which one is wrong.
const JUDGES_MIN: usize = 3;

#[derive(Debug, Default)]
pub(super) struct Clock {
    pub(super) peers: WallClocks,
    relayed: Option<Relayed>,
    /// The time as it was last known, and when that was.
    last: Option<(Timestamp, Instant)>,
    /// Since when the time is ahead of the clocks of a majority.
    ahead_since: Option<Instant>,
    lag: Option<Lag>,
}

/// The clocks are slightly behind the time.
#[derive(Clone, Copy, Debug)]
struct Lag {
    since: Instant,
    /// The reading with the shortest delay is the most exact one.
    least_ms: u64,
}

/// The control leader's answer to a report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Relayed {
    pub(crate) leader: NodeId,
    pub(crate) clocks: ClockSummary,
    pub(crate) asked: Instant,
    pub(crate) received: Instant,
}

/// Numbers of clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Needed {
    pub(super) all: usize,
    pub(super) majority: usize,
    /// These include a correct clock, unless half of all are wrong.
    pub(super) half: usize,
}

impl Needed {
    pub(super) fn of(nodes: usize) -> Needed {
        Needed { all: nodes, majority: nodes / 2 + 1, half: nodes.div_ceil(2).max(1) }
    }
}

impl Clock {
    pub(super) fn note_relayed(&mut self, relayed: Relayed, needed: Needed) {
        // The sender may know fewer members: it was deposed, or recovered apart from this cluster.
        let is_majority = relayed.clocks.majority as usize >= needed.majority;
        let round_trip = relayed.received.saturating_since(relayed.asked);
        // An answer to an earlier process of this node can have any time.
        if is_majority && relayed.asked <= relayed.received && round_trip <= ROUND_TRIP_MAX {
            self.relayed = Some(relayed);
        }
    }

    /// The control leader's last answer, while it is valid.
    pub(super) fn relayed(&self, now: Instant) -> Option<Relayed> {
        self.relayed.filter(|relayed| now.saturating_since(relayed.asked) < RELAYED_TIME)
    }

    /// The control leader's summary as of now, if it knows more clocks than this node.
    fn better_summary(&self, now: Now) -> Option<ClockSummary> {
        let Relayed { clocks, received, .. } = self.relayed(now.instant)?;
        if clocks.count as usize <= self.peers.count() {
            return None;
        }
        let advanced = |time| Timestamp(continued((time, received), now));
        Some(ClockSummary {
            reached: advanced(clocks.reached),
            not_passed: advanced(clocks.not_passed),
            median: advanced(clocks.median),
            ..clocks
        })
    }

    fn summary(&self, now: Now, majority: usize) -> Option<ClockSummary> {
        self.better_summary(now).or_else(|| self.peers.summary(majority, now))
    }

    /// How many milliseconds this node's clock is ahead of the median (negative: behind). `None` if
    /// too few clocks are known. The node with the median clock is never off, so a cluster always
    /// has a node that may lead.
    pub(super) fn offset_ms(&self, now: Now) -> Option<i64> {
        let clocks = self.summary(now, JUDGES_MIN)?;
        let offset_ms = now.wall.0.wrapping_sub(clocks.median.0) as i64;
        (clocks.count as usize >= JUDGES_MIN).then_some(offset_ms)
    }

    /// What a majority of the clocks has reached, unless a slow clock may have set it.
    fn reached(&self, now: Now, needed: Needed) -> Option<u64> {
        let clocks = self.summary(now, needed.majority)?;
        // A control leader that counts more nodes than this one may still lack clocks.
        let has_all =
            clocks.count as usize >= needed.all && clocks.majority as usize == needed.majority;
        let is_credible = match self.last {
            Some(last) => continued(last, now).saturating_sub(clocks.reached.0) <= FALL_BACK_MS_MAX,
            // If all clocks leave a doubt, half of them are wrong, and waiting does not help.
            None => is_conclusive(&clocks) || has_all,
        };
        is_credible.then_some(clocks.reached.0)
    }

    pub(super) fn time(&self, now: Now, needed: Needed) -> Option<Timestamp> {
        let known = self.reached(now, needed).map(Timestamp).max(self.recorded(now));
        // Half of an even number of nodes can have a quorum. Their time is not recorded.
        known.or_else(|| Some(self.peers.summary(needed.half, now).filter(is_conclusive)?.reached))
    }

    /// The time as of [`Clock::advance`]. `None` until a majority was heard.
    pub(super) fn recorded(&self, now: Now) -> Option<Timestamp> {
        Some(Timestamp(continued(self.last?, now)))
    }

    /// Records the time, for when fewer clocks are known. Call this regularly.
    pub(super) fn advance(&mut self, now: Now, needed: Needed) {
        match self.reached(now, needed) {
            Some(reached) => self.follow(reached, now),
            None => self.lag = None,
        }
        let Some(time) = self.majority_behind(now, needed) else {
            self.ahead_since = None;
            return;
        };
        let since = *self.ahead_since.get_or_insert(now.instant);
        if now.instant - since >= RETURN_AFTER {
            self.last = Some((time, now.instant));
            self.ahead_since = None;
        }
    }

    fn follow(&mut self, reached: u64, now: Now) {
        let mut time = reached;
        if let Some(Timestamp(expected)) = self.recorded(now)
            && reached < expected
        {
            let lag = self.lag.get_or_insert(Lag { since: now.instant, least_ms: u64::MAX });
            lag.least_ms = lag.least_ms.min(expected - reached);
            if now.instant - lag.since < FOLLOW_AFTER {
                // Recording a continued time would lose a fraction of a millisecond at each call.
                return;
            }
            time = expected - lag.least_ms;
        }
        self.last = Some((Timestamp(time), now.instant));
        self.lag = None;
    }

    /// The latest clock of a majority that is behind the time. A slow minority cannot set it, even
    /// while other nodes are silent.
    fn majority_behind(&self, now: Now, needed: Needed) -> Option<Timestamp> {
        let latest = self.summary(now, needed.majority)?.not_passed.0;
        let behind_ms = continued(self.last?, now).saturating_sub(latest);
        (behind_ms > FALL_BACK_MS_MAX).then_some(Timestamp(latest))
    }
}

/// A correct clock has reached the one bound, and a correct clock has not passed the other.
fn is_conclusive(clocks: &ClockSummary) -> bool {
    !clocks.not_passed.is_ahead_of(clocks.reached)
}

pub(super) fn continued((time, at): (Timestamp, Instant), now: Now) -> u64 {
    time.0.saturating_add(now.instant.saturating_since(at).as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clocks(reported: &[u64]) -> Clock {
        let at = Instant::ZERO + Duration::from_secs(9);
        let mut peers = WallClocks::default();
        for (node, wall) in (0..).zip(reported) {
            peers.note(NodeId(node), Timestamp(*wall), at);
        }
        Clock { peers, ..Clock::default() }
    }

    /// A moment of the monotonic clock, and what the wall clock shows.
    fn at(seconds: u64, wall: u64) -> Now {
        Now { instant: Instant::ZERO + Duration::from_secs(seconds), wall: Timestamp(wall) }
    }

    #[test]
    fn median_ignores_one_wrong_clock_and_prefers_the_earlier_of_two() {
        // One second after the messages of the peers.
        let time = |reported: &[u64], wall| {
            clocks(reported).time(at(10, wall), Needed::of(reported.len() + 1)).map(|time| time.0)
        };
        assert_eq!(time(&[], 5_000), Some(5_000));
        assert_eq!(time(&[4_000, 4_100], 5_050), Some(5_050));
        assert_eq!(time(&[4_000, 4_100], 9_000_000), Some(5_100));
        assert_eq!(time(&[4_000, 4_100], 0), Some(5_000));
        assert_eq!(time(&[9_000_000], 5_000), Some(5_000));
        assert_eq!(time(&[4_000], 9_000_000), Some(5_000));
    }

    #[test]
    fn offset_requires_two_other_clocks() {
        let offset = |reported: &[u64], wall| clocks(reported).offset_ms(at(10, wall));
        assert_eq!(offset(&[], 9_000_000), None, "a single node");
        assert_eq!(offset(&[4_000], 9_000_000), None, "two nodes");
        assert_eq!(offset(&[4_000, 4_100], 9_000_000), Some(8_994_900));
        assert_eq!(offset(&[4_000, 4_100], 3_000), Some(-2_000));
        assert_eq!(offset(&[4_000, 9_000_000], 5_200), Some(0), "another clock is wrong");
        let mut old = clocks(&[4_000, 4_100]);
        old.peers.expire(|_| true, at(20, 0).instant);
        assert_eq!(old.offset_ms(at(20, 9_000_000)), None, "the others are silent");
    }

    #[test]
    fn slow_clock_does_not_set_the_first_time_through_a_leader_that_counts_more_nodes() {
        let now = at(10, 900_000);
        let (slow, right) = (Timestamp(300_000), now.wall);
        let clocks =
            ClockSummary { count: 3, majority: 3, reached: slow, not_passed: right, median: right };
        let answer =
            Relayed { leader: NodeId(1), clocks, asked: now.instant, received: now.instant };
        let mut clock = Clock::default();
        clock.note_relayed(answer, Needed::of(3));
        assert_eq!(clock.time(now, Needed::of(3)), None);
    }

    fn majority_of(count: usize) -> Needed {
        Needed::of(2 * count - 1)
    }

    fn advance(clocks: &mut Clock, now: Now, needed: usize) -> Option<Timestamp> {
        clocks.peers.expire(|_| true, now.instant);
        clocks.advance(now, majority_of(needed));
        clocks.time(now, majority_of(needed))
    }

    #[test]
    fn fast_minority_does_not_set_the_time_while_others_are_silent() {
        let mut known = Clock {
            last: Some((Timestamp(4_000), at(9, 0).instant)),
            ..clocks(&[9_000_000, 9_000_000])
        };
        assert_eq!(advance(&mut known, at(10, 5_000), 3), Some(Timestamp(5_000)));
        assert_eq!(
            advance(&mut clocks(&[9_000_000, 9_000_000]), at(10, 5_000), 3),
            None,
            "or this node's clock is slow"
        );
    }

    /// The answer of a leader that knows nine clocks, all at 5,000 in second 10.
    fn relayed() -> Relayed {
        let Now { instant, wall } = at(10, 5_000);
        let clocks =
            ClockSummary { count: 9, majority: 5, reached: wall, not_passed: wall, median: wall };
        Relayed { leader: NodeId(9), clocks, asked: instant, received: instant }
    }

    #[test]
    fn summary_of_the_leader_outweighs_fast_partners_until_it_expires() {
        let mut clock = clocks(&[9_000_000, 9_000_000]);
        clock.note_relayed(relayed(), majority_of(5));
        assert_eq!(clock.time(at(11, 6_000), majority_of(5)), Some(Timestamp(6_000)));
        assert_eq!(clock.offset_ms(at(11, 6_000)), Some(0));
        assert_eq!(clock.time(at(12, 7_000), majority_of(5)), None);
    }

    #[test]
    fn summary_is_ignored_if_it_is_late_or_from_a_smaller_cluster() {
        for (asked, majority) in [(9, 5), (11, 5), (10, 6)] {
            let mut clock = Clock::default();
            let relayed = Relayed { asked: at(asked, 0).instant, ..relayed() };
            clock.note_relayed(relayed, majority_of(majority));
            assert_eq!(
                clock.time(at(10, 5_000), majority_of(majority)),
                None,
                "{asked}, {majority}"
            );
        }
    }

    #[test]
    fn time_without_a_majority_is_not_kept() {
        let (mut clocks, needed) = (clocks(&[]), Needed::of(2));
        clocks.advance(at(10, 9_000_000), needed);
        clocks.peers.note(NodeId(1), Timestamp(6_000), at(11, 0).instant);
        assert_eq!(clocks.time(at(11, 9_001_000), needed), Some(Timestamp(6_000)));
    }

    #[test]
    fn time_continues_with_too_few_clocks_once_it_was_known() {
        let mut clocks = clocks(&[]);
        assert_eq!(advance(&mut clocks, at(10, 5_000), 2), None);
        clocks.peers.note(NodeId(1), Timestamp(5_000), at(10, 0).instant);
        assert_eq!(advance(&mut clocks, at(11, 6_000), 2), Some(Timestamp(6_000)));
        // The peer is silent, so its clock does not count any more. Then this node's own clock
        // leaps.
        assert_eq!(advance(&mut clocks, at(20, 15_000), 2), Some(Timestamp(15_000)));
        assert_eq!(advance(&mut clocks, at(21, 9_000_000), 2), Some(Timestamp(16_000)));
        clocks.peers.note(NodeId(1), Timestamp(17_500), at(22, 0).instant);
        assert_eq!(advance(&mut clocks, at(22, 9_000_000), 2), Some(Timestamp(17_500)));
    }

    #[test]
    fn time_continues_at_the_speed_of_the_monotonic_clock() {
        let mut clocks = clocks(&[]);
        clocks.advance(at(10, 5_000), majority_of(1));
        for tick in 1..1_000 {
            let instant = at(10, 0).instant + tick * Duration::from_micros(1_900);
            clocks.advance(Now { instant, wall: Timestamp(0) }, majority_of(2));
        }
        assert_eq!(clocks.time(at(12, 0), majority_of(2)), Some(Timestamp(7_000)));
    }

    #[test]
    fn time_returns_only_to_a_majority() {
        for (peer_wall, expected) in [(9_000_000, 9_008_000), (100, 8_000)] {
            let last = Some((Timestamp(9_000_000), Instant::ZERO));
            let mut clock = Clock { last, ..Clock::default() };
            for second in 0..=8 {
                let now = at(second, 1_000 * second);
                clock.peers.note(NodeId(1), Timestamp(peer_wall + now.wall.0), now.instant);
                clock.advance(now, majority_of(2));
            }
            assert_eq!(clock.time(at(8, 8_000), majority_of(2)), Some(Timestamp(expected)));
        }
    }

    #[test]
    fn median_that_falls_back_is_ignored() {
        let mut clocks = clocks(&[]);
        assert_eq!(advance(&mut clocks, at(10, 9_000_000), 1), Some(Timestamp(9_000_000)));
        assert_eq!(advance(&mut clocks, at(12, 5_000), 1), Some(Timestamp(9_002_000)));
        assert_eq!(advance(&mut clocks, at(14, 9_500_000), 1), Some(Timestamp(9_500_000)));
    }

    #[test]
    fn small_step_back_is_followed_if_it_lasts() {
        let mut clock = clocks(&[]);
        let times = [(10, 10_000), (11, 10_700), (12, 11_700), (13, 12_200)]
            .map(|(second, wall)| advance(&mut clock, at(second, wall), 1).expect("known").0);
        assert_eq!(times, [10_000, 11_000, 12_000, 12_700]);
    }

    #[test]
    fn no_minority_of_wrong_clocks_sets_the_time_at_a_start() {
        const CORRECT: u64 = 50_000;
        for nodes in 1..=7 {
            for heard in 1..=nodes {
                for choice in 0..3_usize.pow(heard) {
                    let wall = |node| [9, CORRECT, 900_000][choice / 3_usize.pow(node) % 3];
                    let walls: Vec<u64> = (0..heard).map(wall).collect();
                    let correct = walls.iter().filter(|wall| **wall == CORRECT).count() as u32;
                    let needed = Needed::of(nodes as usize);
                    let time = clocks(&walls[1..]).time(at(9, walls[0]), needed);
                    if 2 * (heard - correct) < nodes && (time.is_some() || 2 * correct >= nodes) {
                        assert_eq!(time, Some(Timestamp(CORRECT)), "{walls:?} of {nodes}");
                    }
                }
            }
        }
    }
}
