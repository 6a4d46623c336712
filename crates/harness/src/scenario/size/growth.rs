//! Three nodes grow to `--data-mib` each, and split their shards. A fourth joins, one is killed,
//! and half of the keys expire. The backup is restored into one node, which grows to `--load-mib`.

use super::items::Action::{Expect, ExpectNothing, Expire, Write};
use super::{describe, items_of, table_bytes, written_bytes};
use crate::node_client::metric;
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;
use std::time::{Duration, Instant};

const WAIT_MAX: Duration = Duration::from_secs(1_200);

pub(super) async fn run(
    context: &RunContext,
    mut specs: Vec<NodeSpec>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let data_bytes = context.options.data_mib.unwrap_or(3 << 10) << 20;
    let single = NodeSpec { join: Vec::new(), ..specs.remove(4) };
    let fourth = specs.remove(3);
    specs[0].flags.push("--shards=2".into());
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    cluster.run(&["cluster", "rebalance", "limit", "0"]).await?;
    let mut items = items_of(&cluster, context);
    let count = items.blocks_in(data_bytes);
    let shards_before = cluster.operator().view().await?.shards.len();
    log("three nodes grow");
    report.figure("three nodes", describe(&items.run(Write { round: 0 }, 0..count).await?));
    let view = cluster.operator().wait_balanced(3, WAIT_MAX).await?;
    report.figure("shards before and after", [shards_before, view.shards.len()]);

    log("a fourth node joins");
    // Otherwise the join causes these splits, and their writes would count as those of its copies.
    if view.shards.len() < 8 {
        cluster.run(&["cluster", "split", "--total", "8"]).await?;
    }
    cluster.add(fourth)?;
    cluster.operator().wait_balanced(4, WAIT_MAX).await?;
    let written = written_bytes(&cluster)? as f64 / table_bytes(&cluster, 3).await? as f64;
    report.ratio("bytes written for each byte at the joining node", written, ..=1.3);

    log("one is killed, and half of the keys expire");
    cluster.kill(&[2]);
    items.addresses.remove(2);
    items.run(Expire, (0..count).step_by(2)).await?;
    cluster.launch(2)?;
    let has_shrunk = async || {
        let mut bytes = 0;
        for node in 0..4 {
            bytes += table_bytes(&cluster, node).await.unwrap_or(2 * data_bytes);
        }
        bytes <= 3 * data_bytes / 2 / 4 * 5
    };
    wait_for("tables of at most 1.25 times the data", WAIT_MAX, has_shrunk).await?;

    log("backup and restore");
    let backup = context.directory.join("backup").display().to_string();
    cluster.run(&["backup", "--bytes-per-second", "1GiB", &backup]).await?;
    report.add_faults(cluster.stop());
    cluster.specs().try_for_each(|spec| std::fs::remove_dir_all(&spec.data_dir))?;
    let mut cluster = Cluster::start(&context.binary, vec![single]).await?;
    cluster.run(&["restore", &backup]).await?;
    std::fs::remove_file(backup)?;

    log("one node grows");
    let items = items_of(&cluster, context);
    let added_bytes = (context.options.load_mib << 20).saturating_sub(data_bytes / 2);
    let (added, began, before) =
        (count..count + items.blocks_in(added_bytes), Instant::now(), written_bytes(&cluster)?);
    report.figure("one node", describe(&items.run(Write { round: 0 }, added.clone()).await?));
    report.figure("MB per second", added_bytes as f64 / 1e6 / began.elapsed().as_secs_f64());
    report.figure(
        "bytes written for each byte",
        (written_bytes(&cluster)? - before) as f64 / added_bytes as f64,
    );
    report.figure(
        "MiB merged",
        metric(cluster.addresses()[0], "flotilla_store_compacted_bytes_total").await? >> 20,
    );
    log("reading everything");
    items.run(ExpectNothing, (0..count).step_by(2)).await?;
    items.run(Expect { round: 0 }, (1..count).step_by(2).chain(added)).await?;
    report.figure("MiB of tables", table_bytes(&cluster, 0).await? >> 20);
    report.add_faults(cluster.stop());
    Ok(())
}
