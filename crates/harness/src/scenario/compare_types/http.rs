//! Puts and gets of the HTTP API, with the generator of `flotilla bench`.

use super::figures::{MEDIAN_MS, Measurement, P99_MS, RATE};
use super::loads::Work;
use crate::options::Options;
use crate::scenario::compare_etcd::{Api, Store};
use anyhow::ensure;
use flotilla_load::{LoadPlan, LoadReport, ShardMap};
use flotilla_local_cluster::cluster::Cluster;
use std::cell::RefCell;
use std::time::Duration;
use tokio::task::JoinSet;

/// The progress since the start of a run.
#[derive(Clone, Copy, Default)]
struct Sample {
    seconds: f64,
    operations: u64,
}

/// Loads all clusters at once, each with `--clients`. The latencies are those of the slowest.
pub(super) async fn send(
    clusters: &[Cluster],
    work: &Work,
    options: &Options,
) -> anyhow::Result<Measurement> {
    let mut plans = Vec::new();
    for cluster in clusters {
        plans.push(plan(cluster, work, options).await?);
    }
    let mut tasks = JoinSet::new();
    for plan in plans {
        tasks.spawn_local(run(plan));
    }
    let mut total = Measurement::default();
    for result in tasks.join_all().await {
        let (report, rates) = result?;
        total.operations += report.operations as f64;
        *total.figures.entry(RATE.to_owned()).or_default() += report.operations_per_s;
        for (name, time) in [(MEDIAN_MS, report.latency.p50), (P99_MS, report.latency.p99)] {
            let slowest = total.figures.entry(name.to_owned()).or_default();
            *slowest = slowest.max(time);
        }
        total.by_second.resize(rates.len(), 0.0);
        for (sum, rate) in total.by_second.iter_mut().zip(rates) {
            *sum += rate;
        }
    }
    Ok(total)
}

async fn plan(cluster: &Cluster, work: &Work, options: &Options) -> anyhow::Result<LoadPlan> {
    let (Work::Http { read_percent } | Work::HttpToLeader { read_percent }) = *work else {
        unreachable!("the load uses HTTP");
    };
    let store = Store::new("", Api::Http, &cluster.addresses());
    let mut plan = store.plan(options, read_percent, options.clients);
    // The CPU time would include the requests of a warm-up.
    plan.warmup = Duration::ZERO;
    if let Work::HttpToLeader { .. } = work {
        let status = cluster.wait_settled().await?;
        plan.leaders = Some(ShardMap::of(&status, &plan.targets).map_err(anyhow::Error::msg)?);
    }
    Ok(plan)
}

/// Also returns the rate in each second.
async fn run(plan: LoadPlan) -> anyhow::Result<(LoadReport, Vec<f64>)> {
    let duration = plan.duration;
    let samples = RefCell::new(Vec::new());
    let sample = |part: f64, operations| {
        samples.borrow_mut().push(Sample { seconds: part * duration.as_secs_f64(), operations });
    };
    let report = flotilla_load::run(plan, &sample).await?;
    ensure!(report.failures.is_empty(), "requests failed, by status: {:?}", report.failures);
    ensure!(report.misses == 0, "data was not found");
    Ok((report, rates_by_second(&samples.into_inner(), duration)))
}

/// There are ten samples per second. Each second ends with its last one.
fn rates_by_second(samples: &[Sample], duration: Duration) -> Vec<f64> {
    let last_until = |second: u64| {
        samples.iter().rfind(|sample| sample.seconds <= second as f64).copied().unwrap_or_default()
    };
    let rate = |second| {
        let first = last_until(second);
        let last = last_until(second + 1);
        (last.operations - first.operations) as f64 / (last.seconds - first.seconds).max(1e-9)
    };
    (0..duration.as_secs()).map(rate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_without_replies_has_a_rate_of_zero() {
        let samples = [(0.25, 10), (0.75, 75), (1.5, 75), (2.75, 100)];
        let samples = samples.map(|(seconds, operations)| Sample { seconds, operations });
        assert_eq!(rates_by_second(&samples, Duration::from_secs(4)), [100.0, 0.0, 20.0, 0.0]);
    }
}
