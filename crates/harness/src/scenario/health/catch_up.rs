//! One of three nodes was away. It must receive little more than it has missed, and be ready only
//! when the next node can stop.

use super::clients::{Clients, Command, Data};
use super::copy_rates::{self, RECEIVED_BYTES};
use super::run_cases;
use super::site::Site;
use super::timeline::{Timeline, is_ready};
use crate::networks::router::Shape;
use crate::node_client::metric;
use crate::options::RunContext;
use crate::report::Report;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::time::Instant;

const NODES: usize = 3;
const SNAPSHOTS: &str = "flotilla_snapshots_installed_total";

#[derive(Clone, Copy, PartialEq)]
enum Case {
    Missed,
    Rates,
    /// All round trips take 70 ms.
    Rolling,
    /// One node is 500 ms away.
    RollingFar,
}

const CASES: &[(&str, Case)] = &[
    ("missed", Case::Missed),
    ("rates", Case::Rates),
    ("rolling", Case::Rolling),
    ("rolling-far", Case::RollingFar),
];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    run_cases(context, report, CASES, run_case).await
}

async fn run_case(context: &RunContext, case: Case, report: &mut Report) -> anyhow::Result<()> {
    let data = Data::large(context.options.data_mib.unwrap_or(100));
    match case {
        Case::Missed => miss_writes(context, data, report).await,
        Case::Rates => copy_rates::compare(context, data, report).await,
        Case::Rolling | Case::RollingFar => restart_in_turn(context, case, data, report).await,
    }
}

async fn miss_writes(
    context: &RunContext,
    missed: Data,
    report: &mut Report,
) -> anyhow::Result<()> {
    // The budget of a container with 1 GiB.
    let mut site = Site::create(context, NODES, &["--memory-bytes=614MiB"])?;
    site.start(NODES).await?;
    let redis = site.cluster.redis_addresses()[0];
    let http = site.cluster.addresses();
    Data { keys: 3 * missed.keys, ..missed }.write(redis).await?;
    site.cluster.stop_cleanly(2);
    // The second node receives each value once: as a follower, or as the leader of its key.
    let before = metric(http[1], RECEIVED_BYTES).await?;
    missed.write(redis).await?;
    let followed = metric(http[1], RECEIVED_BYTES).await? - before;

    let began = Instant::now();
    site.launch(2)?;
    site.cluster.wait_ready(2).await?;
    report.figure("ready after", format!("{:.1?}", began.elapsed()));
    report.figure("received until ready, MiB", metric(http[2], RECEIVED_BYTES).await? >> 20);
    site.cluster.operator().wait_balanced(NODES, context.options.settle_time_max).await?;
    let received = metric(http[2], RECEIVED_BYTES).await?;
    report.figure("received, MiB", received >> 20);
    report.figure("snapshots", metric(http[2], SNAPSHOTS).await?);
    report.ratio("received, times a follower", received as f64 / followed as f64, 0.9..=1.3);
    report.add_faults(site.cluster.stop());
    Ok(())
}

/// Each node is away for `--pause`. If a shard loses its majority, its writes pause or fail.
async fn restart_in_turn(
    context: &RunContext,
    case: Case,
    data: Data,
    report: &mut Report,
) -> anyhow::Result<()> {
    let options = &context.options;
    // The budget of a container with 256 MiB.
    let mut site = Site::create(context, NODES, &["--memory-bytes=153MiB"])?;
    site.start(NODES).await?;
    let data = Data { prefix: "{one-shard}", ..data };
    data.write(site.cluster.redis_addresses()[0]).await?;
    if case == Case::RollingFar {
        site.router.shape(1, Shape::round_trip_ms(500))?;
    } else {
        site.router.shape_all(Shape::round_trip_ms(70))?;
    }
    // Between the near nodes, writes of the full size would exceed the rate of the long link.
    let writes = if case == Case::RollingFar { Data { value_bytes: 12_000, ..data } } else { data };
    let mut timeline = Timeline::start(&site.cluster, 1)?;
    let mut rng = Rng::new(options.seed);
    for node in 0..NODES {
        let name = site.cluster.name(node).to_owned();
        let http = site.cluster.spec(node).http;
        let clients = Clients::start(&site.redis_without(node), writes, &[Command::Set], &mut rng);
        site.cluster.signal(node, libc::SIGTERM);
        wait_for("the stop", options.settle_time_max, async || site.cluster.has_ended(node))
            .await?;
        site.cluster.stop_cleanly(node);
        tokio::time::sleep(options.pause).await;
        let began = Instant::now();
        site.launch(node)?;
        let ready =
            wait_for("/readyz", options.settle_time_max, async || is_ready(http).await).await;
        let time = began.elapsed();
        let snapshots = metric(http, SNAPSHOTS).await?;
        report.figure(format!("start of {name}"), format!("{time:.1?}, {snapshots} snapshots"));
        clients.stop().await.require_service(&format!("writes while {name} restarts"), report);
        ready?;
    }
    timeline.stop(report);
    timeline.check_verdicts(report, |node| node["verdict"]["kind"] == "sick");
    report.add_faults(site.cluster.stop());
    Ok(())
}
