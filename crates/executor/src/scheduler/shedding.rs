//! Refuses slow calls at once if they would only wait for the second thread until their deadline.

use super::passes::QUICK_TIME;
use super::{PendingCall, Scheduler};
use flotilla_commands::{CallReply, Delay, ErrorKind};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::Instant;
use std::collections::VecDeque;
use std::time::Duration;

/// The waiting calls may need about this much time together.
const BACKLOG_TIME_MAX: Duration = Duration::from_secs(5);
/// This many may always wait. A short one passes the others.
const CALLS_MIN: usize = 4;
/// An unfinished run starts over, and is expected to need twice its time.
const UNFINISHED_FACTOR: u32 = 3;
/// The estimate is the median of this many calls, so that one odd call refuses no others.
const SAMPLES: usize = 3;
/// After this time without a run, earlier ones say nothing about the next.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(1);

/// The time that the latest calls have needed on the second thread.
#[derive(Default)]
pub(super) struct Pace {
    /// With the ids of their calls.
    times: VecDeque<(u64, Duration)>,
    began: Instant,
    ended: Instant,
}

impl Pace {
    pub(super) fn begin_run(&mut self, now: Instant) {
        if now.saturating_since(self.ended) > SAMPLE_AGE_MAX {
            self.times.clear();
        }
        self.began = now;
    }

    pub(super) fn end_run(&mut self, call: u64, has_finished: bool, now: Instant) {
        self.ended = now;
        let time = now.saturating_since(self.began);

        let expected = if has_finished { time } else { UNFINISHED_FACTOR * time };
        let quick_run_time = time.min(QUICK_TIME);
        self.times.retain(|(other, _)| *other != call);
        self.times.truncate(SAMPLES - 1);
        self.times.push_front((call, quick_run_time + expected));
    }

    /// `None` while the time of a call is unknown.
    fn median(&self) -> Option<Duration> {
        if self.times.len() < SAMPLES {
            return None;
        }
        let mut times: Vec<Duration> = self.times.iter().map(|(_, time)| *time).collect();
        times.sort_unstable();
        Some(times[SAMPLES / 2])
    }

    /// How many equal calls may wait for the keys of one that has just run. They will be as slow,
    /// unless it has changed something.
    fn equal_calls_max(
        &self,
        ran: &PendingCall,
        result: &Result<CallReply, Delay>,
    ) -> Option<usize> {
        match result {
            Ok(CallReply::Refused(error)) if ErrorKind::of(error) == Some(ErrorKind::Limit) => {
                return Some(CALLS_MIN);
            }
            Ok(CallReply::Refused(_)) => {}
            Ok(CallReply::Done(answer)) if !answer.has_written => {}
            Err(_) if ran.request.is_read_only() => {}
            _ => return None,
        }
        // The first call may have waited for the disk, which the next ones need not.
        let (_, own_time) = self.times[0];
        Some(calls_max(ran.cpu_time.max(own_time.min(self.median().unwrap_or_default()))))
    }
}

/// How many calls of this time may wait.
fn calls_max(time: Duration) -> usize {
    let fitting = BACKLOG_TIME_MAX.as_micros() / time.as_micros().max(1);
    CALLS_MIN.max(fitting as usize)
}

impl Scheduler {
    /// Refuses the slow calls that would run too late. `ran` has just had a run with this result.
    pub(super) fn shed_slow_calls(&mut self, ran: &PendingCall, result: &Result<CallReply, Delay>) {
        let has_only_read = matches!(result, Ok(CallReply::Done(answer)) if !answer.has_written);
        self.shed_unwanted_reads(has_only_read.then_some(&*ran.request));
        let mut refused = Vec::new();
        let median = self.slow.thread().pace.median();
        let equal_calls_max = self.slow.thread().pace.equal_calls_max(ran, result);
        if let Some(median) = median {
            refused.extend(self.slow.take_surplus(calls_max(median)));
        }
        if let Some(count_max) = equal_calls_max
            && self.arrivals.calls() > count_max
        {
            let followers = self.queue.followers(ran, usize::MAX);
            let equal = followers.filter(|call| call.request.words().eq(ran.request.words()));
            let surplus: Vec<u64> = equal.skip(count_max).map(|call| call.number).collect();
            refused
                .extend(surplus.into_iter().filter_map(|number| self.queue.take_blocked(number)));
        }
        for call in refused {
            let detail = format!(
                "slow calls at the key's leader would wait longer than the limit of \
                 {BACKLOG_TIME_MAX:?}, so nothing was applied: send fewer at once"
            );
            self.answer(call, Err(Failure::not_applied(FailureReason::Overloaded, detail)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each run has the number of its call, the pause before it, and its time in milliseconds.
    fn calls_max(runs: &[(u64, u64, u64)]) -> Option<usize> {
        let mut pace = Pace::default();
        let mut now = Instant::ZERO;
        for &(call, pause_ms, time_ms) in runs {
            pace.begin_run(now + Duration::from_millis(pause_ms));
            now = pace.began + Duration::from_millis(time_ms);
            pace.end_run(call, true, now);
        }
        pace.median().map(super::calls_max)
    }

    #[test]
    fn limit_follows_the_median_of_recent_calls() {
        assert_eq!(calls_max(&[(1, 0, 30), (2, 0, 5_000), (3, 0, 10)]), Some(125));
        assert_eq!(calls_max(&[(1, 0, 5_000), (2, 0, 5_000), (3, 0, 10)]), Some(CALLS_MIN));
    }

    #[test]
    fn one_long_call_or_earlier_ones_set_no_limit() {
        assert_eq!(calls_max(&[(1, 0, 100), (1, 0, 1_000), (1, 0, 5_000)]), None);
        assert_eq!(calls_max(&[(1, 0, 900), (2, 0, 900), (3, 2_000, 900)]), None);
    }
}
