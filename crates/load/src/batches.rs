//! The batch sizes of the nodes during a run, from their metrics.

use flotilla_client::Client;
use serde::{Deserialize, Serialize};
use std::array::from_fn;
use std::net::SocketAddr;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(1);
const COUNTERS: [&str; 3] = [
    "flotilla_mutations_total",
    "flotilla_proposals_total",
    "flotilla_log_sync_duration_seconds_count",
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct BatchSizes {
    pub writes_per_log_entry: f64,
    /// Each write counts once, but every node with a replica syncs it.
    pub writes_per_sync: f64,
}

/// The values of [`COUNTERS`], summed over the nodes.
pub(super) type BatchCounts = [u64; COUNTERS.len()];

/// `None` if a server does not respond or is not a Flotilla node.
pub(super) async fn batch_counts(servers: &[SocketAddr]) -> Option<BatchCounts> {
    let mut sums = BatchCounts::default();
    for &server in servers {
        let body = Client::new(vec![server.into()], TIMEOUT).get("/metrics").await.ok()?;
        let text = std::str::from_utf8(&body).ok()?;
        for (sum, name) in sums.iter_mut().zip(COUNTERS) {
            *sum += text
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse::<u64>().ok())?;
        }
    }
    Some(sums)
}

impl BatchSizes {
    /// `None` without writes.
    pub(super) fn between(earlier: &BatchCounts, later: &BatchCounts) -> Option<BatchSizes> {
        let [writes, entries, syncs] = from_fn(|at| later[at].saturating_sub(earlier[at]) as f64);
        (writes > 0.0 && syncs > 0.0).then(|| BatchSizes {
            writes_per_log_entry: writes / entries,
            writes_per_sync: writes / syncs,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_need_writes() {
        let sizes = BatchSizes { writes_per_log_entry: 2.0, writes_per_sync: 4.0 };
        assert_eq!(BatchSizes::between(&[1, 1, 1], &[201, 101, 51]), Some(sizes));
        assert_eq!(BatchSizes::between(&[1, 1, 1], &[1, 2, 4]), None);
    }
}
