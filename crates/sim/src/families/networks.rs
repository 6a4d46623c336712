//! The family `networks`: each set of faults lasts for longer than a request, so that
//! `checkers::availability` can demand success.

use crate::coverage::Fault;
use crate::injection::Ending;
use crate::machine::sickness::Sickness;
use crate::verdict;
use crate::world::World;
use std::time::Duration;

/// An election, five seconds, and the time of a request.
const PHASE_TIME: Duration = Duration::from_secs(22);
const PHASES: usize = 3;
const FOUNDING_SECONDS_MAX: usize = 90;

impl World {
    pub(crate) fn run_bad_networks(&mut self) {
        let is_founded = (0..FOUNDING_SECONDS_MAX).any(|_| {
            self.run_until(self.now + Duration::from_secs(1));
            verdict::is_placed(self)
        });
        if !is_founded {
            return self.fail(crate::checkers::availability::PROPERTY, "the nodes do not join");
        }
        self.run_applications();
        for phase in 0..2 * PHASES {
            // Clients get little done at a distance, or while they wait for a mute node.
            let (writes, reads) = self.history.served();
            let is_needed = phase < PHASES || writes.min(reads) < verdict::SERVED_MIN;
            if is_needed && self.violation.is_none() {
                self.run_phase();
            }
        }
    }

    fn run_phase(&mut self) {
        let count = self.hosts.len();
        let rng = &mut self.rng.faults;
        let [host, patient] = [(); 2].map(|()| rng.below(count as u64) as usize);
        let other = (host + rng.between(1, count as u64 - 1) as usize) % count;
        let others = (0..count).filter(|other| *other != host);
        let cuts: Vec<_> = match rng.below(8) {
            0 | 1 => vec![(host, other)],
            2 => vec![(host, other), (other, host)],
            3 => others.map(|other| (other, host)).collect(),
            4 => others.map(|other| (host, other)).collect(),
            5 => others.filter(|_| rng.chance(1, 2)).map(|other| (other, host)).collect(),
            _ => Vec::new(),
        };
        let [is_stuck, is_sick, dies] = [(); 3].map(|()| rng.chance(1, 2));
        if is_sick && self.scenario.round_trip < Duration::from_millis(100) {
            self.hosts[patient].sickness = Sickness::draw(rng);
        }
        let sickness = self.hosts[patient].sickness;
        if sickness != Sickness::default() {
            self.coverage.fault(Fault::Sickness, self.now + PHASE_TIME);
        }
        if !cuts.is_empty() {
            self.coverage.fault(Fault::OneWayCut, self.now + PHASE_TIME);
        }
        self.trace.note(self.now, "fault", &[host as u64], || {
            format!("cuts {cuts:?}, stuck: {is_stuck}; n{}: {sickness:?}", patient + 1)
        });
        if cuts.is_empty() && dies {
            self.coverage.fault(Fault::Crash, self.now + PHASE_TIME);
            self.kill(host, is_stuck);
        }
        // A proxy keeps its connections open, and a firewall lets them time out.
        for (from, to) in &cuts {
            self.network.cut(*from, *to);
        }
        if !is_stuck {
            self.cut(cuts.clone(), PHASE_TIME);
        }
        self.run_with_promise(PHASE_TIME);
        self.end_fault(Ending::Mend(cuts));
        self.end_fault(Ending::Cure(patient));
        self.start(host);
    }
}
