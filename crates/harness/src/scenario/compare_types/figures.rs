//! The figures of a run, and those that the counters of the nodes give.

use crate::node_client::Metrics;
use crate::report::Summary;
use flotilla_local_cluster::cluster::Cluster;
use std::collections::BTreeMap;

pub(super) const RATE: &str = "op/s";
pub(super) const CPU: &str = "CPU µs/op";
pub(super) const MEDIAN_MS: &str = "median ms";
pub(super) const P99_MS: &str = "p99 ms";
pub(super) const RUNS_PER_CALL: &str = "runs per call";
pub(super) const PER_COMMIT: &str = "op per commit";
pub(super) const SLOWEST_SHARE: &str = "slowest node, %";
pub(super) const SYNC_MS: &str = "sync ms";

const COUNTERS: [&str; 9] = [
    "flotilla_calls_total",
    "flotilla_call_runs_total",
    "flotilla_call_commits_total",
    "flotilla_link_writes_total",
    "flotilla_link_messages_sent_total",
    "flotilla_log_sync_duration_seconds_count",
    "flotilla_log_sync_duration_seconds_sum",
    "flotilla_call_conflicts_total",
    "flotilla_call_reservations_total",
];

pub(super) type Figures = BTreeMap<String, f64>;

/// One run of one load.
#[derive(Default)]
pub(super) struct Measurement {
    pub(super) operations: f64,
    pub(super) figures: Figures,
    /// The rate in each whole second.
    pub(super) by_second: Vec<f64>,
}

/// The values of [`COUNTERS`], summed over all nodes. A counter that a release lacks is zero.
#[derive(Default)]
pub(super) struct Counters([f64; COUNTERS.len()]);

impl Counters {
    pub(super) async fn read(clusters: &[Cluster]) -> anyhow::Result<Counters> {
        let mut counters = Counters::default();
        for address in clusters.iter().flat_map(Cluster::addresses) {
            let metrics = Metrics::fetch(address).await?;
            for (sum, name) in counters.0.iter_mut().zip(COUNTERS) {
                *sum += metrics.sum(name).unwrap_or(0.0);
            }
        }
        Ok(counters)
    }

    pub(super) fn figures_since(&self, earlier: &Counters, operations: f64) -> Figures {
        let [calls, runs, commits, link_writes, messages, syncs, sync_time, conflicts, reserved] =
            std::array::from_fn(|at| self.0[at] - earlier.0[at]);
        let figures = [
            (RUNS_PER_CALL, runs / calls),
            (PER_COMMIT, operations / commits),
            ("conflicts per 1,000 op", 1e3 * conflicts / operations),
            ("reservations per commit", reserved / commits),
            ("link writes/op", link_writes / operations),
            ("messages/op", messages / operations),
            ("syncs/op", syncs / operations),
            (SYNC_MS, 1e3 * sync_time / syncs),
        ];
        // A counter that did not change gives zero, or a division by zero.
        let counted = figures.into_iter().filter(|(_, value)| value.is_normal());
        counted.map(|(name, value)| (name.to_owned(), value)).collect()
    }
}

pub(super) fn medians(runs: &[Figures]) -> Figures {
    let median = |name| Summary::of(runs.iter().filter_map(|run| run.get(name).copied())).median;
    runs.iter().flat_map(Figures::keys).map(|name| (name.clone(), median(name))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_counters_that_changed_give_figures() {
        let later = Counters([1.0, 1.0, 1.0, 51.0, 1.0, 26.0, 1.5, 1.0, 1.0]);
        let expected = [("link writes/op", 0.5), ("syncs/op", 0.25), (SYNC_MS, 20.0)];
        let expected = Figures::from(expected.map(|(name, value)| (name.to_owned(), value)));
        assert_eq!(later.figures_since(&Counters([1.0; 9]), 100.0), expected);
    }
}
