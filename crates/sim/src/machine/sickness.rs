//! Machines that are slow instead of dead, and the probes that notice it.

use super::network::{HostNumber, Pipe};
use crate::clients::history::Moment;
use crate::world::{SimEvent, World};
use flotilla_node::Event;
use flotilla_protocol::probes::{MachineSample, Micros};
use flotilla_types::Rng;
use std::time::Duration;

/// TCP sends a lost packet again after this time, and then doubles it.
const RETRANSMISSION_TIME: Duration = Duration::from_millis(200);
const RETRANSMISSIONS_MAX: u32 = 3;
/// Most losses are repaired at once, because later packets reveal them.
const LOSSES_PER_TIMEOUT: u64 = 4;

/// The default is a healthy machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sickness {
    /// Added to each sync of the log.
    pub syncs: Duration,
    /// Added to each get and scan.
    pub reads: Duration,
    /// The process runs only once in this period, as under a CPU quota.
    pub turns: Duration,
    /// Added to each round trip.
    pub distance: Duration,
    pub loss_percent: u64,
    /// Of each of its links. 0: no limit.
    pub bytes_per_second: u64,
    /// The machine is sick for the first of these numbers of seconds, then well for the second.
    pub on_and_off: Option<[u64; 2]>,
}

impl Sickness {
    pub(crate) fn draw(rng: &mut Rng) -> Sickness {
        let mut sickness = Sickness::default();
        let time = Duration::from_millis(rng.between(30, 400));
        match rng.below(6) {
            0 => sickness.syncs = time,
            1 => sickness.reads = time,
            2 => sickness.turns = time / 2,
            3 => sickness.distance = time * 3 / 2,
            4 => sickness.loss_percent = rng.between(2, 20),
            _ => sickness.bytes_per_second = rng.between(100_000, 1_000_000),
        }
        sickness.on_and_off = rng.chance(1, 4).then(|| [(); 2].map(|()| rng.between(2, 8)));
        sickness
    }

    pub(crate) fn at(self, now: Moment) -> Sickness {
        let second = now.since(Moment(0)).as_secs();
        let is_off = self.on_and_off.is_some_and(|[on, off]| second % (on + off) >= on);
        if is_off { Sickness::default() } else { self }
    }

    /// When the process gets a processor.
    pub(crate) fn next_turn(self, now: Moment) -> Moment {
        Moment(now.0.next_multiple_of((self.at(now).turns.as_nanos() as u64).max(1)))
    }
}

impl World {
    /// What distance, loss and a thin link add to the time of a frame.
    pub(crate) fn link_delay(&mut self, pipe: Pipe, bytes: usize) -> Duration {
        let mut delay =
            (self.scenario.round_trip + self.network.round_trip(pipe.from, pipe.to)) / 2;
        for end in [pipe.from, pipe.to] {
            let sickness = self.hosts[end].sickness.at(self.now);
            delay += sickness.distance / 2;
            let mut timeouts = 0;
            while sickness.loss_percent > 0
                && timeouts < RETRANSMISSIONS_MAX
                && self.rng.network.chance(sickness.loss_percent, 100 * LOSSES_PER_TIMEOUT)
            {
                delay += RETRANSMISSION_TIME * (1 << timeouts);
                timeouts += 1;
            }
            if let Some(micros) = (bytes as u64 * 1_000_000).checked_div(sickness.bytes_per_second)
            {
                delay += self.network.occupy(pipe, Duration::from_micros(micros), self.now);
            }
        }
        delay
    }

    /// Gives each node the sample of this second.
    pub(crate) fn probe_machines(&mut self) {
        for number in 0..self.hosts.len() {
            if self.hosts[number].paused_until <= self.now {
                let sample = self.sample(number);
                self.deliver(number, Event::Probed(sample));
            }
        }
        self.schedule(Duration::from_secs(1), SimEvent::Probe);
    }

    fn sample(&mut self, number: HostNumber) -> MachineSample {
        let sickness = self.hosts[number].sickness.at(self.now);
        let rng = &mut self.rng.machines;
        MachineSample {
            sync: Micros::of(World::draw(rng, self.scenario.disk) + sickness.syncs),
            read: Micros::of(World::draw(rng, self.scenario.store) + sickness.reads),
            wake: Micros::of(sickness.turns.mul_f64(rng.unit())),
            ..MachineSample::default()
        }
    }
}
