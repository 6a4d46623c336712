//! Kills one node and then all nodes, and measures how long they take to serve again.

use crate::fault_run::FaultRun;
use flotilla_local_cluster::polling::wait_for;
use std::time::Instant;

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    run.cluster.kill(&[1]);
    let started = Instant::now();
    run.cluster.launch(1)?;
    run.cluster.wait_ready(1).await?;
    run.report.figure("one node ready after its start, s", started.elapsed().as_secs_f64());
    run.cluster.wait_settled().await?;

    let all: Vec<usize> = (0..run.cluster.size()).collect();
    run.cluster.kill(&all);
    let started = Instant::now();
    all.iter().try_for_each(|node| run.cluster.launch(*node))?;
    let is_writable = async || run.writers.are_served_since(started);
    wait_for("writes to all shards after a restart", run.options.settle_time_max, is_writable)
        .await?;
    run.report.figure(
        "every shard writable after the start of all nodes, s",
        started.elapsed().as_secs_f64(),
    );
    Ok(())
}
