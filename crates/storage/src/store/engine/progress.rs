//! Measures the progress of compactions by the processor time of their thread.
//!
//! The engine reports only the rows that a compaction keeps, and a compaction can read deleted rows
//! for minutes. A thread that the disk blocks uses no processor time.

use super::lock;
use std::marker::PhantomData;
use std::sync::Mutex;
use std::time::Duration;

#[derive(Debug, Default)]
pub(super) struct Progress(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The time of the compactions that have changed tables.
    finished: Duration,
    running: Option<ThreadTimer>,
}

/// Counts the time of its thread until it is dropped.
pub(super) struct Measurement<'a> {
    progress: &'a Progress,
    /// A thread's clock is valid only while the thread exists, so this type is not `Send`.
    _thread: PhantomData<*const ()>,
}

#[derive(Clone, Copy, Debug)]
struct ThreadTimer {
    clock: libc::clockid_t,
    start: Duration,
}

impl Progress {
    /// Only one measurement may exist at a time.
    pub(super) fn measure(&self) -> Measurement<'_> {
        lock(&self.0).running = ThreadTimer::start();
        Measurement { progress: self, _thread: PhantomData }
    }

    pub(super) fn get(&self) -> Duration {
        lock(&self.0).total()
    }
}

impl State {
    fn total(&self) -> Duration {
        self.finished + self.running.and_then(ThreadTimer::elapsed).unwrap_or_default()
    }
}

impl Measurement<'_> {
    /// Without this call, the time is discarded: a search that finds no work is not progress.
    pub(super) fn keep(self) {
        let mut state = lock(&self.progress.0);
        *state = State { finished: state.total(), running: None };
    }
}

impl Drop for Measurement<'_> {
    fn drop(&mut self) {
        lock(&self.progress.0).running = None;
    }
}

#[expect(unsafe_code, reason = "std has no clock for the processor time of a thread")]
impl ThreadTimer {
    fn start() -> Option<ThreadTimer> {
        let mut clock = 0;
        // SAFETY: the calling thread exists, and the call writes only to `clock`.
        if unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) } != 0 {
            return None;
        }
        let start = ThreadTimer { clock, start: Duration::ZERO }.elapsed()?;
        Some(ThreadTimer { clock, start })
    }

    fn elapsed(self) -> Option<Duration> {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: the call writes only to `time`.
        if unsafe { libc::clock_gettime(self.clock, &raw mut time) } != 0 {
            return None;
        }
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32).checked_sub(self.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_threads_see_progress_before_the_compaction_ends() {
        let progress = Progress::default();
        let read_elsewhere =
            || std::thread::scope(|scope| scope.spawn(|| progress.get()).join().expect("no panic"));
        let measurement = progress.measure();
        let first = read_elsewhere();
        assert!((0..100_000).any(|_| read_elsewhere() > first));
        drop(measurement);
        assert_eq!(progress.get(), Duration::ZERO);
    }
}
