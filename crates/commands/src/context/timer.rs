//! Decides when the time of a run is up.

use crate::{LocalStore, Stop};
use flotilla_types::Instant;
use std::time::Duration;

/// The time of a unit of work, on a machine without a CPU clock.
const UNIT_NANOS: u64 = 10;
const UNITS_PER_CHECK: u64 = 100;

/// Reading the CPU clock needs a system call. So it is read once for each pass, and again only
/// after a run has used its time by the ordinary clock.
pub(crate) struct Timer {
    time_max: Duration,
    /// The CPU time at the start of the pass.
    cpu_start: Option<Duration>,
    /// The time cannot be up before this instant.
    earliest_end: Instant,
    /// The time is up at this instant, however little CPU time the run has had.
    latest_end: Option<Instant>,
    units: u64,
    next_check: u64,
}

impl Timer {
    pub(crate) fn new(
        now: Instant,
        cpu_start: Option<Duration>,
        time_max: Duration,
        latest_end: Option<Instant>,
    ) -> Timer {
        let earliest_end = now + time_max;
        Timer {
            time_max,
            cpu_start,
            earliest_end,
            latest_end,
            units: 0,
            next_check: UNITS_PER_CHECK,
        }
    }

    #[inline]
    pub(super) fn charge(
        &mut self,
        units: usize,
        local_store: &dyn LocalStore,
    ) -> Result<(), Stop> {
        self.units = self.units.saturating_add(units as u64);
        if self.units >= self.next_check {
            if self.is_up(local_store) {
                return Err(Stop::TimeUp);
            }
            self.next_check = self.units.saturating_add(UNITS_PER_CHECK);
        }
        Ok(())
    }

    /// Counts work that is done. Only later work finds that the time is up.
    pub(super) fn note(&mut self, units: usize) {
        self.units = self.units.saturating_add(units as u64);
    }

    pub(crate) fn time_max(&self) -> Duration {
        self.time_max
    }

    pub(super) fn is_too_short_for(&self, units: usize) -> bool {
        Duration::from_nanos((units as u64).saturating_mul(UNIT_NANOS)) > self.time_max
    }

    /// Allows ten times as much. Returns false if it has reached the limit.
    pub(super) fn extend(&mut self, limit: Duration) -> bool {
        let longer = limit.min(10 * self.time_max);
        std::mem::replace(&mut self.time_max, longer) < longer
    }

    fn is_up(&mut self, local_store: &dyn LocalStore) -> bool {
        let Some(cpu_start) = self.cpu_start else {
            return Duration::from_nanos(self.units.saturating_mul(UNIT_NANOS)) > self.time_max;
        };
        let now = local_store.now();
        if self.latest_end.is_some_and(|end| now >= end) {
            return true;
        }
        if now < self.earliest_end {
            return false;
        }
        let used = local_store.cpu_time().unwrap_or_default().saturating_sub(cpu_start);
        self.earliest_end = now + self.time_max.saturating_sub(used);
        used >= self.time_max
    }
}
