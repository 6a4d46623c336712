//! Reads the clocks for the node.

use flotilla_node::turn::event::Now;
use flotilla_types::{Instant, Timestamp};
use rustix::time::{ClockId, clock_gettime};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The monotonic clock, which starts with the process, and the wall clock.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    start: std::time::Instant,
}

impl Default for Clock {
    fn default() -> Clock {
        Clock { start: std::time::Instant::now() }
    }
}

impl Clock {
    pub fn now(&self) -> Now {
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        Now {
            instant: self.instant(),
            wall: Timestamp(u64::try_from(wall.as_millis()).unwrap_or(u64::MAX)),
        }
    }

    pub fn instant(&self) -> Instant {
        Instant::ZERO + self.start.elapsed()
    }

    /// Converts `instant` for a timer, at most a day ahead.
    pub fn deadline(&self, instant: Instant) -> tokio::time::Instant {
        let ahead = instant.saturating_since(self.instant()).min(Duration::from_hours(24));
        tokio::time::Instant::now() + ahead
    }
}

/// The CPU time that the calling thread has used.
pub fn thread_cpu_time() -> Option<Duration> {
    clock_gettime(ClockId::ThreadCPUTime).try_into().ok()
}

/// How often the calling thread has slept, for example for the disk. `None` if that is unknown.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "std has no such count")]
pub fn thread_sleeps() -> Option<libc::c_long> {
    // SAFETY: the structure has only numbers, and the call writes only to it.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
        usage
    };
    (usage.ru_nvcsw > 0).then_some(usage.ru_nvcsw)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn thread_sleeps() -> Option<libc::c_long> {
    None
}
