//! Decides which lost jobs the store must answer for.
//!
//! A worker that uses `BRPOP` loses the job on its way if its node is killed, frozen or cut off, or
//! if it gives up its connection. Each such event excuses one job that may have been on its way at
//! that time. If the worker gives up while it records a job that it has received, it names that
//! job, which is excused unless the record turns up after all. The program must have one worker,
//! and a queue that keeps its order. Positions in its output serve as times.

use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A worker prints this line when it closes a connection on which it awaits a pop.
const GAVE_UP: &str = "gave up";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub enum Excuse {
    NodeFailed,
    GaveUpPop,
    GaveUpRecord,
}

/// Each lost job, with its excuse if it has one. `failures` has the bytes of `output` that were
/// printed during each failure of the worker's node.
pub fn trace(
    output: &str,
    failures: &[Range<usize>],
) -> anyhow::Result<BTreeMap<u64, Option<Excuse>>> {
    let mut events = Vec::from_iter(failures.iter().map(|at| (at.clone(), Excuse::NodeFailed)));
    let mut unrecorded = BTreeSet::new();
    // The position at which each job last went back from its record to the queue.
    let mut returned = BTreeMap::new();
    let mut acknowledged = BTreeMap::new();
    let mut completed = BTreeSet::new();
    // The position of each completion that is the highest so far.
    let mut progress: BTreeMap<u64, usize> = BTreeMap::new();
    let mut position = 0;
    for line in output.split('\n') {
        match line.split_once(' ') {
            Some(("acknowledged", job)) => {
                acknowledged.insert(job.parse::<u64>()?, position);
            }
            Some(("completed", job)) => {
                let job = job.parse()?;
                completed.insert(job);
                if progress.last_key_value().is_none_or(|(highest, _)| job > *highest) {
                    progress.insert(job, position);
                }
            }
            Some(("unrecorded", job)) => {
                unrecorded.insert(job.parse::<u64>()?);
            }
            Some(("recorded", job)) => {
                let job: u64 = job.parse()?;
                unrecorded.remove(&job);
                returned.insert(job, position + line.len());
            }
            _ if line == GAVE_UP => events.push((position..position, Excuse::GaveUpPop)),
            _ => {}
        }
        position += line.len() + 1;
    }
    let first_end_from = |job: u64| progress.range(job..).next().map_or(usize::MAX, |(_, at)| *at);
    let time_of_last_pop = |job: u64| match returned.get(&job) {
        // It follows the enqueue of the previous job, and precedes the end of a later one.
        None => acknowledged.range(..job).next_back().map_or(0, |(_, at)| *at)..first_end_from(job),
        // The job returns to the head, so only a pop in flight can take a newer one first.
        Some(&start) => {
            let mut newer = acknowledged.iter().filter(|(_, at)| **at > start);
            start..newer.nth(1).map_or(usize::MAX, |(job, _)| first_end_from(*job))
        }
    };
    let lost = acknowledged.keys().filter(|job| !completed.contains(job));
    let mut lost = Vec::from_iter(lost.map(|&job| (job, time_of_last_pop(job))));
    // In these orders, no job takes an event that another one needs.
    lost.sort_by_key(|(_, pop)| pop.end);
    events.sort_by_key(|(at, _)| at.end);
    let mut jobs = BTreeMap::new();
    for (job, pop) in lost {
        if unrecorded.contains(&job) {
            jobs.insert(job, Some(Excuse::GaveUpRecord));
            continue;
        }
        let event = events.iter().position(|(at, _)| at.start <= pop.end && pop.start <= at.end);
        jobs.insert(job, event.map(|index| events.remove(index).1));
    }
    Ok(jobs)
}

/// The jobs of a [`trace`] that the store must answer for.
pub fn unexcused(jobs: &BTreeMap<u64, Option<Excuse>>) -> Vec<u64> {
    jobs.iter().filter(|(_, excuse)| excuse.is_none()).map(|(job, _)| *job).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `+N` is acknowledged, `-N` completed, `?N` unrecorded, `=N` recorded, and `!` gave up. A
    /// failure lasts from `[` to `]`.
    fn trace_of(events: &str) -> BTreeMap<u64, Option<Excuse>> {
        let mut output = String::new();
        let mut failures = Vec::new();
        let mut began = 0;
        for event in events.split(' ') {
            match event.split_at(1) {
                ("+", job) => output += &format!("acknowledged {job}\n"),
                ("-", job) => output += &format!("completed {job}\n"),
                ("?", job) => output += &format!("unrecorded {job}\n"),
                ("=", job) => output += &format!("recorded {job}\n"),
                ("!", _) => output += "gave up\n",
                ("[", _) => began = output.len(),
                _ => failures.push(began..output.len()),
            }
        }
        trace(&output, &failures).expect("valid")
    }

    fn unexcused_in(events: &str) -> Vec<u64> {
        unexcused(&trace_of(events))
    }

    #[test]
    fn abandoned_record_excuses_only_its_own_job() {
        assert_eq!(unexcused_in("+1 +2 ?1 +3 -3"), [2]);
        assert_eq!(unexcused_in("+1 +2 ?1 -1 +3 -3"), [2]);
        let excuses = [Excuse::GaveUpRecord, Excuse::GaveUpPop, Excuse::NodeFailed].map(Some);
        assert_eq!(trace_of("+1 ?1 +2 ! [ +3 ] +4 -4"), (1..).zip(excuses).collect());
    }

    #[test]
    fn abandoned_record_that_was_applied_excuses_nothing() {
        assert_eq!(unexcused_in("+1 ?1 =1 +2 -2"), [1]);
        assert!(unexcused_in("+1 ?1 =1 ?1 +2 -2").is_empty());
    }

    #[test]
    fn returned_job_needs_an_event_during_its_last_pop() {
        for events in ["+1 ?1 +2 -2 =1 ! +3 -3", "+1 +2 =1 =2 -2 ! +3 -3", "+1 =1 +2 -2 ! +3 -3"] {
            assert!(unexcused_in(events).is_empty(), "{events}");
        }
        for events in ["+1 [ ?1 ] =1 +2 -2", "+1 ! ?1 =1 +2 -2", "+1 =1 +2 -2 +3 -3 !"] {
            assert_eq!(unexcused_in(events), [1], "{events}");
        }
        // Job 2 can use only the first event, and job 1 either.
        assert!(unexcused_in("+1 +2 =1 ! +3 -3 +4 ! -4").is_empty());
    }

    #[test]
    fn each_failure_or_abandoned_pop_excuses_one_job() {
        assert_eq!(unexcused_in("+1 -1 +2 +3 -3"), [2]);
        assert!(unexcused_in("+1 -1 +2 [ +3 ] -3").is_empty());
        assert!(unexcused_in("+1 -1 +2 ! +3 -3").is_empty());
        assert_eq!(unexcused_in("+1 -1 +2 [ +3 ] +4 -4"), [3]);
        assert!(unexcused_in("+1 -1 +2 [ +3 ! ] +4 -4").is_empty());
    }

    #[test]
    fn event_at_another_time_excuses_nothing() {
        assert_eq!(unexcused_in("[ ! +1 ] -1 +2 -2 +3 +4 -4"), [3]);
        assert_eq!(unexcused_in("+1 +2 -2 +3 [ ! -3 ]"), [1]);
    }
}
