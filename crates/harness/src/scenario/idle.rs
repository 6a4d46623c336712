//! CPU time and memory of nodes without clients.

use crate::check::resources::resident_mib;
use crate::options::RunContext;
use crate::report::Report;
use flotilla_bulk::process_cpu::processor_times;
use flotilla_local_cluster::cluster::{Cluster, loopback_specs};
use std::time::{Duration, Instant};

/// Nodes become idle two seconds after the deadline of their last request.
const START_TIME: Duration = Duration::from_secs(13);

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut specs = loopback_specs(&context.directory, context.options.nodes)?;
    specs[0].flags.extend(context.options.shards.map(|shards| format!("--shards={shards}").into()));
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    let processes = cluster.process_ids();
    let ids = processes.iter().copied().collect();
    tokio::time::sleep(START_TIME).await;
    let (before, began) = (processor_times(&ids), Instant::now());
    tokio::time::sleep(context.options.duration).await;
    let (after, seconds) = (processor_times(&ids), began.elapsed().as_secs_f64());
    let percent = |(id, time): (&u32, &Duration)| {
        (time.saturating_sub(before[id]).as_secs_f64() / seconds * 1e3).round() / 10.0
    };
    report.figure(
        "CPU time of each node, % of a core",
        after.iter().map(percent).collect::<Vec<_>>(),
    );
    report.figure("resident memory of each node, MiB", resident_mib(&processes));
    report.add_faults(cluster.stop());
    Ok(())
}
