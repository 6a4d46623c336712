//! Requests per second in the last five minutes, for the charts of the dashboard (`GET /v1/stats`).
//!
//! Each sample is the difference between the [`Totals`] of all threads and those of the last
//! sample, divided by the time between them. Percentiles are interpolated from the buckets of
//! the histograms.

use crate::metrics::Totals;
use bytes::Bytes;
use flotilla_host::clock::Clock;
use flotilla_protocol::status::Figures;
use serde::Serialize;
use std::collections::VecDeque;

const INTERVAL_MS: u64 = 1_000;
const SAMPLES_MAX: usize = 300;

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct StatsSample {
    /// The end of the interval.
    at_ms: u64,
    /// Gets and scans.
    reads: u64,
    /// Puts, deletes, increments, batches and transactions.
    writes: u64,
    /// Reads and writes with a 5xx response.
    errors: u64,
    /// Of reads and writes; null if there were none.
    p50_us: Option<u64>,
    p99_us: Option<u64>,
}

#[derive(Default)]
pub(super) struct RecentStats {
    clock: Clock,
    taken_ms: u64,
    totals: Totals,
    /// Oldest first.
    samples: VecDeque<StatsSample>,
}

#[derive(Serialize)]
struct StatsAnswer<'a> {
    node: &'a str,
    interval_ms: u64,
    samples: &'a VecDeque<StatsSample>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counts: Option<ClusterCounts>,
}

/// Null stands for a count that is not available.
#[derive(Serialize)]
pub(super) struct ClusterCounts {
    pub(super) keys: Option<u64>,
    pub(super) connected_clients: Option<u64>,
    pub(super) blocked_clients: Option<u64>,
}

impl RecentStats {
    /// Takes a sample if the last one is old enough, and returns it.
    pub(super) fn sample(
        &mut self,
        now_ms: u64,
        totals: impl FnOnce() -> Totals,
    ) -> Option<Figures> {
        if now_ms < self.taken_ms + INTERVAL_MS {
            return None;
        }
        let elapsed_ms = now_ms - std::mem::replace(&mut self.taken_ms, now_ms);
        self.push(self.clock.now().wall.0, elapsed_ms, totals());
        let StatsSample { reads, writes, errors, p50_us, p99_us, .. } =
            self.samples.back()?.clone();
        Some(Figures { reads, writes, errors, p50_us, p99_us, ..Figures::default() })
    }

    fn push(&mut self, at_ms: u64, elapsed_ms: u64, totals: Totals) {
        let since = totals.since(&self.totals);
        self.totals = totals;
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        // A single error must not be rounded away.
        let rate = |count: u64| ((1_000 * count + elapsed_ms / 2) / elapsed_ms).max(count.min(1));
        self.samples.push_back(StatsSample {
            at_ms,
            reads: rate(since.reads),
            writes: rate(since.writes),
            errors: rate(since.errors),
            p50_us: since.percentile_us(50),
            p99_us: since.percentile_us(99),
        });
    }

    pub(super) fn to_json(&self, node: &str, counts: Option<ClusterCounts>) -> Bytes {
        let answer = StatsAnswer { node, interval_ms: INTERVAL_MS, samples: &self.samples, counts };
        serde_json::to_vec(&answer).expect("plain data with text keys").into()
    }
}

#[cfg(test)]
mod tests {
    use super::super::route::RouteKind;
    use super::*;
    use crate::metrics::HttpMetrics;
    use flotilla_listener::redis_metrics::RedisMetrics;
    use hyper::StatusCode;
    use std::time::Duration;

    const OK: StatusCode = StatusCode::OK;

    fn record(metrics: &HttpMetrics, route: RouteKind, status: StatusCode, micros: u64) {
        metrics.record(route, status, false, Duration::from_micros(micros));
    }

    fn totals(metrics: &HttpMetrics) -> Totals {
        metrics.totals(&RedisMetrics::default())
    }

    fn last(stats: &RecentStats) -> StatsSample {
        stats.samples.back().expect("a sample").clone()
    }

    #[test]
    fn sample_counts_requests_since_previous_sample() {
        let mut stats = RecentStats::default();
        let metrics = HttpMetrics::default();
        record(&metrics, RouteKind::KvGet, OK, 40);
        record(&metrics, RouteKind::Scan, StatusCode::NOT_FOUND, 40);
        record(&metrics, RouteKind::KvPut, StatusCode::SERVICE_UNAVAILABLE, 40);
        record(&metrics, RouteKind::Probe, StatusCode::SERVICE_UNAVAILABLE, 40);
        stats.push(1_000, INTERVAL_MS, totals(&metrics));
        let first = last(&stats);
        assert_eq!(
            (first.at_ms, first.reads, first.writes, first.errors),
            (1_000, 2, 1, 1),
            "probes are neither reads nor writes"
        );
        record(&metrics, RouteKind::Batch, OK, 40);
        stats.push(2_000, INTERVAL_MS, totals(&metrics));
        assert_eq!((last(&stats).reads, last(&stats).writes, last(&stats).errors), (0, 1, 0));
        stats.push(3_000, INTERVAL_MS, totals(&metrics));
        assert_eq!(
            last(&stats),
            StatsSample {
                at_ms: 3_000,
                reads: 0,
                writes: 0,
                errors: 0,
                p50_us: None,
                p99_us: None
            }
        );
    }

    #[test]
    fn percentiles_cover_one_interval() {
        let mut stats = RecentStats::default();
        let metrics = HttpMetrics::default();
        for _ in 0..98 {
            record(&metrics, RouteKind::KvGet, OK, 200);
        }
        record(&metrics, RouteKind::KvPut, OK, 20_000);
        record(&metrics, RouteKind::KvPut, OK, 20_000);
        stats.push(1_000, INTERVAL_MS, totals(&metrics));
        let (p50, p99) = (last(&stats).p50_us.expect("some"), last(&stats).p99_us.expect("some"));
        assert!((100..=250).contains(&p50) && (10_000..=25_000).contains(&p99), "{p50} {p99}");
        record(&metrics, RouteKind::KvGet, OK, 60_000_000);
        stats.push(2_000, INTERVAL_MS, totals(&metrics));
        assert_eq!(last(&stats).p50_us, Some(10_000_000), "the last bucket has no upper bound");
    }

    #[test]
    fn oldest_samples_are_dropped() {
        let mut stats = RecentStats::default();
        let metrics = HttpMetrics::default();
        for second in 1..=SAMPLES_MAX as u64 + 7 {
            stats.push(second, INTERVAL_MS, totals(&metrics));
        }
        let json: serde_json::Value =
            serde_json::from_slice(&stats.to_json("n1", None)).expect("JSON");
        assert_eq!((&json["node"], &json["interval_ms"]), (&"n1".into(), &1_000.into()));
        let samples = json["samples"].as_array().expect("samples");
        assert_eq!(
            (samples.len(), &samples[0]["at_ms"], &samples[0]["p50_us"]),
            (SAMPLES_MAX, &8.into(), &serde_json::Value::Null)
        );
    }

    #[test]
    fn a_steady_load_has_its_rate_in_intervals_of_any_length() {
        let mut stats = RecentStats::default();
        let metrics = HttpMetrics::default();
        let mut rates = Vec::new();
        for now_ms in (5..=9_000).step_by(5) {
            record(&metrics, RouteKind::KvGet, OK, 40);
            if [1_000, 1_995, 2_500, 3_500, 9_000].contains(&now_ms) {
                rates.extend(stats.sample(now_ms, || totals(&metrics)).map(|own| own.reads));
            }
        }
        assert_eq!(rates, [200; 4]);
    }

    #[test]
    fn samples_are_one_second_apart() {
        let mut stats = RecentStats::default();
        let metrics = HttpMetrics::default();
        for now_ms in (0..=3_500).step_by(500) {
            stats.sample(now_ms, || totals(&metrics));
        }
        assert_eq!(stats.samples.len(), 3);
    }
}
