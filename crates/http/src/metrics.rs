//! Metrics of the HTTP server.

use crate::route::RouteKind;
use flotilla_host::metrics::{Counter, Exposition, Histogram, MetricKind, MetricValue, Sample};
use flotilla_listener::per_thread::Summable;
use flotilla_listener::redis_metrics::RedisMetrics;
use hyper::StatusCode;
use std::time::Duration;

/// The labels `status` and `outcome` of finished requests.
const ENDS: [(&str, &str); 5] = [
    ("2xx", "ok"),
    ("3xx", "ok"),
    ("4xx", "not-applied"),
    ("5xx", "not-applied"),
    ("5xx", "unknown"),
];

const READS: [RouteKind; 3] = [RouteKind::KvGet, RouteKind::Scan, RouteKind::Search];
const WRITES: [RouteKind; 6] = [
    RouteKind::KvPut,
    RouteKind::KvDelete,
    RouteKind::KvIncrement,
    RouteKind::DeleteRange,
    RouteKind::Batch,
    RouteKind::Transaction,
];
/// The 5xx entries of [`ENDS`].
const FAILED: std::ops::Range<usize> = 3..5;

/// Requests for keys since the start, or in an interval.
#[derive(Clone, Debug, Default)]
pub(super) struct Totals {
    pub(super) reads: u64,
    pub(super) writes: u64,
    /// Reads and writes with a 5xx response.
    pub(super) errors: u64,
    /// The buckets of [`Histogram`] with their upper bounds.
    durations: Vec<(Option<Duration>, u64)>,
}

#[derive(Default)]
pub(super) struct HttpMetrics {
    requests: [[Counter; ENDS.len()]; RouteKind::ALL.len()],
    durations: [Histogram; RouteKind::ALL.len()],
    body_bytes_in: Counter,
    body_bytes_out: Counter,
    pub(super) without_credentials: Counter,
    pub(super) connections_refused: Counter,
    pub(super) connections: Counter,
}

impl HttpMetrics {
    pub(super) fn record(
        &self,
        route: RouteKind,
        status: StatusCode,
        unknown: bool,
        took: Duration,
    ) {
        let end = match status.as_u16() {
            _ if unknown => 4,
            ..300 => 0,
            300..400 => 1,
            400..500 => 2,
            _ => 3,
        };
        self.requests[route as usize][end].increment();
        self.durations[route as usize].record(took);
    }

    pub(super) fn count_bytes_in(&self, bytes: u64) {
        self.body_bytes_in.add(bytes);
    }

    pub(super) fn count_bytes_out(&self, bytes: u64) {
        self.body_bytes_out.add(bytes);
    }

    /// The requests for keys over both protocols.
    pub(super) fn totals(&self, redis: &RedisMetrics) -> Totals {
        let sum = |counters: &[Counter]| counters.iter().map(Counter::get).sum::<u64>();
        let count = |route: &RouteKind| sum(&self.requests[*route as usize]);
        let mut errors = redis.stats.failures.get();
        let durations = Histogram::default();
        durations.add(&redis.stats.durations);
        for route in READS.into_iter().chain(WRITES) {
            errors += sum(&self.requests[route as usize][FAILED]);
            durations.add(&self.durations[route as usize]);
        }
        Totals {
            reads: READS.iter().map(count).sum::<u64>() + redis.stats.reads.get(),
            writes: WRITES.iter().map(count).sum::<u64>() + redis.stats.writes.get(),
            errors,
            durations: durations.buckets().collect(),
        }
    }

    pub(super) fn write(&self, exposition: &mut Exposition, redis: &RedisMetrics) {
        for route in RouteKind::ALL {
            for ((status, outcome), count) in ENDS.iter().zip(&self.requests[route as usize]) {
                exposition.sample(&Sample {
                    name: "flotilla_http_requests_total",
                    help: "HTTP requests by route, status class and outcome. The outcome is \
                           unknown for a write that may have been applied.",
                    kind: MetricKind::Counter,
                    labels: &[("route", route.as_str()), ("status", status), ("outcome", outcome)],
                    value: MetricValue::Count(count.get()),
                });
            }
        }
        for route in RouteKind::ALL {
            let name = "flotilla_http_request_duration_seconds";
            let help = "Time from the request headers to the response.";
            exposition.histogram(
                name,
                help,
                &[("route", route.as_str())],
                &self.durations[route as usize],
            );
        }
        exposition.samples([
            Sample::gauge(
                "flotilla_http_connections",
                "Open HTTP connections.",
                self.connections.get(),
            ),
            Sample::counter(
                "flotilla_http_connections_refused_total",
                "HTTP connections refused because too many were open.",
                self.connections_refused.get(),
            ),
            Sample::counter(
                "flotilla_requests_without_credentials_total",
                "Requests without a token or client certificate, except for probes and public \
                 files.",
                self.without_credentials.get() + redis.without_credentials.get(),
            ),
            Sample::counter(
                "flotilla_http_request_body_bytes_total",
                "Bytes of request bodies received.",
                self.body_bytes_in.get(),
            ),
            Sample::counter(
                "flotilla_http_response_body_bytes_total",
                "Bytes of response bodies sent.",
                self.body_bytes_out.get(),
            ),
        ]);
        redis.write(exposition);
    }
}

impl Summable for HttpMetrics {
    fn add(&self, other: &HttpMetrics) {
        for (sum, count) in self.requests.as_flattened().iter().zip(other.requests.as_flattened()) {
            sum.add(count.get());
        }
        for (sum, durations) in self.durations.iter().zip(&other.durations) {
            sum.add(durations);
        }
        self.body_bytes_in.add(other.body_bytes_in.get());
        self.body_bytes_out.add(other.body_bytes_out.get());
        self.without_credentials.add(other.without_credentials.get());
        self.connections_refused.add(other.connections_refused.get());
        self.connections.add(other.connections.get());
    }
}

impl Totals {
    /// The difference from `earlier`.
    pub(super) fn since(&self, earlier: &Totals) -> Totals {
        let earlier_count =
            |bucket: usize| earlier.durations.get(bucket).map_or(0, |(_, count)| *count);
        let durations = self
            .durations
            .iter()
            .enumerate()
            .map(|(at, (bound, count))| (*bound, count - earlier_count(at)));
        Totals {
            reads: self.reads - earlier.reads,
            writes: self.writes - earlier.writes,
            errors: self.errors - earlier.errors,
            durations: durations.collect(),
        }
    }

    /// A percentile of the durations, interpolated within its bucket; `None` without requests.
    pub(super) fn percentile_us(&self, percent: u64) -> Option<u64> {
        let total: u64 = self.durations.iter().map(|(_, count)| count).sum();
        if total == 0 {
            return None;
        }
        let rank = (total * percent).div_ceil(100);
        let mut below = 0;
        let mut lower = Duration::ZERO;
        for (bound, count) in &self.durations {
            // The last bucket has no upper bound.
            let upper = bound.unwrap_or(lower);
            if below + count >= rank {
                let part = (rank - below) as f64 / *count as f64;
                return Some((lower + (upper - lower).mul_f64(part)).as_micros() as u64);
            }
            below += count;
            lower = upper;
        }
        None
    }
}
