//! Compares the probes of one node with the medians of all nodes.

use flotilla_protocol::probes::{
    MachineSample, Micros, Probes, ROUND_TRIP_FLOOR, SLOW_FACTOR, median,
};
use flotilla_protocol::verdict::{Finding, Symptom};
use std::time::Duration;

/// A machine that is quicker is never called slow.
pub(super) const FLOOR: Micros = Micros(20_000);
/// A longer round trip is spent in queues.
const DISTANCE_MAX: Micros = Micros(1_000_000);
/// Load explains no probe that takes longer.
const BUSY_TIME_MAX: Micros = Micros(200_000);
/// A node that uses less in a second is not busy, however idle the others are.
const BUSY_CPU_MIN: Micros = Micros(50_000);
/// A busy node uses at least this many tenths of the median CPU time. The margin is small, because
/// under equal quotas the followers of a hot leader use nearly as much as that leader can.
const BUSY_CPU_TENTHS: u32 = 11;
/// A node that uses less in a second has no thread with a lasting queue.
const FULL_THREAD_CPU_MIN: Micros = Micros(250_000);
/// An echo can wait when it is sent and when it returns, and a tick sees only a part of a wait.
const LOOP_DELAYS_PER_ROUND_TRIP: u32 = 3;
const BUSY_DISK_BYTES_MIN: u64 = 1 << 20;

/// For a node that is slower than these, they are also the medians of the others.
#[derive(Clone, Copy)]
pub(super) struct Medians {
    machine: MachineSample,
    round_trip: Micros,
    /// Less CPU time does not explain late wake-ups.
    busy_cpu_min: Micros,
}

impl Medians {
    /// Each node comes with what is already known to be wrong with it. One sick node must not
    /// excuse a worse one, so it counts with the figure that was usual when it fell sick. The
    /// result still rises if the other nodes all become slow.
    pub(super) fn of(all: &[(Probes, Option<Finding>)]) -> Medians {
        let usual = |symptoms: &[Symptom], figure: fn(&Probes) -> Micros| {
            let mut of_well = Vec::new();
            let mut of_sick = Vec::new();
            for (probes, known) in all {
                match known.filter(|known| symptoms.contains(&known.symptom)) {
                    Some(known) => of_sick.push(figure(probes).min(known.others)),
                    None => of_well.push(figure(probes)),
                }
            }
            median(of_well.iter().copied().chain(of_sick)).max(median(of_well.into_iter()))
        };
        Medians {
            machine: MachineSample {
                sync: usual(&[Symptom::SlowSyncs], |one| one.machine.sync),
                read: usual(&[Symptom::SlowReads], |one| one.machine.read),
                wake: usual(&[Symptom::SlowProcessor], |one| one.machine.wake),
                ..MachineSample::median(all.iter().map(|(one, _)| &one.machine))
            },
            round_trip: usual(&[Symptom::Distance, Symptom::UnsteadyLinks], |one| one.round_trip),
            busy_cpu_min: BUSY_CPU_MIN,
        }
    }

    pub(super) fn with_busy_cpu_min(self, busy_cpu_min: Micros) -> Medians {
        Medians { busy_cpu_min, ..self }
    }

    /// A slow processor comes first, because it slows the other probes too.
    pub(super) fn finding(&self, node: &Probes) -> Option<Finding> {
        let is_distant = node.is_steady && node.round_trip <= DISTANCE_MAX;
        let links = if is_distant { Symptom::Distance } else { Symptom::UnsteadyLinks };
        let symptoms = [Symptom::SlowProcessor, Symptom::SlowSyncs, Symptom::SlowReads, links];
        let mut figures = symptoms.into_iter().map(|symptom| self.figures(symptom, node));
        let slow = figures.find(|figures| figures.own.duration() > limit(figures))?;
        (slow.own >= BUSY_TIME_MAX || !self.is_busy(slow.symptom, node)).then_some(slow)
    }

    /// A figure near its limit must not move leaders back and forth.
    pub(super) fn has_recovered(&self, symptom: Symptom, node: &Probes) -> bool {
        let figures = self.figures(symptom, node);
        figures.own.duration() <= limit(&figures) / 2
    }

    /// A hot node gets more done than the others, and a starved one less.
    pub(super) fn is_busy(&self, symptom: Symptom, node: &Probes) -> bool {
        let own = node.machine;
        let works_more =
            own.cpu >= BUSY_CPU_MIN && own.cpu.0 / BUSY_CPU_TENTHS >= self.machine.cpu.0 / 10;
        match symptom {
            Symptom::SlowProcessor => works_more && own.cpu >= self.busy_cpu_min,
            Symptom::UnsteadyLinks => {
                // Work delays an echo only if the process waits for a core, or a thread is full.
                let explains =
                    |delay: Micros| delay.0 >= node.round_trip.0 / LOOP_DELAYS_PER_ROUND_TRIP;
                works_more
                    && (node.loop_delay.is_none_or(explains) || own.cpu >= FULL_THREAD_CPU_MIN)
            }
            Symptom::SlowSyncs | Symptom::SlowReads | Symptom::Stalls => {
                own.disk_bytes >= BUSY_DISK_BYTES_MIN
                    && own.disk_bytes / 3 >= self.machine.disk_bytes / 2
            }
            Symptom::Distance | Symptom::Outages => false,
        }
    }

    fn figures(&self, symptom: Symptom, node: &Probes) -> Finding {
        let (own, others) = match symptom {
            Symptom::SlowProcessor => (node.machine.wake, self.machine.wake),
            Symptom::SlowSyncs => (node.machine.sync, self.machine.sync),
            Symptom::SlowReads => (node.machine.read, self.machine.read),
            Symptom::UnsteadyLinks | Symptom::Distance => (node.round_trip, self.round_trip),
            Symptom::Outages | Symptom::Stalls => Default::default(),
        };
        Finding { symptom, own, others }
    }
}

fn limit(figures: &Finding) -> Duration {
    let is_of_links = matches!(figures.symptom, Symptom::UnsteadyLinks | Symptom::Distance);
    let floor = if is_of_links { ROUND_TRIP_FLOOR } else { FLOOR };
    floor.duration().max(figures.others.duration() * SLOW_FACTOR)
}
