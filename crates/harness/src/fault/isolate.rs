//! Cuts a node off from the others. Clients still reach it: it must refuse them in time, while the
//! others continue. A second, longer cut with large values makes snapshots necessary. The node is
//! killed while it installs them.

use crate::fault_run::FaultRun;
use crate::node_client::{NodeClient, metric};
use anyhow::Context;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const SNAPSHOTS: &str = "flotilla_snapshots_installed_total";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSE_GRACE: Duration = Duration::from_secs(1);
/// After this time, an isolated leader must have noticed that it is isolated.
const LEASE_TIME_MAX: Duration = Duration::from_secs(4);

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let victim = run.cluster.size() - 1;
    let address = run.cluster.addresses()[victim];
    run.writers.set_addresses(run.cluster.addresses_without(victim));
    // It installed a snapshot of each shard when it joined.
    let before = metric(address, SNAPSHOTS).await?;

    set_isolated(run, victim, true)?;
    tokio::time::sleep(LEASE_TIME_MAX).await;
    let since = Instant::now();
    check_refusals(run, address).await;
    tokio::time::sleep(run.options.pause).await;
    run.report.require(
        run.writers.are_served_since(since),
        "some shards acknowledged no writes while a node was cut off",
    );
    set_isolated(run, victim, false)?;
    recover(run, "recovery after a short cut, s").await?;

    set_isolated(run, victim, true)?;
    tokio::time::sleep(run.options.duration).await;
    set_isolated(run, victim, false)?;
    let mut installed = 0;
    for _ in 0..run.options.rounds {
        tokio::time::sleep(Duration::from_millis(run.rng.between(50, 1_500))).await;
        installed += metric(address, SNAPSHOTS).await.unwrap_or(0);
        run.cluster.kill(&[victim]);
        run.cluster.launch(victim)?;
    }
    run.cluster.wait_ready(victim).await?;
    recover(run, "recovery after a long cut and kills, s").await?;
    installed += metric(address, SNAPSHOTS).await?;
    run.report.figure("snapshots installed", installed.saturating_sub(before));
    // Snapshots are needed only after some hundred megabytes of writes.
    run.report.bar(installed > before, "the long cut makes snapshots necessary");
    Ok(())
}

fn set_isolated(run: &FaultRun, victim: usize, is_isolated: bool) -> anyhow::Result<()> {
    let networks = run.networks.as_ref().context("the nodes need their own networks")?;
    let cut = networks.isolation(victim);
    if is_isolated { networks.cut(&cut) } else { networks.heal(&cut) }
}

async fn recover(run: &mut FaultRun, figure: &str) -> anyhow::Result<()> {
    let healed = Instant::now();
    run.cluster.wait_settled().await?;
    run.report.figure(figure, healed.elapsed().as_secs_f64());
    Ok(())
}

async fn check_refusals(run: &mut FaultRun, address: SocketAddr) {
    let mut requests = JoinSet::new();
    for number in 0..16 {
        requests.spawn_local(async move {
            let (mut node, key, sent) = (
                NodeClient::new(address, REQUEST_TIMEOUT),
                format!("isolated-{number}"),
                Instant::now(),
            );
            let is_refused = if number % 2 == 0 {
                let path = format!("/v1/kv/{key}?timeout={}ms", REQUEST_TIMEOUT.as_millis());
                let response = node.exchange("GET", &path, b"").await;
                !response.is_ok_and(|response| response.status < 500)
            } else {
                node.put(key.as_bytes(), b"1").await.is_err()
            };
            (is_refused, sent.elapsed())
        });
    }
    let results = requests.join_all().await;
    run.report.require(
        results.iter().all(|(is_refused, _)| *is_refused),
        "a node that is cut off served a request",
    );
    let slowest = results.iter().map(|(_, time)| *time).max().unwrap_or_default();
    run.report.figure("slowest refusal, s", slowest.as_secs_f64());
    run.report.require(
        slowest < REQUEST_TIMEOUT + RESPONSE_GRACE,
        "a refusal took longer than the timeout of its request",
    );
}
