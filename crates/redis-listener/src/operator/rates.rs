//! Measures the commands and bytes per second of one thread, from sweep to sweep.

use flotilla_listener::redis_metrics::RedisMetrics;
use std::cell::Cell;
use std::time::Instant;

#[derive(Default)]
pub(crate) struct Rates(Cell<Option<Totals>>);

#[derive(Clone, Copy)]
struct Totals {
    at: Instant,
    commands: u64,
    received_bytes: u64,
    sent_bytes: u64,
}

impl Rates {
    pub(crate) fn update(&self, metrics: &RedisMetrics) {
        let now = Totals {
            at: Instant::now(),
            commands: metrics.stats.commands.get(),
            received_bytes: metrics.received_bytes.get(),
            sent_bytes: metrics.sent_bytes.get(),
        };
        let Some(before) = self.0.replace(Some(now)) else { return };
        let seconds = (now.at - before.at).as_secs_f64();
        let rate = |growth: u64| (growth as f64 / seconds).round() as u64;
        metrics.commands_per_second.set(rate(now.commands - before.commands));
        metrics.received_bytes_per_second.set(rate(now.received_bytes - before.received_bytes));
        metrics.sent_bytes_per_second.set(rate(now.sent_bytes - before.sent_bytes));
    }
}
