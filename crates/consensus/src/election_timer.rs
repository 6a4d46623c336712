//! The randomized election timeout.
//!
//! The library takes its timeouts from `thread_rng`, which has no seed. So its timer never runs.
//! Instead, [`crate::Group::tick`] compares the library's `election_elapsed` with a timeout from
//! our seeded generator. The library resets that counter when it hears from a leader or votes. The
//! timeout changes when it fires, and with term and role.

use flotilla_types::Rng;

pub(crate) struct ElectionTimer {
    ticks_min: u64,
    ticks_max: u64,
    timeout: usize,
    rng: Rng,
}

impl ElectionTimer {
    pub(crate) fn new(ticks_min: usize, ticks_max: usize, rng: Rng) -> ElectionTimer {
        let mut timer = ElectionTimer {
            ticks_min: ticks_min as u64,
            ticks_max: ticks_max as u64,
            timeout: 0,
            rng,
        };
        timer.redraw();
        timer
    }

    pub(crate) fn redraw(&mut self) {
        self.timeout = self.rng.between(self.ticks_min, self.ticks_max) as usize;
    }

    pub(crate) fn is_over(&self, elapsed: usize) -> bool {
        elapsed >= self.timeout
    }
}
