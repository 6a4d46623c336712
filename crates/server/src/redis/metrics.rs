//! Metrics of the Redis listener.

use crate::metrics::{Exposition, Histogram, Sample};
use std::cell::Cell;

#[derive(Debug, Default)]
pub struct RedisMetrics {
    pub(super) connections: Cell<u64>,
    pub(super) accepted: Cell<u64>,
    pub(super) commands: Cell<u64>,
    pub(crate) reads: Cell<u64>,
    pub(crate) writes: Cell<u64>,
    pub(crate) failures: Cell<u64>,
    pub(crate) without_credentials: Cell<u64>,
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
        ]);
        let help = "Time of a Redis command, or of pipelined commands that run together.";
        exposition.histogram("flotilla_redis_duration_seconds", help, &[], &self.durations);
    }
}
