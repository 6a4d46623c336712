//! One node on a file system of its own, which gets full or loses power.

use super::items::Action::{Delete, Expect, ExpectNothing, Write};
use super::{describe, items_of, table_bytes, written_bytes};
use crate::disks::LoopDisk;
use crate::node_client::metric;
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use anyhow::{bail, ensure};
use flotilla_client::Connection;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const DISK_BYTES: u64 = 4 << 30;
const WAIT_MAX: Duration = Duration::from_secs(120);

async fn start(context: &RunContext, mut spec: NodeSpec) -> anyhow::Result<(LoopDisk, Cluster)> {
    let mount_point = context.directory.join("disk");
    let disk = LoopDisk::create(&context.directory.join("disk.img"), &mount_point, DISK_BYTES)?;
    spec.data_dir = mount_point.join("data");
    Ok((disk, Cluster::start(&context.binary, vec![spec]).await?))
}

/// Live data takes two thirds of the disk, and is overwritten twice. Then another file takes the
/// rest, and deletes must make room.
pub(super) async fn fill(
    context: &RunContext,
    spec: NodeSpec,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (_disk, mut cluster) = start(context, spec).await?;
    let items = items_of(&cluster, context);
    let (first, count) = (items.blocks_in(2 << 30), items.blocks_in(DISK_BYTES / 3 * 2));
    let mut errors = items.run(Write { round: 0 }, 0..first).await?;
    report.ratio(
        "bytes written for each byte at 2 GiB",
        written_bytes(&cluster)? as f64 / (2u64 << 30) as f64,
        ..=9.0,
    );
    errors.extend(items.run(Write { round: 0 }, first..count).await?);
    for round in 1..=2 {
        log(format!("overwriting, after {}", describe(&errors)));
        errors.extend(items.run(Write { round }, 0..count).await?);
    }
    report.require(errors.is_empty(), describe(&errors));

    log("filling the disk");
    let mut last = 0;
    let is_idle = async || {
        sleep(Duration::from_secs(3)).await;
        table_bytes(&cluster, 0)
            .await
            .is_ok_and(|bytes| std::mem::replace(&mut last, bytes) == bytes)
    };
    wait_for("the end of the merges", WAIT_MAX, is_idle).await?;
    let mut other = std::fs::File::create(context.directory.join("disk/other"))?;
    let filled =
        std::io::copy(&mut std::io::Read::take(std::io::repeat(1), DISK_BYTES), &mut other);
    ensure!(filled.is_err_and(|error| error.kind() == std::io::ErrorKind::StorageFull));
    let is_full = |view: &flotilla_protocol::status::ClusterStatus| {
        view.members().any(|node| node.degraded.as_deref() == Some("disk-full"))
    };
    cluster.operator().wait_until(WAIT_MAX, is_full).await?;
    report.figure("deletes", describe(&items.run(Delete, 0..count / 4).await?));
    let began = Instant::now();
    items.run(Write { round: 2 }, count..count + 1).await?;
    report.figure("seconds from the deletes to the next write", began.elapsed().as_secs());
    items.run(ExpectNothing, 0..count / 4).await?;
    items.run(Expect { round: 2 }, count / 4..=count).await?;
    report.add_faults(cluster.stop());
    Ok(())
}

/// Writes and deletes blocks until a merge runs, and cuts the power shortly after.
pub(super) async fn cut_power(
    context: &RunContext,
    spec: NodeSpec,
    report: &mut Report,
) -> anyhow::Result<()> {
    let (disk, mut cluster) = start(context, spec).await?;
    let (items, address) = (items_of(&cluster, context), cluster.addresses()[0]);
    let count = items.blocks_in(100 << 20);
    items.run(Write { round: 0 }, 0..count).await?;
    // `None` for a block whose last write has no known outcome.
    let mut expected = vec![Some(Expect { round: 0 }); count as usize];
    let mut rng = Rng::new(context.options.seed);
    for round in 1..=context.options.rounds as u64 {
        let delay = Duration::from_millis(rng.below(150));
        let mut connection = Connection::open(items.addresses[0]).await?;
        let write = async {
            loop {
                let block = rng.below(count);
                let (action, result) = if rng.chance(1, 4) {
                    (Delete, ExpectNothing)
                } else {
                    (Write { round }, Expect { round })
                };
                expected[block as usize] = None;
                match items.send(action, block, &mut connection).await {
                    Ok(error) => expected[block as usize] = error.is_none().then_some(result),
                    Err(error) => return error,
                }
            }
        };
        let merge = async {
            let merged = || metric(address, "flotilla_store_compacted_bytes_total");
            let before = merged().await?;
            while merged().await? == before {
                sleep(Duration::from_millis(20)).await;
            }
            sleep(delay).await;
            disk.cut_power()
        };
        tokio::select! {
            error = write => return Err(error),
            cut = timeout(WAIT_MAX, merge) => cut??,
        }
        cluster.discard(0);
        disk.restore_power()?;
        cluster.launch_missing().await?;
        log(format!("round {round}"));
        let mut connection = Connection::open(items.addresses[0]).await?;
        let step = if round == context.options.rounds as u64 { 1 } else { 8 };
        for block in (round % step..count).step_by(step as usize) {
            if let Some(action) = expected[block as usize]
                && let Some(error) = items.send(action, block, &mut connection).await?
            {
                bail!("round {round}: {error}");
            }
        }
    }
    report.figure("power cuts", context.options.rounds);
    report.add_faults(cluster.stop());
    Ok(())
}
