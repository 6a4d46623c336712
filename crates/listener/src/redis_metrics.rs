//! Metrics of the Redis listener. The HTTP server publishes them.

use crate::per_thread::Summable;
use flotilla_commands::Command;
use flotilla_host::metrics::{Counter, Exposition, Sample};
use flotilla_redis::Stats;
use std::sync::Arc;

#[derive(Debug, Default)]
pub struct RedisMetrics {
    pub stats: Arc<Stats>,
    pub connections: Counter,
    pub accepted: Counter,
    /// Connections over the limit.
    pub refused: Counter,
    /// Without the overhead of TLS.
    pub received_bytes: Counter,
    pub sent_bytes: Counter,
    pub error_replies: Counter,
    pub commands_per_second: Counter,
    pub received_bytes_per_second: Counter,
    pub sent_bytes_per_second: Counter,
    pub by_command: ByCommand,
    pub without_credentials: Counter,
}

/// In the order of [`Command::all`].
#[derive(Debug)]
pub struct ByCommand(Vec<CommandMetrics>);

#[derive(Debug, Default)]
pub struct CommandMetrics {
    pub calls: Counter,
    pub nanos: Counter,
    /// Refused before they ran. These are not among `calls`.
    pub rejected: Counter,
    pub failed: Counter,
}

impl Default for ByCommand {
    fn default() -> ByCommand {
        ByCommand(Command::all().map(|_| CommandMetrics::default()).collect())
    }
}

impl ByCommand {
    pub fn of(&self, command: &Command) -> &CommandMetrics {
        &self.0[command.number()]
    }

    pub fn record(&self, command: &Command, nanos: u64) {
        let metrics = self.of(command);
        metrics.calls.increment();
        metrics.nanos.add(nanos);
    }
}

impl RedisMetrics {
    pub fn write(&self, exposition: &mut Exposition) {
        exposition.samples([
            Sample::gauge(
                "flotilla_redis_connections",
                "Open Redis connections.",
                self.connections.get(),
            ),
            Sample::counter(
                "flotilla_redis_connections_refused_total",
                "Redis connections refused because too many were open.",
                self.refused.get(),
            ),
            Sample::counter(
                "flotilla_redis_commands_total",
                "Redis commands received.",
                self.stats.commands.get(),
            ),
            Sample::counter(
                "flotilla_redis_failures_total",
                "Commands of Redis clients that the cluster could not serve.",
                self.stats.failures.get(),
            ),
            Sample::gauge(
                "flotilla_redis_blocked_clients",
                "Redis clients that wait in a blocking command.",
                self.stats.blocked.get(),
            ),
            Sample::counter(
                "flotilla_redis_undelivered_pops_total",
                "Blocking pops whose client disconnected during the commit.",
                self.stats.undelivered_pops.get(),
            ),
        ]);
        for (kind, count) in self.stats.errors() {
            let help = "Error replies to Redis clients: TRYAGAIN, CLUSTERDOWN, MISCONF, OOM, \
                        LOADING, unknown-outcome or other.";
            let sample = Sample::counter("flotilla_redis_errors_total", help, count);
            exposition.sample(&Sample { labels: &[("kind", kind)], ..sample });
        }
        let help = "Time of a Redis command, or of pipelined commands that run together.";
        exposition.histogram("flotilla_redis_duration_seconds", help, &[], &self.stats.durations);
    }
}

impl Summable for RedisMetrics {
    fn add(&self, other: &RedisMetrics) {
        self.stats.add(&other.stats);
        self.connections.add(other.connections.get());
        self.accepted.add(other.accepted.get());
        self.refused.add(other.refused.get());
        self.received_bytes.add(other.received_bytes.get());
        self.sent_bytes.add(other.sent_bytes.get());
        self.error_replies.add(other.error_replies.get());
        self.commands_per_second.add(other.commands_per_second.get());
        self.received_bytes_per_second.add(other.received_bytes_per_second.get());
        self.sent_bytes_per_second.add(other.sent_bytes_per_second.get());
        for (sum, part) in self.by_command.0.iter().zip(&other.by_command.0) {
            sum.calls.add(part.calls.get());
            sum.nanos.add(part.nanos.get());
            sum.rejected.add(part.rejected.get());
            sum.failed.add(part.failed.get());
        }
        self.without_credentials.add(other.without_credentials.get());
    }
}
