//! Locks, queues and subscribers of the Redis protocol, while nodes fail.

pub mod cache;
pub mod clock_jump;
pub mod expiry_events;
pub mod job_queues;
pub mod locks;
pub mod sentinel;
pub mod soak;
pub mod survivors;

use crate::options::Options;
use crate::progress::log;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;
use std::time::{Duration, Instant};

/// The pause of a client after an error.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// More operations than can be in flight during a kill.
const PROGRESS_PER_CLIENT: usize = 2;

/// Waits until the clients have raised their count of successful operations.
async fn wait_for_progress(options: &Options, count: impl Fn() -> usize) -> anyhow::Result<()> {
    let goal = count() + PROGRESS_PER_CLIENT * options.clients;
    wait_for("progress of the clients", options.settle_time_max, async || count() >= goal).await
}

/// Kills a node, and starts it again once the clients make progress without it.
async fn kill_and_restart(
    cluster: &mut Cluster,
    node: usize,
    options: &Options,
    count: impl Fn() -> usize,
) -> anyhow::Result<()> {
    let killed = Instant::now();
    cluster.kill(&[node]);
    wait_for_progress(options, count).await?;
    log(format!("killed {}: progress after {:.1?}", cluster.name(node), killed.elapsed()));
    cluster.launch_missing().await
}
