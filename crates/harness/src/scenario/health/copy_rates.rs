//! The rates of a snapshot, a backup, a split and a restore of one shard, at a round trip of 70 ms
//! and without delay.

use super::clients::Data;
use super::site::Site;
use crate::networks::Networks;
use crate::networks::router::Shape;
use crate::node_client::metric;
use crate::options::RunContext;
use crate::report::Report;
use anyhow::ensure;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::poll;
use serde::Serialize;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;

pub(super) const RECEIVED_BYTES: &str = "flotilla_link_received_bytes_total";
const NODES: usize = 3;
const FLAGS: &[&str] = &["--memory-bytes=614MiB", "--shards=1"];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(25);

/// In MiB/s. The first two leave out the first tenth of the data, during which TCP speeds up.
#[derive(Serialize)]
struct Rates {
    tcp: f64,
    snapshot: f64,
    backup: f64,
    split: f64,
    restore: f64,
}

pub(super) async fn compare(
    context: &RunContext,
    data: Data,
    report: &mut Report,
) -> anyhow::Result<()> {
    let near = measure(&context.subdirectory("near")?, None, data, report).await?;
    report.figure("without delay, MiB/s", &near);
    let shape = Some(Shape::round_trip_ms(70));
    let far = measure(&context.subdirectory("far")?, shape, data, report).await?;
    report.figure("at 70 ms, MiB/s", &far);
    let possible = near.snapshot.min(far.tcp);
    report.ratio("snapshot, times the possible rate", far.snapshot / possible, 0.7..);
    report.ratio("backup, times the rate without delay", far.backup / near.backup, 0.25..);
    report.ratio("split, times the rate without delay", far.split / near.split, 0.25..);
    report.ratio("restore, times the rate without delay", far.restore / near.restore, 0.25..);
    Ok(())
}

async fn measure(
    context: &RunContext,
    shape: Option<Shape>,
    data: Data,
    report: &mut Report,
) -> anyhow::Result<Rates> {
    let time_max = context.options.settle_time_max;
    let bytes = data.bytes();
    let delay = |site: &Site| shape.map_or(Ok(()), |shape| site.router.shape_all(shape));
    let mut site = Site::create(context, NODES, FLAGS)?;
    site.start(NODES - 1).await?;
    data.write(site.cluster.redis_addresses()[0]).await?;
    delay(&site)?;
    let tcp = tokio::time::timeout(time_max, tcp_rate(&site.networks, bytes)).await??;

    site.launch(NODES - 1)?;
    let joiner = site.cluster.spec(NODES - 1).http;
    let receive = async |goal| {
        let probe = async || {
            let received = metric(joiner, RECEIVED_BYTES).await?;
            ensure!(received >= goal, "the new node has received {received} of {bytes} bytes");
            Ok(received)
        };
        poll(time_max, SAMPLE_INTERVAL, probe).await
    };
    let first = receive(bytes / 10).await?;
    let snapshot = rate(bytes.saturating_sub(first), receive(bytes)).await?;
    site.cluster.wait_settled().await?;

    let file = context.directory.join("backup").display().to_string();
    let backup = command_rate(&site, &["backup", &file], bytes, time_max).await?;
    let split = rate(bytes / 2, site.split()).await?;
    report.add_faults(site.cluster.stop());

    let mut empty = Site::create(&context.subdirectory("restored")?, NODES, FLAGS)?;
    // TCP would take ten seconds to forget a shorter round trip.
    delay(&empty)?;
    empty.start(NODES).await?;
    let restore = command_rate(&empty, &["restore", &file], bytes, time_max).await?;
    report.add_faults(empty.cluster.stop());
    Ok(Rates { tcp, snapshot, backup, split, restore })
}

/// The command uses a node that does not lead the shard, so that its data crosses a link.
async fn command_rate(
    site: &Site,
    arguments: &[&str],
    bytes: u64,
    time_max: Duration,
) -> anyhow::Result<f64> {
    let node = (site.cluster.leader_of("key").await? + 1) % NODES;
    let follower = Cluster::new(site.cluster.binary(), vec![site.cluster.spec(node).clone()]);
    tokio::time::timeout(time_max, rate(bytes, follower.run(arguments))).await?
}

async fn rate<T>(bytes: u64, work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<f64> {
    let began = Instant::now();
    work.await?;
    let mib = bytes as f64 / f64::from(1 << 20);
    Ok((mib / began.elapsed().as_secs_f64() * 10.0).round() / 10.0)
}

/// The rate of one connection between two nodes.
async fn tcp_rate(networks: &Networks, bytes: u64) -> anyhow::Result<f64> {
    let socket = networks.open_in(1, TcpSocket::new_v4)?;
    socket.bind((networks.address(1), 0).into())?;
    let listener = socket.listen(1)?;
    let mut sender =
        networks.open_in(0, TcpSocket::new_v4)?.connect(listener.local_addr()?).await?;
    let (mut receiver, _) = listener.accept().await?;
    let mut tenth = vec![0; bytes as usize / 10];
    let all = vec![0; tenth.len() * 10];
    let send = async { Ok(sender.write_all(&all).await?) };
    let receive = async {
        receiver.read_exact(&mut tenth).await?;
        let rest = async {
            for _ in 1..10 {
                receiver.read_exact(&mut tenth).await?;
            }
            Ok(())
        };
        rate(bytes / 10 * 9, rest).await
    };
    Ok(tokio::try_join!(send, receive)?.1)
}
