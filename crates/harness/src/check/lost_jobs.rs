//! Decides which lost jobs the store must answer for.
//!
//! A worker that uses `BRPOP` loses the job on its way if its node is killed, frozen or cut off, or
//! if it gives up its connection. Each such event excuses one job that may have been on its way at
//! that time. The program must have one worker, and a queue that keeps its order. Positions in its
//! output serve as times.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// A worker prints this line when it closes a connection on which it awaits a pop.
const GAVE_UP: &str = "gave up";

/// The lost jobs without an excuse. `failures` has the bytes of `output` that were printed during
/// each failure of the worker's node.
pub fn unexcused(output: &str, failures: &[Range<usize>]) -> anyhow::Result<Vec<u64>> {
    let mut excuses = failures.to_vec();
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
            _ if line == GAVE_UP => excuses.push(position..position),
            _ => {}
        }
        position += line.len() + 1;
    }
    excuses.sort_by_key(|excuse| excuse.end);
    let mut jobs = Vec::new();
    for &job in acknowledged.keys().filter(|job| !completed.contains(job)) {
        // Its pop follows the enqueue of the previous job, and precedes the end of a later one.
        let earliest = acknowledged.range(..job).next_back().map_or(0, |(_, at)| *at);
        let latest = progress.range(job..).next().map_or(usize::MAX, |(_, at)| *at);
        match excuses.iter().position(|excuse| excuse.start <= latest && earliest <= excuse.end) {
            Some(index) => drop(excuses.remove(index)),
            None => jobs.push(job),
        }
    }
    Ok(jobs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `+N` is acknowledged, `-N` completed, and `!` gave up. A failure lasts from `[` to `]`.
    fn unexcused_in(events: &str) -> Vec<u64> {
        let mut output = String::new();
        let mut failures = Vec::new();
        let mut began = 0;
        for event in events.split(' ') {
            match event.split_at(1) {
                ("+", job) => output += &format!("acknowledged {job}\n"),
                ("-", job) => output += &format!("completed {job}\n"),
                ("!", _) => output += "gave up\n",
                ("[", _) => began = output.len(),
                _ => failures.push(began..output.len()),
            }
        }
        unexcused(&output, &failures).expect("valid")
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
