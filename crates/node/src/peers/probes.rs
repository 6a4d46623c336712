//! Sums up the samples of this node's machine and the round trips of its links.

use super::Peers;
use flotilla_protocol::probes::{
    MachineSample, Micros, Probes, ROUND_TRIP_FLOOR, SLOW_FACTOR, median,
};
use flotilla_types::{Instant, NodeId};
use std::collections::VecDeque;
use std::time::Duration;

/// Figures are the medians of this many seconds.
pub(super) const WINDOW: usize = 15;
/// Waits grow with the latency of the links, up to this one.
const LATENCY_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct OwnProbes {
    /// The latest first.
    samples: VecDeque<MachineSample>,
    /// The worst delay of a tick in each of these seconds, and in the current one.
    loop_delays: VecDeque<Micros>,
    current_loop_delay: Option<Micros>,
    summary: Option<Probes>,
    /// `None` if a link has failed.
    pub(super) round_trip_max: Option<Micros>,
    latency_max: Duration,
    /// The median of the partners.
    pub(super) sync_of_others: Micros,
}

impl OwnProbes {
    pub(super) fn last_read(&self) -> Duration {
        self.samples.front().map_or(Duration::ZERO, |sample| sample.read.duration())
    }
}

impl Peers {
    /// `None` in the first seconds.
    pub(crate) fn probes(&self) -> Option<Probes> {
        self.probes.summary
    }

    /// The shortest recent round trip to a peer.
    pub(crate) fn latency_of(&self, peer: NodeId) -> Duration {
        let latency = self.members.get(&peer).map(|peer| peer.echoes.round_trips.latency());
        latency.unwrap_or_default().min(LATENCY_MAX)
    }

    /// The same for the farthest peer that is reachable.
    pub(crate) fn latency_max(&self) -> Duration {
        self.probes.latency_max
    }

    pub(crate) fn has_slow_link(&self) -> bool {
        self.probes.summary.is_some_and(|probes| probes.round_trip_max > ROUND_TRIP_FLOOR)
    }

    /// One of the partners of `peer` through which it is much quicker to reach than directly.
    pub(crate) fn detour_to(
        &self,
        peer: NodeId,
        mut partners: impl Iterator<Item = NodeId>,
        now: Instant,
    ) -> Option<NodeId> {
        let echoes = |node| Some(&self.members.get(&node)?.echoes);
        let direct =
            echoes(peer)?.round_trips.usual(now).filter(|time| *time > ROUND_TRIP_FLOOR)?;
        let through = |node| {
            let echoes = echoes(node).filter(|_| self.unreachable_since(node, now).is_none())?;
            Some(echoes.round_trips.usual(now)?.duration() + echoes.round_trip_max?.duration())
        };
        partners
            .find(|node| through(*node).is_some_and(|time| time * SLOW_FACTOR < direct.duration()))
    }

    /// A tick has come so much later than planned.
    pub(crate) fn note_loop_delay(&mut self, delay: Duration) {
        let worst = &mut self.probes.current_loop_delay;
        *worst = Some(Micros::of(delay)).max(*worst);
    }

    /// Call this once per second.
    pub(crate) fn handle_sample(&mut self, sample: MachineSample, now: Instant) {
        self.probes.samples.truncate(WINDOW - 1);
        self.probes.samples.push_front(sample);
        if let Some(delay) = self.probes.current_loop_delay.take() {
            self.probes.loop_delays.truncate(WINDOW - 1);
            self.probes.loop_delays.push_front(delay);
        }
        let is_reachable = |node: &NodeId| self.unreachable_since(*node, now).is_none();
        let reachable: Vec<NodeId> = self.members.keys().copied().filter(is_reachable).collect();
        self.probes.latency_max =
            reachable.iter().map(|node| self.latency_of(*node)).max().unwrap_or_default();
        self.probes.sync_of_others =
            median(reachable.iter().map(|node| self.members[node].echoes.sync));
        self.probes.summary = self.summarize(now);
        let reaches_all =
            self.counted.iter().all(|node| self.unreachable_since(*node, now).is_none());
        let of_all_links = self.probes().filter(|_| reaches_all);
        self.probes.round_trip_max = of_all_links.map(|probes| probes.round_trip_max);
    }

    fn summarize(&self, now: Instant) -> Option<Probes> {
        let links = self.members.iter().filter_map(|(node, contact)| {
            let round_trips = &contact.echoes.round_trips;
            Some((round_trips.usual(now)?, round_trips.is_steady(), *node))
        });
        let (round_trip_max, _, farthest) = links.clone().max()?;
        // This node and the nearer half of its partners are a majority.
        let (round_trip, is_steady) = median(links.map(|(time, is_steady, _)| (time, is_steady)));
        let machine = MachineSample::median(self.probes.samples.iter());
        let delays = &self.probes.loop_delays;
        let loop_delay = (!delays.is_empty()).then(|| median(delays.iter().copied()));
        let farthest = Some(farthest);
        Some(Probes { machine, round_trip, is_steady, round_trip_max, farthest, loop_delay })
    }
}
