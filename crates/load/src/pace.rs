//! The schedule of an open loop.
//!
//! It uses a `timerfd`, because tokio's timers have a resolution of one millisecond, which would
//! count as latency. Each due request is a permit of a semaphore, and idle connections wait for
//! permits.

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use std::cell::Cell;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;

/// Requests that are due at a fixed rate.
#[derive(Debug)]
pub(super) struct Pace {
    start: Instant,
    interval: Duration,
    due: Semaphore,
    taken: Cell<u32>,
}

impl Pace {
    pub(super) fn new(start: Instant, rate_per_s: f64) -> Pace {
        Pace {
            start,
            interval: Duration::from_secs_f64(1.0 / rate_per_s),
            due: Semaphore::new(0),
            taken: Cell::new(0),
        }
    }

    /// Waits until the next request is due. Returns the time when it was due.
    pub(super) async fn next(&self) -> Instant {
        self.due.acquire().await.expect("the semaphore is never closed").forget();
        let number = self.taken.get();
        self.taken.set(number + 1);
        self.due_at(number)
    }

    /// Releases requests when they are due. Returns only if the timer fails.
    #[expect(unsafe_code, reason = "tokio cannot know that a descriptor stays open")]
    pub(super) async fn drive(&self) -> io::Result<()> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // SAFETY: the `OwnedFd` keeps its descriptor open until it is dropped.
        let timer = unsafe { AsyncFd::register(timer) }.map_err(io::Error::from)?;
        let mut released = 0u32;
        loop {
            let now = Instant::now();
            let mut newly_due = 0;
            while self.due_at(released + newly_due) <= now {
                newly_due += 1;
            }
            released += newly_due;
            self.due.add_permits(newly_due as usize);
            set_timer(timer.get_ref(), self.due_at(released).saturating_duration_since(now))?;
            // The next `set_timer` clears the expiration, so the descriptor is never read.
            timer.readable().await?.clear_ready();
        }
    }

    fn due_at(&self, number: u32) -> Instant {
        self.start + self.interval * number
    }
}

fn set_timer(timer: &OwnedFd, after: Duration) -> io::Result<()> {
    // Zero would disarm the timer.
    let after = after.max(Duration::from_nanos(1));
    let it_value = Timespec::try_from(after).map_err(io::Error::other)?;
    let setting = Itimerspec { it_interval: Timespec::default(), it_value };
    timerfd_settime(timer, TimerfdTimerFlags::empty(), &setting)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn due_requests_wait_for_connections() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let start = Instant::now();
        let pace = Pace::new(start, 2000.0);
        let fifth = runtime.block_on(async {
            tokio::select! {
                _ = pace.drive() => unreachable!("it returns only if the timer fails"),
                due = async { for _ in 0..4 { pace.next().await; } pace.next().await } => due,
            }
        });
        assert_eq!(fifth, start + Duration::from_millis(2));
        assert!(Instant::now() >= fifth, "released before it was due");
    }
}
