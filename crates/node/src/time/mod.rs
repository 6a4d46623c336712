//! The time of this node, and the exchange of wall clocks that it is based on.
//!
//! | Module | Content |
//! |---|---|
//! | `wall_clocks` | the clocks that peers have sent |
//! | `clock` | the time that a majority of them has reached |
//! | `leap` | the wait for new clocks after a suspend |
//! | `former_time` | the time before it returned to clocks that are behind |
//! | `leader_clock` | the time that a leader writes into entries |
//! | `monotonic` | bounds for the monotonic clocks of peers |

pub(crate) mod clock;
mod former_time;
pub(crate) mod leader_clock;
mod leap;
pub(crate) mod monotonic;
mod wall_clocks;

use crate::config::NodeConfig;
use crate::turn::event::Now;
use clock::{Clock, FALL_BACK_MS_MAX, Needed, Relayed};
use flotilla_control::ControlState;
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::message::ClockSummary;
use flotilla_types::{IdMap, IdSet, Instant, NodeId, Timestamp, planted_bug};
use former_time::{SteadyTime, TokenTimes};
use leap::Leap;

/// The time that a majority of the nodes has reached, as far as this node knows.
#[derive(Debug, Default)]
pub(crate) struct NodeTime {
    clock: Clock,
    /// `ControlState::counted_nodes`. Only their clocks are used.
    counted: IdSet<NodeId>,
    /// When the last clock of each peer arrived, whether it counts or not.
    received_at: IdMap<NodeId, Instant>,
    steady_time: SteadyTime,
    token_times: TokenTimes,
    /// The last one.
    leap: Option<Leap>,
}

impl NodeTime {
    /// The time for an entry that is proposed now. 0, which changes no shard's clock, if the time
    /// is not known.
    pub(crate) fn current(&self, now: Now) -> Timestamp {
        self.clock.time(now, self.clocks_needed()).unwrap_or(Timestamp(0))
    }

    /// Advances the time. Call this with each tick.
    pub(crate) fn advance(&mut self, control: &ControlState, now: Now) {
        let before = self.clock.recorded(now);
        let needed = self.clocks_needed();
        self.drop_old_clocks(now.instant);
        self.clock.advance(now, needed);
        self.follow_leap(now);
        let Some(time) = self.clock.recorded(now) else { return };
        self.steady_time.follow(time, now);
        self.token_times.forget_unlisted(control);
        if let Some(former) = before
            && former.0.saturating_sub(time.0) > FALL_BACK_MS_MAX
        {
            self.token_times.note_return(former, control, now);
        }
    }

    /// Returns whether this node's wall clock has leapt since `before`. Call this with each reading
    /// of the clocks.
    #[inline]
    pub(crate) fn look_for_leap(&mut self, before: Now, now: Now) -> bool {
        let Some(step_ms) = leap::step_ms_between(before, now) else { return false };
        if !self.leap.is_some_and(|last| last.includes_next(now.instant)) {
            let lag_ms = before.wall.0.saturating_sub(self.current(before).0);
            self.leap = Some(Leap::new(step_ms, lag_ms, now.instant));
            self.follow_leap(now);
        }
        true
    }

    /// Whether the time may leap when the next clocks arrive.
    pub(crate) fn awaits_clocks(&self, now: Instant) -> bool {
        self.leap.is_some_and(|leap| leap.awaits_clocks(now))
    }

    /// Whether the time will probably leap when the silent nodes return.
    pub(crate) fn is_outdated(&self, now: Instant) -> bool {
        // One node of two works alone, also after a start.
        self.leap.is_some_and(|leap| leap.is_undecided(now)) && self.counted.len() > 2
    }

    /// When this node's wall clock last leapt.
    pub(crate) fn leapt_at(&self) -> Instant {
        self.leap.map_or(Instant::ZERO, |leap| leap.at)
    }

    fn follow_leap(&mut self, now: Now) {
        let Some(mut leap) = self.leap.filter(|leap| !leap.is_followed()) else { return };
        leap.note_time(self.current(now), now);
        self.leap = Some(leap);
    }

    /// What the time would be if it had not returned to clocks that may be wrong.
    pub(crate) fn former(&self, now: Now) -> Option<Timestamp> {
        self.steady_time.ahead(now)
    }

    /// What the time would be if it had never returned since the token got its deadline.
    pub(crate) fn former_of(&self, token: TokenHash, now: Now) -> Option<Timestamp> {
        self.token_times.time_of(token, now)
    }

    pub(crate) fn handle_clock(&mut self, from: NodeId, wall: Timestamp, now: Now) {
        self.received_at.insert(from, now.instant);
        if self.counted.contains(&from) {
            self.clock.peers.note(from, wall, now.instant);
            self.follow_leap(now);
            if let Some(leap) = &mut self.leap {
                leap.note_peer_clock(wall, now);
            }
        }
    }

    /// It is based only on clocks that this node has received itself, so a wrong time cannot pass
    /// from one control leader to the next.
    pub(crate) fn summary(&self, now: Now) -> Option<ClockSummary> {
        self.clock.peers.summary(self.clocks_needed().majority, now)
    }

    /// The control leader, while its last answer to a report is valid.
    pub(crate) fn relayed_by(&self, now: Instant) -> Option<NodeId> {
        self.clock.relayed(now).map(|relayed| relayed.leader)
    }

    /// When the last wall clock of a peer arrived.
    pub(crate) fn received_at(&self, peer: NodeId) -> Option<Instant> {
        self.received_at.get(&peer).copied()
    }

    /// How far this node's wall clock is ahead of the median. `None` if too few clocks are known.
    pub(crate) fn offset_ms(&self, now: Now) -> Option<i64> {
        self.clock.offset_ms(now)
    }

    /// Drops the clocks of all other nodes. Otherwise the wrong clock of a machine would count
    /// twice when that replaces its own node.
    pub(crate) fn set_counted(&mut self, counted: IdSet<NodeId>, me: NodeId, now: Instant) {
        self.clock.peers.expire(|node| counted.contains(&node), now);
        self.clock.peers.omits_own = !counted.contains(&me);
        self.counted = counted;
    }

    pub(crate) fn drop_old_clocks(&mut self, now: Instant) {
        self.clock.peers.expire(|_| true, now);
    }

    pub(crate) fn handle_cluster_time(&mut self, mut answer: Relayed, config: &NodeConfig) {
        planted_bug!(config, StaleTime, {
            answer.clocks = self.clock.relayed(answer.received).unwrap_or(answer).clocks;
        });
        self.clock.note_relayed(answer, self.clocks_needed());
    }

    fn clocks_needed(&self) -> Needed {
        Needed::of(self.counted.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, control};
    use std::time::Duration;

    /// The time of node 1.
    fn counting(nodes: std::ops::RangeInclusive<u64>) -> NodeTime {
        let mut time = NodeTime::default();
        time.set_counted(nodes.map(NodeId).collect(), NodeId(1), Instant::ZERO);
        time
    }

    #[test]
    fn nodes_that_do_not_count_add_nothing_to_a_minority() {
        let now = Now { wall: Timestamp(900_000), ..at(0) };
        let mut time = counting(2..=4);
        for node in 4..=9 {
            time.handle_clock(NodeId(node), now.wall, now);
        }
        assert_eq!(time.current(now), Timestamp(0));
        for node in 2..=3 {
            time.handle_clock(NodeId(node), Timestamp(5_000), now);
        }
        assert_eq!(time.current(now), Timestamp(5_000));
    }

    #[test]
    fn one_fast_clock_of_three_does_not_advance_the_time() {
        let now = Now { wall: Timestamp(900_000), ..at(0) };
        let mut time = counting(1..=3);
        time.advance(&control(), now);
        assert_eq!(time.current(now), Timestamp(0));
        time.handle_clock(NodeId(2), Timestamp(5_000), now);
        time.handle_clock(NodeId(3), Timestamp(5_100), now);
        time.advance(&control(), now);
        assert_eq!(time.current(now), Timestamp(5_100));
    }

    #[test]
    fn late_heartbeats_do_not_set_the_time_back() {
        let at_ms = |ms| Now {
            instant: Instant::ZERO + Duration::from_millis(ms),
            wall: Timestamp(5_000 + ms),
        };
        for (nodes, pause_ms) in [(3, 250), (5, 900), (3, 10_000)] {
            let mut time = counting(1..=nodes);
            for sent_ms in (0..pause_ms).step_by(90) {
                // All but the first have waited in their sockets.
                let now = at_ms(if sent_ms == 0 { 0 } else { pause_ms });
                for peer in 2..=nodes {
                    time.handle_clock(NodeId(peer), at_ms(sent_ms).wall, now);
                }
                time.advance(&control(), now);
                assert_eq!(time.current(now), now.wall, "{sent_ms} of {pause_ms} ms");
            }
        }
    }

    /// Node 1 steps, and then hears `peers`, whose clocks are off by so much, for three seconds.
    fn is_outdated_after(nodes: u64, offset_ms: i64, step_ms: i64, peers: &[i64]) -> bool {
        let read = |ms: u64, offset_ms| Now {
            instant: Instant::ZERO + Duration::from_millis(ms),
            wall: Timestamp((900_000 + ms).strict_add_signed(offset_ms)),
        };
        let mut time = counting(1..=nodes);
        let before = read(0, offset_ms);
        for peer in 2..=nodes {
            time.handle_clock(NodeId(peer), read(0, 0).wall, before);
        }
        time.advance(&control(), before);
        assert!(time.look_for_leap(before, read(0, offset_ms + step_ms)));
        for ms in (0..=3_000).step_by(200) {
            let now = read(ms, offset_ms + step_ms);
            for (peer, peer_offset_ms) in (2..).zip(peers) {
                time.handle_clock(NodeId(peer), read(ms, *peer_offset_ms).wall, now);
            }
            time.advance(&control(), now);
        }
        time.is_outdated(read(3_000, 0).instant)
    }

    #[test]
    fn no_leap_outdates_the_time_while_a_majority_answers() {
        for offset_ms in (-2_000..=2_000).step_by(200) {
            for step_ms in (200..=4_000).step_by(200) {
                for peer_ms in [0, step_ms / 3, step_ms / 2, step_ms] {
                    let is_outdated = is_outdated_after(5, offset_ms, step_ms, &[peer_ms; 2]);
                    assert!(!is_outdated, "{offset_ms} + {step_ms}, and the peers {peer_ms}");
                }
            }
        }
    }

    #[test]
    fn slow_clock_that_has_taken_the_step_does_not_contradict_it() {
        assert!(is_outdated_after(5, 0, 60_000, &[57_000]));
        assert!(!is_outdated_after(5, 0, 60_000, &[0]));
    }

    #[test]
    fn clock_of_a_replaced_node_does_not_count() {
        let now = Now { wall: Timestamp(5_000), ..at(0) };
        let mut time = counting(1..=4);
        for (node, wall) in [(2, 5_000), (3, 900_000), (4, 900_000)] {
            time.handle_clock(NodeId(node), Timestamp(wall), now);
        }
        time.set_counted([1, 2, 4].map(NodeId).into(), NodeId(1), now.instant);
        time.advance(&control(), now);
        assert_eq!(time.current(now), now.wall);
        time.handle_clock(NodeId(3), Timestamp(900_000), now);
        assert_eq!(time.current(now), now.wall, "its last message was late");
    }

    #[test]
    fn clock_of_a_replacement_does_not_count_before_it_is_known() {
        let now = Now { wall: Timestamp(5_000), ..at(0) };
        let mut time = counting(1..=3);
        // Node 4 runs on the machine of node 3.
        for (node, wall) in [(2, 5_000), (3, 900_000), (4, 900_000)] {
            time.handle_clock(NodeId(node), Timestamp(wall), now);
        }
        assert_eq!(time.current(now), now.wall);
    }
}
