//! The progress of the indexer, on a cluster that has one index.

use crate::node_client::Metrics;
use anyhow::ensure;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::poll;
use std::time::{Duration, Instant};

/// The number of marks.
pub(crate) async fn lag(cluster: &Cluster) -> anyhow::Result<f64> {
    sum(cluster, "flotilla_index_lag_writes").await
}

pub(crate) async fn backfilling_shards(cluster: &Cluster) -> anyhow::Result<f64> {
    sum(cluster, "flotilla_index_backfilling_shards").await
}

pub(crate) async fn rows_read(cluster: &Cluster) -> anyhow::Result<f64> {
    sum(cluster, "flotilla_search_rows_read_total").await
}

/// A node that leads no shard has no metrics of indexes, but some node must have them.
async fn sum(cluster: &Cluster, name: &str) -> anyhow::Result<f64> {
    let mut values = Vec::new();
    for address in cluster.addresses() {
        values.extend(Metrics::fetch(address).await?.sum(name));
    }
    ensure!(!values.is_empty(), "no node has the metric {name}");
    Ok(values.iter().sum())
}

/// Waits until the index has no marks, and counts exactly `documents`. Returns the time that it
/// took, which includes the delay of the leaders' reports.
pub(crate) async fn catch_up(
    cluster: &Cluster,
    documents: u64,
    time_max: Duration,
) -> anyhow::Result<Duration> {
    let began = Instant::now();
    let mut operator = cluster.operator();
    let probe = async || {
        let indexes = operator.view().await?.indexes;
        let is_complete = indexes.first().is_some_and(|index| {
            index.backfill_percent == 100 && index.lag == 0 && index.documents == documents
        });
        ensure!(is_complete, "expected {documents} documents and no lag, got {indexes:?}");
        Ok(())
    };
    poll(time_max, POLL_INTERVAL, probe).await?;
    Ok(began.elapsed())
}
