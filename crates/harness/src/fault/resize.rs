//! Adds and removes nodes under load. No request may fail, few replicas may move, and the load must
//! be balanced afterwards.
//!
//! With `--load-mib`, further clients write an equal part of that data before the first change and
//! during each change.

use crate::fault_run::FaultRun;
use crate::node_client::metric;
use crate::progress::log;
use crate::report::Report;
use crate::workload::writers::{Load, Period};
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::loopback_specs;
use flotilla_local_cluster::operator::spread;
use flotilla_local_cluster::polling::wait_for;
use flotilla_protocol::status::{ClusterStatus, ShardStatus};
use flotilla_types::ShardId;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Instant;

/// Bars: moved replicas relative to the minimum, the remaining rate of clients, and the growth of
/// their 99th percentile.
const MOVED_FACTOR_MAX: f64 = 1.1;
const RATE_SHARE_MIN: f64 = 0.7;
const P99_FACTOR_MAX: f64 = 3.0;
/// A new shard can also start on old nodes that did not have its slots.
const MOVED_FACTOR_MAX_WITH_SPLITS: f64 = 1.8;
/// Bar: the data of the fullest node relative to the mean.
const BYTES_FACTOR_MAX: f64 = 1.2;
const LOADERS: usize = 16;
/// Requests may only be refused and sent again.
const REFUSED: &str = "write: NotApplied (503)";

/// Changes the cluster to each of these numbers of nodes.
pub async fn inject(run: &mut FaultRun, sizes: &[usize]) -> anyhow::Result<()> {
    let part_keys = (run.options.load_mib << 20)
        .div_ceil(((sizes.len() + 1) * run.options.ballast_value_bytes) as u64);
    load_during(run, "start", run.cluster.addresses(), part_keys, async |_| Ok(())).await?;
    for &size in sizes {
        let before = run.operator.view().await?;
        let count = before.members().count();
        let quiet = measure_quiet(run).await;
        let (name, time_max, began) =
            (format!("{count} to {size} nodes"), run.options.settle_time_max, Instant::now());
        // The first node, which created the cluster, and the last ones.
        let (leaving, staying): (Vec<_>, Vec<_>) =
            (0..count).partition(|node| size < count && (*node == 0 || *node > size));
        let staying: Vec<_> = staying.into_iter().map(|node| run.cluster.spec(node).http).collect();
        run.set_addresses(&staying);
        let change = async |run: &mut FaultRun| {
            if size > count { add(run, count, size).await } else { remove(run, &leaving).await }
        };
        load_during(run, &name, staying, part_keys, change).await?;
        let is_settled = |view: &ClusterStatus| view.members().count() == size && view.is_settled();
        run.operator.wait_until(time_max, is_settled).await.context(name.clone())?;
        let ended = Instant::now();
        let view = run.operator.wait_balanced(size, time_max).await?;
        let moving = run.writers.period(began, ended);
        let after = measure_quiet(run).await;
        log(format!("{name}: slowest put {} ms, {} failed", moving.write_ms.worst, moving.failed));
        run.report.figure(format!("{name}, s"), (ended - began).as_secs_f64());
        // The leaders of a removed or overloaded node may refuse some writes, which the clients
        // repeat.
        let failed_max =
            if size > count && part_keys == 0 { 0 } else { moving.write_ms.count / 100 };
        run.report.require(
            moving.failed <= failed_max,
            format!("{name}: {} requests failed", moving.failed),
        );
        report_moves(&mut run.report, &name, &before, &view);
        report_balance(run, &name, &view);
        report_load(&mut run.report, &name, [quiet, moving, after]);
    }
    let mut snapshots = 0;
    for address in run.operator.addresses() {
        snapshots += metric(*address, "flotilla_snapshots_installed_total").await?;
    }
    run.report.figure("snapshots installed", snapshots);
    let is_disturbed = run.writers.failures().keys().any(|failure| failure != REFUSED);
    run.report.require(!is_disturbed, "requests failed while nodes joined or left");
    Ok(())
}

/// Writes keys through these nodes while the cluster changes.
async fn load_during(
    run: &mut FaultRun,
    name: &str,
    addresses: Vec<SocketAddr>,
    keys: u64,
    change: impl AsyncFnOnce(&mut FaultRun) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if keys == 0 {
        return change(run).await;
    }
    let (value_bytes, time_max) = (run.options.ballast_value_bytes, run.options.settle_time_max);
    let load = Load {
        name: format!("{name}/"),
        addresses,
        clients: LOADERS,
        value_bytes,
        ..run.writers.load().clone()
    };
    let (written, ()) = tokio::try_join!(load.fill(keys, time_max), change(run))?;
    log(format!("{name}: data loaded"));
    run.report.figure(
        format!("{name}, keys loaded, failed requests"),
        (written.acknowledged, &written.failures),
    );
    run.report.require(
        written.failures.keys().all(|failure| failure == REFUSED),
        format!("{name}: requests that load data failed"),
    );
    run.report.add_faults(written.faults);
    run.expected.extend(written.expected);
    Ok(())
}

pub(super) async fn measure_quiet(run: &FaultRun) -> Period {
    let began = Instant::now();
    tokio::time::sleep(run.options.pause).await;
    run.writers.period(began, Instant::now())
}

async fn add(run: &mut FaultRun, count: usize, size: usize) -> anyhow::Result<()> {
    let joined = run.operator.addresses()[0];
    let directory = run.cluster.directory().to_owned();
    for mut spec in loopback_specs(&directory, size)?.split_off(count) {
        spec.join = vec![joined];
        run.options.set_threads(&mut spec);
        run.cluster.add(spec)?;
    }
    run.cluster.wait_all_ready().await?;
    run.set_addresses(&run.cluster.addresses());
    Ok(())
}

async fn remove(run: &mut FaultRun, leaving: &[usize]) -> anyhow::Result<()> {
    // All at once, so that no data moves to a node that leaves next.
    for &node in leaving {
        let path = format!("/v1/cluster/nodes/{}", run.cluster.name(node));
        run.operator.send_until("DELETE", &path, &[200, 202], run.options.settle_time_max).await?;
    }
    for &node in leaving {
        let name = run.cluster.name(node).to_owned();
        run.operator
            .send_until(
                "DELETE",
                &format!("/v1/cluster/nodes/{name}"),
                &[200],
                run.options.settle_time_max,
            )
            .await?;
        wait_for("the end of a removed node", run.options.settle_time_max, async || {
            run.cluster.has_ended(node)
        })
        .await?;
        ensure!(
            run.cluster.reports_removal(node),
            "{name} was removed and ended with: {}",
            run.cluster.spec(node).output_tail()
        );
        run.cluster.discard(node);
    }
    Ok(())
}

fn report_moves(report: &mut Report, name: &str, before: &ClusterStatus, after: &ClusterStatus) {
    // A new shard counts as if it had been on the nodes that had its slots.
    let replicas = |view: &ClusterStatus| -> BTreeSet<(ShardId, String)> {
        let owner = |shard: &ShardStatus| {
            &view.shards[view.shards.partition_point(|owner| owner.slots[1] < shard.slots[0])]
        };
        after
            .shards
            .iter()
            .flat_map(|shard| {
                owner(shard).replicas.iter().map(|replica| (shard.id, replica.node.clone()))
            })
            .collect()
    };
    let (old, new) = (replicas(before), replicas(after));
    let moved = new.difference(&old).count();
    let members = |view: &ClusterStatus| -> BTreeSet<String> {
        view.members().map(|node| node.name.clone()).collect()
    };
    let (old_members, new_members) = (members(before), members(after));
    // Replicas of removed nodes must move, and each new node gets its share.
    let left = old.iter().filter(|(_, node)| !new_members.contains(node)).count();
    let share = new.len() / new_members.len();
    let minimum = left.max(new_members.difference(&old_members).count() * share);
    report.figure(format!("{name}, replicas moved, minimum"), (moved, minimum));
    report.require(
        moved > 0 && moved >= minimum,
        format!("{name}: {moved} replicas moved, but {minimum} must"),
    );
    let is_exact = after.shards_total == before.shards_total
        || old_members.len() <= before.replicas_desired as usize;
    let factor_max = if is_exact { MOVED_FACTOR_MAX } else { MOVED_FACTOR_MAX_WITH_SPLITS };
    report.require(
        moved as f64 <= minimum as f64 * factor_max,
        format!("{name}: {moved} replicas moved, but {minimum} are enough"),
    );
    let new_nodes = after.members().filter(|node| !old_members.contains(&node.name));
    report.figure(
        format!("{name}, bytes on new nodes"),
        new_nodes.map(|node| node.bytes).sum::<u64>(),
    );
}

fn report_balance(
    FaultRun { report, options, .. }: &mut FaultRun,
    name: &str,
    view: &ClusterStatus,
) {
    report.figure(format!("{name}, shards"), view.shards_total);
    report.figure(
        format!("{name}, fewest and most replicas of a node"),
        spread(view, |node| node.replicas),
    );
    report.figure(
        format!("{name}, fewest and most leaders of a node"),
        spread(view, |node| node.leaders),
    );
    report.figure(
        format!("{name}, fewest and most MiB of a node"),
        spread(view, |node| node.bytes >> 20),
    );
    // The other clients write to few slots.
    if options.load_mib > 0 {
        let bytes = || view.members().map(|node| node.bytes as f64);
        let factor =
            bytes().fold(0.0, f64::max) * view.members().count() as f64 / bytes().sum::<f64>();
        report.figure(
            format!("{name}, data of the fullest node relative to the mean"),
            (factor * 100.0).round() / 100.0,
        );
        report.bar(
            factor <= BYTES_FACTOR_MAX,
            format!("{name}: a node has at most {BYTES_FACTOR_MAX} times the mean data"),
        );
    }
}

fn report_load(report: &mut Report, name: &str, [quiet, moving, after]: [Period; 3]) {
    for (when, period) in [("before", quiet), ("during", moving), ("after", after)] {
        report.figure(format!("{name}, clients {when}"), period);
    }
    // The speed of the machine varies, so compare with the mean of before and after.
    let relative = |of: fn(&Period) -> f64| {
        (of(&moving) * 200.0 / (of(&quiet) + of(&after)).max(1e-9)).round() / 100.0
    };
    let rates = [relative(|period| period.reads_per_s), relative(|period| period.writes_per_s)];
    let p99s = [relative(|period| period.read_ms.p99), relative(|period| period.write_ms.p99)];
    report.figure(format!("{name}, relative rate of reads and writes"), rates);
    report.figure(format!("{name}, relative 99th percentile of reads and writes"), p99s);
    if quiet.reads_per_s > 0.0 {
        report.bar(
            rates[0].min(rates[1]) >= RATE_SHARE_MIN,
            format!("{name}: clients keep {RATE_SHARE_MIN} of their rate"),
        );
        report.bar(
            p99s[0].max(p99s[1]) < P99_FACTOR_MAX,
            format!("{name}: the 99th percentile grows by less than {P99_FACTOR_MAX}"),
        );
    }
}
