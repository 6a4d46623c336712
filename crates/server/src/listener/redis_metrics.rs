//! Metrics of the Redis listener. The HTTP server publishes them.

use super::per_thread::Summable;
use crate::metrics::{Counter, Exposition, Histogram, Sample};

#[derive(Debug, Default)]
pub struct RedisMetrics {
    pub(crate) connections: Counter,
    pub(crate) accepted: Counter,
    pub(crate) commands: Counter,
    pub(crate) reads: Counter,
    pub(crate) writes: Counter,
    pub(crate) failures: Counter,
    pub(crate) blocked: Counter,
    pub(crate) undelivered_pops: Counter,
    /// Values that gets have found, and not found.
    pub(crate) hits: Counter,
    pub(crate) misses: Counter,
    pub(crate) without_credentials: Counter,
    pub(crate) durations: Histogram,
}

impl RedisMetrics {
    pub(crate) fn write(&self, exposition: &mut Exposition) {
        exposition.samples([
            Sample::gauge(
                "flotilla_redis_connections",
                "Open Redis connections.",
                self.connections.get(),
            ),
            Sample::counter(
                "flotilla_redis_commands_total",
                "Redis commands received.",
                self.commands.get(),
            ),
            Sample::counter(
                "flotilla_redis_failures_total",
                "Requests of Redis clients that the cluster could not serve.",
                self.failures.get(),
            ),
            Sample::gauge(
                "flotilla_redis_blocked_clients",
                "Redis clients that wait in a blocking command.",
                self.blocked.get(),
            ),
            Sample::counter(
                "flotilla_redis_undelivered_pops_total",
                "Blocking pops whose client disconnected during the commit.",
                self.undelivered_pops.get(),
            ),
        ]);
        let help = "Time of a Redis command, or of pipelined commands that run together.";
        exposition.histogram("flotilla_redis_duration_seconds", help, &[], &self.durations);
    }
}

impl Summable for RedisMetrics {
    fn add(&self, other: &RedisMetrics) {
        self.connections.add(other.connections.get());
        self.accepted.add(other.accepted.get());
        self.commands.add(other.commands.get());
        self.reads.add(other.reads.get());
        self.writes.add(other.writes.get());
        self.failures.add(other.failures.get());
        self.without_credentials.add(other.without_credentials.get());
        self.blocked.add(other.blocked.get());
        self.undelivered_pops.add(other.undelivered_pops.get());
        self.hits.add(other.hits.get());
        self.misses.add(other.misses.get());
        self.durations.add(&other.durations);
    }
}
