//! Counts the round trips and commits that clients wait for.
//!
//! The nodes see a round trip (R) and a sync (S) of 1 ms each, and C = R + S is one commit. Their
//! time passes `--slowdown` times more slowly than ours, so CPU time adds little to a count.

mod busy_keys;
mod commands;
mod mixes;
mod queues;

use super::run_cases;
use super::site::Site;
use crate::networks::router::Shape;
use crate::node_client::metric;
use crate::options::RunContext;
use crate::preferred;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::slow_disk::calls::Call;
use crate::slow_time::SlowTime;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::operator::{POLL_INTERVAL, shard_of};
use flotilla_local_cluster::polling::poll;
use flotilla_protocol::status::ClusterStatus;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const NODES: usize = 3;
const PREFERRED: usize = 0;
/// Until then, the cluster may still react to a move of a leader.
const STABLE_TIME: Duration = Duration::from_secs(3);
/// Enough to meet each shard.
const LOCATED_KEYS: usize = 50;
/// R and S, by the clocks of the nodes.
const STEP: Duration = Duration::from_millis(1);

#[derive(Clone, Copy)]
enum Load {
    Commands,
    Pipelines,
    Mixes,
    HotKeys,
    BusyKeys,
    BullMqBursts,
    BullMq,
    BullMqWithTag,
    Celery,
}

#[derive(Clone, Copy, PartialEq)]
enum Leaders {
    Spread,
    Preferred,
}

const CASES: &[(&str, (Load, Leaders))] = &[
    ("bullmq", (Load::BullMq, Leaders::Spread)),
    ("commands", (Load::Commands, Leaders::Spread)),
    ("pipelines", (Load::Pipelines, Leaders::Spread)),
    ("mixes", (Load::Mixes, Leaders::Spread)),
    ("hot-keys", (Load::HotKeys, Leaders::Spread)),
    ("busy-keys", (Load::BusyKeys, Leaders::Spread)),
    ("bullmq-bursts", (Load::BullMqBursts, Leaders::Spread)),
    ("celery", (Load::Celery, Leaders::Spread)),
    ("bullmq-tag", (Load::BullMqWithTag, Leaders::Spread)),
    ("commands-preferred", (Load::Commands, Leaders::Preferred)),
    ("bullmq-preferred", (Load::BullMq, Leaders::Preferred)),
    ("hot-keys-preferred", (Load::HotKeys, Leaders::Preferred)),
    ("celery-preferred", (Load::Celery, Leaders::Preferred)),
    ("bullmq-tag-preferred", (Load::BullMqWithTag, Leaders::Preferred)),
    ("pipelines-preferred", (Load::Pipelines, Leaders::Preferred)),
];

struct Bench<'a> {
    context: &'a RunContext,
    site: Site,
    time: SlowTime,
    leaders: Leaders,
    /// From before the leaders gathered.
    spread: ClusterStatus,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    ensure!(context.options.rounds > 0, "--rounds must be at least 1");
    run_cases(context, report, CASES, run_case).await
}

async fn run_case(
    context: &RunContext,
    (load, leaders): (Load, Leaders),
    report: &mut Report,
) -> anyhow::Result<()> {
    let mut bench = Bench::start(context, leaders).await?;
    match load {
        Load::Commands => commands::count_single(&bench, report).await?,
        Load::Pipelines => commands::count_pipelines(&bench, report).await?,
        Load::Mixes => mixes::count(&bench, report).await?,
        Load::HotKeys => commands::count_hot_keys(&bench, report).await?,
        Load::BusyKeys => busy_keys::count(&bench, report).await?,
        Load::BullMqBursts => queues::count_bursts(&bench, report).await?,
        Load::BullMq => {
            let targets = bench.target([0.42, 1.9, 20.0, 1.5], [0.6, 3.0, 25.0, 2.8]);
            queues::count_bullmq(&bench, "bull", targets, report).await?;
        }
        Load::BullMqWithTag => {
            queues::count_bullmq(&bench, "{bull}", [0.85, 4.0, 35.0, 3.6], report).await?;
        }
        Load::Celery => queues::count_celery(&bench, report).await?,
    }
    bench.check_leaders().await?;
    // A clean stop would wait for slow timers.
    bench.site.cluster.kill(&Vec::from_iter(0..NODES));
    report.add_faults(bench.site.cluster.stop());
    Ok(())
}

/// Gives the shards to the nodes in turn, because counts depend on which keys share a leader.
async fn spread_leaders(cluster: &Cluster, time_max: Duration) -> anyhow::Result<ClusterStatus> {
    let mut operator = cluster.operator();
    let mut last_move = Instant::now();
    let place = async || {
        let view = operator.view().await?;
        for (index, shard) in view.shards.iter().enumerate() {
            let name = cluster.name(index % NODES);
            if shard.leader.as_deref() != Some(name) {
                last_move = Instant::now();
                let path = format!("/v1/shards/{}/leader?to={name}", shard.id.0);
                operator.send("POST", &path).await?;
            }
        }
        ensure!(last_move.elapsed() >= STABLE_TIME, "the leaders still move");
        Ok(view)
    };
    poll(time_max, POLL_INTERVAL, place).await
}

impl<'a> Bench<'a> {
    async fn start(context: &'a RunContext, leaders: Leaders) -> anyhow::Result<Bench<'a>> {
        let mut site = Site::create(context, NODES, &[])?;
        let time = SlowTime::create(&context.directory)?;
        for node in 0..NODES {
            time.preload(site.cluster.spec_mut(node));
            site.networks.open_tcp_windows(node)?;
        }
        site.start(NODES).await?;
        let time_max = context.options.settle_time_max;
        let spread = spread_leaders(&site.cluster, time_max).await?;
        if leaders == Leaders::Preferred {
            preferred::gather_leaders(&site.cluster, PREFERRED, time_max).await?;
        }
        Ok(Bench { context, site, time, leaders, spread })
    }

    /// A load calls this after it has written its data.
    fn slow_down(&self) -> anyhow::Result<()> {
        self.time.start(self.context.options.slowdown)?;
        for disk in &self.site.disks {
            disk.set(Call::Sync, STEP)?;
        }
        self.site.router.shape_all(Shape { round_trip: self.step(), ..Shape::PERFECT })
    }

    /// R and S, by our clock.
    fn step(&self) -> Duration {
        STEP * u32::from(self.context.options.slowdown)
    }

    /// C, by our clock.
    fn commit(&self) -> Duration {
        2 * self.step()
    }

    fn target<T>(&self, spread: T, preferred: T) -> T {
        if self.leaders == Leaders::Spread { spread } else { preferred }
    }

    fn spread_leader(&self, key: &str) -> Option<usize> {
        let name = shard_of(&self.spread, key)?.leader.as_ref()?;
        (0..NODES).find(|node| self.site.cluster.name(*node) == name)
    }

    /// A key whose leader is this node, unless another node is preferred.
    fn key_at(&self, node: usize, prefix: &str) -> anyhow::Result<String> {
        let mut keys = (0..1_000).map(|number| format!("{prefix}:{number}"));
        keys.find(|key| self.spread_leader(key) == Some(node)).context("a node leads no shard")
    }

    fn client(&self, node: usize) -> RedisClient {
        RedisClient::new(self.site.cluster.redis_addresses()[node])
    }

    /// The nodes of the clients of a key. The first one is its leader.
    fn servers(&self, key: &str) -> anyhow::Result<Vec<SocketAddr>> {
        let mut addresses = self.site.cluster.redis_addresses();
        if self.leaders == Leaders::Preferred {
            return Ok(vec![addresses[PREFERRED]]);
        }
        addresses.rotate_left(self.spread_leader(key).context("a shard has no leader")?);
        Ok(addresses)
    }

    /// Without a fault or a slow script, only a deadlock lasts that long.
    async fn check_reservations(&self, report: &mut Report) -> anyhow::Result<()> {
        let mut expired = 0;
        for address in self.site.cluster.addresses() {
            expired += metric(address, "flotilla_reservations_expired_total").await?;
        }
        report.require(expired == 0, format!("{expired} reservations have expired"));
        Ok(())
    }

    /// Locates keys, because the status of the cluster may wait for slow timers.
    async fn check_leaders(&self) -> anyhow::Result<()> {
        let cluster = &self.site.cluster;
        let mut operator = cluster.operator();
        for key in 0..LOCATED_KEYS {
            let response = operator.send("GET", &format!("/v1/locate/{key}")).await?;
            let found: serde_json::Value = serde_json::from_slice(&response.body)?;
            let expected = self.target(self.spread_leader(&key.to_string()), Some(PREFERRED));
            let expected = expected.map(|node| cluster.name(node));
            ensure!(found["leader"].as_str() == expected, "a leader has moved: {found}");
        }
        Ok(())
    }
}
