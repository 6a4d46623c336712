//! The results of a run.

use crate::BatchSizes;
use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LatencyMs {
    pub mean: f64,
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p999: f64,
    pub max: f64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct LoadReport {
    /// Successful requests: status 2xx, or 404 for a read.
    pub operations: u64,
    /// Reads of missing keys.
    pub misses: u64,
    pub seconds: f64,
    pub operations_per_s: f64,
    /// Failed requests by status. 0 means a broken connection.
    pub failures: BTreeMap<u16, u64>,
    /// From the time when the request was sent (closed loop) or due (open loop).
    pub latency: LatencyMs,
    /// From the time when the request was sent. Only for an open loop.
    pub service_time: Option<LatencyMs>,
    /// The number of server processes on this machine.
    pub server_processes: usize,
    /// CPU time of the servers per 100,000 operations.
    pub server_cpu_s_per_100k: Option<f64>,
    /// The same by name of the thread.
    pub thread_cpu_s_per_100k: BTreeMap<String, f64>,
    /// Only for nodes on this machine, and with writes.
    pub batches: Option<BatchSizes>,
    /// CPU time of the load generator per 100,000 operations.
    pub client_cpu_s_per_100k: Option<f64>,
}

impl LatencyMs {
    pub(super) fn of(histogram: &Histogram<u64>) -> LatencyMs {
        let ms = |nanos: u64| nanos as f64 / 1e6;
        let quantile = |q| ms(histogram.value_at_quantile(q));
        LatencyMs {
            mean: histogram.mean() / 1e6,
            p50: quantile(0.5),
            p90: quantile(0.9),
            p99: quantile(0.99),
            p999: quantile(0.999),
            max: ms(histogram.max()),
        }
    }
}

impl LoadReport {
    pub fn failure_count(&self) -> u64 {
        self.failures.values().sum()
    }

    pub fn lines(&self) -> Vec<String> {
        let row = |name: &str, l: &LatencyMs| {
            format!(
                "{name:<13} mean {:.2}  p50 {:.2}  p90 {:.2}  p99 {:.2}  p99.9 {:.2}  max {:.2} ms",
                l.mean, l.p50, l.p90, l.p99, l.p999, l.max
            )
        };
        let mut lines = vec![
            format!(
                "operations    {} in {:.1} s: {:.0} per second",
                self.operations, self.seconds, self.operations_per_s
            ),
            row("latency", &self.latency),
        ];
        lines.extend(
            self.service_time.as_ref().map(|service_time| row("service time", service_time)),
        );
        if self.misses > 0 {
            lines.push(format!("misses        {} reads of missing keys", self.misses));
        }
        if !self.failures.is_empty() {
            let part = |(status, count): (&u16, &u64)| match status {
                0 => format!("{count} broken connections"),
                _ => format!("{count} with status {status}"),
            };
            let parts: Vec<String> = self.failures.iter().map(part).collect();
            lines.push(format!("failures      {}", parts.join(", ")));
        }
        lines.push(match self.server_cpu_s_per_100k {
            Some(cpu) => format!(
                "server CPU    {cpu:.2} s per 100k operations, {} processes",
                self.server_processes
            ),
            None => "server CPU    unavailable: a server is remote or has stopped".to_owned(),
        });
        let threads = self.thread_cpu_s_per_100k.iter().filter(|(_, cpu)| **cpu >= 0.01);
        let threads: Vec<String> = threads.map(|(name, cpu)| format!("{name} {cpu:.2}")).collect();
        if !threads.is_empty() {
            lines.push(format!("by thread     {} s", threads.join("  ")));
        }
        lines.extend(self.batches.map(|BatchSizes { writes_per_log_entry, writes_per_sync }| {
            format!(
                "batches       {writes_per_log_entry:.2} writes per log entry, \
                 {writes_per_sync:.2} per sync"
            )
        }));
        lines.extend(
            self.client_cpu_s_per_100k
                .map(|cpu| format!("client CPU    {cpu:.2} s per 100k operations")),
        );
        lines
    }
}

/// Seconds per 100,000 operations.
pub(super) fn per_100k(time: Duration, operations: u64) -> Option<f64> {
    (operations > 0).then(|| time.as_secs_f64() * 1e5 / operations as f64)
}
