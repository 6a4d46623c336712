//! Pauses compactions outside of the node's windows, and while the log's syncs are slower than
//! usual (docs/decisions/0070-steady-writes.md).

use super::{LogNumbers, Rotation, StoreNumbers};
use flotilla_host::clock::Clock;
use flotilla_storage::store::CompactionPacer;
use flotilla_types::Instant;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// After this time without a sync, a compaction delays no write.
const LOG_IDLE_TIME: Duration = Duration::from_secs(1);
/// Syncs are slow if they take this percentage of their usual time.
const SLOW_PERCENT: u64 = 150;
/// Slow syncs stretch a compaction to at most this percentage of its time.
const STRETCH_PERCENT_MAX: u64 = 400;
/// Longer work counts as this long. It may include the time between two compactions.
const COUNTED_WORK_MAX: Duration = Duration::from_millis(50);
/// The store checks this often whether a paused compaction is urgent or must end.
const PAUSE_MAX: Duration = Duration::from_millis(20);

/// The state of other threads that the pacer follows.
#[derive(Debug)]
pub(crate) struct PacerInputs {
    pub(crate) log: Arc<LogNumbers>,
    pub(crate) rotation: Arc<Mutex<Rotation>>,
}

#[derive(Debug)]
pub(super) struct Pacer {
    inputs: PacerInputs,
    numbers: Arc<StoreNumbers>,
    clock: Clock,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    Working {
        since: Instant,
    },
    /// The pause lasts longer if the node has no window then.
    Paused {
        until: Instant,
    },
}

#[derive(Clone, Copy)]
struct Conditions {
    now: Instant,
    window_wait: Duration,
    synced_at: Instant,
    sync_nanos_recent: u64,
    sync_nanos_usual: u64,
}

impl Pacer {
    pub(super) fn new(inputs: PacerInputs, numbers: Arc<StoreNumbers>, clock: Clock) -> Pacer {
        Pacer { inputs, numbers, clock, phase: Phase::Working { since: clock.instant() } }
    }

    fn conditions(&self) -> Conditions {
        let PacerInputs { log, rotation } = &self.inputs;
        let rotation = rotation.lock().expect("no thread panics with this lock");
        let now = self.clock.now();
        Conditions {
            now: now.instant,
            window_wait: rotation.wait_at(now.wall),
            synced_at: Instant::from_nanos(log.synced_at_nanos.get()),
            sync_nanos_recent: log.sync_nanos_recent.get(),
            sync_nanos_usual: log.sync_nanos_usual.get(),
        }
    }
}

impl CompactionPacer for Pacer {
    fn note_written(&mut self, bytes: u64) {
        self.numbers.compacted_bytes.add(bytes);
    }

    fn pause(&mut self) -> bool {
        let (phase, pause) = choose_pause(self.phase, self.conditions());
        self.phase = phase;
        if pause.is_zero() {
            return false;
        }
        std::thread::sleep(pause);
        self.numbers.compaction_pause_nanos.add(pause.as_nanos() as u64);
        true
    }
}

/// Returns the next phase and the pause, which is zero if the compaction continues.
fn choose_pause(phase: Phase, conditions: Conditions) -> (Phase, Duration) {
    let now = conditions.now;
    let until = match phase {
        Phase::Working { since } => now + pause_for_syncs(now.saturating_since(since), conditions),
        Phase::Paused { until } => until,
    };
    let pause = until.saturating_since(now).max(conditions.window_wait);
    let is_log_idle = now.saturating_since(conditions.synced_at) >= LOG_IDLE_TIME;
    if pause.is_zero() || is_log_idle {
        return (Phase::Working { since: now }, Duration::ZERO);
    }
    (Phase::Paused { until }, pause.min(PAUSE_MAX))
}

/// Slows the compaction down by the same factor as the syncs.
fn pause_for_syncs(worked: Duration, conditions: Conditions) -> Duration {
    let percent = conditions.sync_nanos_recent * 100 / conditions.sync_nanos_usual.max(1);
    if percent < SLOW_PERCENT {
        return Duration::ZERO;
    }
    let pause_percent = percent.min(STRETCH_PERCENT_MAX) - 100;
    worked.min(COUNTED_WORK_MAX) * pause_percent as u32 / 100
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::{NodeId, Timestamp};

    /// The percentage of 30 s in which a compaction works, on one of `node_count` replicas.
    fn work_percent(node_count: u64, change: impl Fn(&mut Conditions)) -> u64 {
        let rotation = Rotation::choose(NodeId(0), &[(0..node_count).map(NodeId).collect()]);
        let mut phase = Phase::Working { since: Instant::ZERO };
        let mut elapsed = Duration::ZERO;
        let mut worked_ms = 0;
        while elapsed < Duration::from_secs(30) {
            let now = Instant::ZERO + LOG_IDLE_TIME + elapsed;
            let mut conditions = Conditions {
                now,
                window_wait: rotation.wait_at(Timestamp(elapsed.as_millis() as u64)),
                synced_at: now,
                sync_nanos_recent: 100,
                sync_nanos_usual: 100,
            };
            change(&mut conditions);
            let (next, pause) = choose_pause(phase, conditions);
            assert!(pause <= PAUSE_MAX);
            phase = next;
            elapsed += pause;
            if pause.is_zero() {
                worked_ms += 10;
                elapsed += Duration::from_millis(10);
            }
        }
        (worked_ms + 150) / 300
    }

    #[test]
    fn compaction_keeps_to_its_windows_unless_the_log_is_idle() {
        assert_eq!(work_percent(3, |_| {}), 33);
        assert_eq!(work_percent(3, |conditions| conditions.synced_at = Instant::ZERO), 100);
    }

    #[test]
    fn compaction_slows_down_with_the_syncs_but_never_stops() {
        let with_syncs = |nanos| work_percent(1, |conditions| conditions.sync_nanos_recent = nanos);
        assert_eq!([149, 200, 400, 1 << 40].map(with_syncs), [100, 50, 25, 25]);
    }

    #[test]
    fn disk_that_is_always_slow_causes_no_pause() {
        let slow_disk = |conditions: &mut Conditions| {
            conditions.sync_nanos_recent = 50_000_000;
            conditions.sync_nanos_usual = 50_000_000;
        };
        assert_eq!(work_percent(1, slow_disk), 100);
    }
}
