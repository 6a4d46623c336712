//! CPU time and memory of nodes without clients. All builds run at the same time.

use crate::check::resources::resident_mib;
use crate::options::RunContext;
use crate::report::Report;
use flotilla_load::process_cpu::thread_times;
use flotilla_local_cluster::cluster::{Cluster, loopback_specs};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Nodes become idle two seconds after the deadline of their last request.
const START_TIME: Duration = Duration::from_secs(13);

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let mut clusters = Vec::new();
    for (name, build) in context.builds()? {
        let mut specs = loopback_specs(&build.directory, options.nodes)?;
        specs[0].flags.extend(options.shards.map(|shards| format!("--shards={shards}").into()));
        clusters.push((name, Cluster::start(&build.binary, specs).await?));
    }
    let processes: Vec<u32> =
        clusters.iter().flat_map(|(_, cluster)| cluster.process_ids()).collect();
    tokio::time::sleep(START_TIME).await;
    let before = cpu_times(&processes);
    let began = Instant::now();
    tokio::time::sleep(options.duration).await;
    let after = cpu_times(&processes);
    let time = began.elapsed();
    let percent = |id: &u32| {
        (after[id].saturating_sub(before[id]).div_duration_f64(time) * 1e4).round() / 100.0
    };
    for (name, mut cluster) in clusters {
        let processes = cluster.process_ids();
        let percents: Vec<f64> = processes.iter().map(percent).collect();
        let mut part = Report::default();
        part.figure("CPU time of each node, % of a core", percents);
        part.figure("resident memory of each node, MiB", resident_mib(&processes));
        part.add_faults(cluster.stop());
        report.add_build(&name, part);
    }
    Ok(())
}

/// Sums the threads, because the time of a process has steps of 10 ms.
fn cpu_times(processes: &[u32]) -> BTreeMap<u32, Duration> {
    processes.iter().map(|&id| (id, thread_times(&[id].into()).into_values().sum())).collect()
}
