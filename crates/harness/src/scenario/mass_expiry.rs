//! Many keys expire at the same time. They must become invisible, and the stores must delete them.

use crate::node_client::{NodeClient, metric};
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use anyhow::ensure;
use flotilla_local_cluster::cluster::{Cluster, loopback_specs};
use flotilla_local_cluster::polling::wait_for;
use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const TIMEOUT: Duration = Duration::from_secs(60);
const TIME_MAX: Duration = Duration::from_secs(600);
const WRITERS: usize = 8;
const BATCH: u64 = 1_000;
/// Rows of the cluster itself.
const OTHER_ROWS_MAX: u64 = 1_000;

/// `duration` is the time to live. It must be longer than the writes take.
pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let (keys, ttl) = (context.options.keys, context.options.duration);
    let mut cluster =
        Cluster::start(&context.binary, loopback_specs(&context.directory, 3)?).await?;
    let before = cluster.count_rows().await?;
    let addresses = cluster.addresses();
    log("writing keys");
    let (next, mut writers) = (Rc::new(Cell::new(0u64)), JoinSet::new());
    for number in 0..WRITERS {
        let (next, mut node) =
            (next.clone(), NodeClient::new(addresses[number % addresses.len()], TIMEOUT));
        writers.spawn_local(async move {
            while next.get() < keys {
                let first = next.replace(next.get() + BATCH);
                let op = |key| {
                    format!(
                        "{{\"put\":{{\"key\":\"mass/{key}\",\"value\":\"x\",\"ttl_ms\":{}}}}}",
                        ttl.as_millis()
                    )
                };
                let ops: Vec<String> = (first..keys.min(first + BATCH)).map(op).collect();
                let response = node
                    .exchange(
                        "POST",
                        "/v1/batch?timeout=60s",
                        format!("{{\"ops\":[{}]}}", ops.join(",")).as_bytes(),
                    )
                    .await?;
                let text = String::from_utf8_lossy(&response.body);
                ensure!(
                    response.status == 200 && !text.contains("\"code\""),
                    "a batch got status {}: {text:.300}",
                    response.status
                );
            }
            anyhow::Ok(())
        });
    }
    for result in writers.join_all().await {
        result?;
    }
    let mut node = NodeClient::new(addresses[0], TIMEOUT);
    let path = "/v1/kv?prefix=mass/&keys_only=true&limit=1&timeout=60s";
    let mut is_empty = async || {
        node.exchange("GET", path, b"")
            .await
            .is_ok_and(|response| response.body.starts_with(b"{\"items\":[]"))
    };
    ensure!(!is_empty().await, "no key is visible before its deadline");
    tokio::time::sleep(ttl).await;
    let expired = Instant::now();
    wait_for("invisible keys", TIME_MAX, is_empty).await?;
    report.figure("keys invisible after their deadline, s", expired.elapsed().as_secs_f64());
    let mut last = None;
    loop {
        let mut applied = 0;
        for address in &addresses {
            applied += metric(*address, "flotilla_mutations_total").await?;
        }
        if last.replace(applied) == Some(applied) {
            break;
        }
        ensure!(
            expired.elapsed() < TIME_MAX,
            "keys are being deleted {TIME_MAX:?} after their deadline"
        );
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    report.figure("keys deleted after their deadline, s", expired.elapsed().as_secs_f64());
    let after = cluster.count_rows().await?;
    let is_deleted =
        before.iter().zip(&after).all(|(before, after)| *after <= before + OTHER_ROWS_MAX);
    report.require(
        is_deleted,
        format!("the stores have {after:?} rows, and had {before:?} before the {keys} keys"),
    );
    report.add_faults(cluster.stop());
    Ok(())
}
