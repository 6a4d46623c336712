//! Tells whether the only leader of a compact cluster wakes late because of its own load.
//!
//! It always works more than its followers, because they get their work from it. So it is compared
//! with the past.

use super::comparison::FLOOR;
use flotilla_protocol::probes::{MachineSample, Micros};
use flotilla_types::Instant;
use std::time::Duration;

/// How long the highest use of CPU time shows what a machine can give.
const PEAK_TIME: Duration = Duration::from_secs(3_600);
/// Longer than the window of the probes, so that the usual figure is from before a rise.
const USUAL_TIME: Duration = Duration::from_secs(30);
const CLEARLY_LESS_PERCENT: u64 = 66;
const CLEARLY_MORE_PERCENT: u64 = 125;
/// A process that uses this much in a second can delay its own threads, even without a rise.
const HEAVY_CPU: Micros = Micros(500_000);

/// The CPU time that one node has used in a second.
#[derive(Debug, Default)]
pub(super) struct CpuHistory {
    /// The most lately, and when.
    peak: (Micros, Instant),
    /// The least while it woke on time, in the previous and in the current period.
    usual: [Micros; 2],
    period_began: Instant,
    /// The most while its own load made it late.
    limit: Option<Micros>,
}

fn percent(of: Micros, percent: u64) -> Micros {
    Micros(u32::try_from(u64::from(of.0) * percent / 100).unwrap_or(u32::MAX))
}

impl CpuHistory {
    pub(super) fn note(&mut self, own: MachineSample, is_busy_leader: bool, now: Instant) {
        if own.cpu >= self.peak.0 || now >= self.peak.1 + PEAK_TIME {
            self.peak = (own.cpu, now);
        }
        if own.wake <= FLOOR {
            if now >= self.period_began + USUAL_TIME {
                (self.usual, self.period_began) = ([self.usual[1], own.cpu], now);
            }
            self.usual[1] = self.usual[1].min(own.cpu);
            self.limit.take_if(|limit| own.cpu > percent(*limit, CLEARLY_MORE_PERCENT));
        } else if is_busy_leader {
            self.limit = self.limit.max(Some(own.cpu));
        }
    }

    pub(super) fn peak(&self, now: Instant) -> Micros {
        if now < self.peak.1 + PEAK_TIME { self.peak.0 } else { Micros(0) }
    }

    /// A late leader is busy if it gets about the peak of all nodes, and its load has risen, is
    /// heavy, or has made it late before.
    pub(super) fn busy_min(&self, peak_of_all: Micros) -> Micros {
        let risen = percent(self.usual[0].min(self.usual[1]), CLEARLY_MORE_PERCENT);
        let as_before = self.limit.map_or(HEAVY_CPU, |limit| percent(limit, CLEARLY_LESS_PERCENT));
        percent(peak_of_all, CLEARLY_LESS_PERCENT).max(risen.min(as_before).min(HEAVY_CPU))
    }
}
