//! What the connections of one thread count.

use crate::dispatch::EXEC_ABORT;
use crate::{ErrorCodes, NO_PLACE, Outage};
use flotilla_api::redis::OUTCOME_UNKNOWN;
use flotilla_types::{Counter, Histogram};

/// The start of each reply that reports a failure of the cluster, and its name in the metrics.
const FAILURE_KINDS: [(&str, &str); 6] = [
    ("TRYAGAIN ", "TRYAGAIN"),
    ("CLUSTERDOWN ", "CLUSTERDOWN"),
    ("MISCONF ", "MISCONF"),
    ("OOM ", "OOM"),
    ("LOADING ", "LOADING"),
    (OUTCOME_UNKNOWN, "unknown-outcome"),
];

#[derive(Debug, Default)]
pub struct Stats {
    pub commands: Counter,
    pub reads: Counter,
    pub writes: Counter,
    pub failures: Counter,
    failures_by_kind: [Counter; FAILURE_KINDS.len()],
    other_errors: Counter,
    pub error_codes: ErrorCodes,
    pub blocked: Counter,
    pub undelivered_pops: Counter,
    /// Values that gets have found, and not found.
    pub hits: Counter,
    pub misses: Counter,
    pub durations: Histogram,
}

impl Stats {
    /// The text decides, because the errors of executors and other nodes arrive only as text.
    pub(crate) fn count_error(&self, reply: &str) {
        self.error_codes.count(reply);
        // Otherwise the load balancer of a standby would cause the alert for failed commands.
        if Outage::is_reported_by(reply) {
            return;
        }
        let cause = reply.trim_prefix(EXEC_ABORT);
        match FAILURE_KINDS.iter().position(|(start, _)| cause.starts_with(start)) {
            Some(kind) => {
                self.failures.increment();
                self.failures_by_kind[kind].increment();
            }
            // The listener counts a refused connection.
            None if reply == NO_PLACE => {}
            None => self.other_errors.increment(),
        }
    }

    /// The number of error replies of each kind.
    pub fn errors(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let kinds = FAILURE_KINDS.iter().zip(&self.failures_by_kind);
        let failures = kinds.map(|((_, name), count)| (*name, count.get()));
        failures.chain([("other", self.other_errors.get())])
    }

    pub fn add(&self, other: &Stats) {
        self.commands.add(other.commands.get());
        self.reads.add(other.reads.get());
        self.writes.add(other.writes.get());
        self.failures.add(other.failures.get());
        for (sum, part) in self.failures_by_kind.iter().zip(&other.failures_by_kind) {
            sum.add(part.get());
        }
        self.other_errors.add(other.other_errors.get());
        self.error_codes.add(&other.error_codes);
        self.blocked.add(other.blocked.get());
        self.undelivered_pops.add(other.undelivered_pops.get());
        self.hits.add(other.hits.get());
        self.misses.add(other.misses.get());
        self.durations.add(&other.durations);
    }
}
