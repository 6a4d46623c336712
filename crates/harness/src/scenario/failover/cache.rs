//! Clients write into a cache at full speed, on disks of 1 GiB. They get no error, and neither
//! BullMQ in database 0 nor a continuous backup suffers.

use super::job_queues::{BULLMQ, Queue};
use crate::disks::LoopDisk;
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::scenario::archive::Archive;
use crate::scenario::limits::template;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::operator::{POLL_INTERVAL, shard_of, split_path};
use flotilla_protocol::databases::DatabaseStatus;
use futures_util::future::try_join_all;
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::time::sleep;

const DISK_BYTES: u64 = 1 << 30;
const VALUES_PER_STEP: u64 = 32;
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Three intervals of the backup.
const POINT_GAP_MS_MAX: u64 = 30_000;
const LOADS: &[(&str, &str)] = &[
    ("strings", "32( SET k# VALUE ; )"),
    ("hashes", "HSET h@ 32( f# VALUE )"),
    ("tag", "32( SET {tag}# VALUE ; )"),
];

struct Load {
    line: String,
    steps: u64,
    begun: Cell<u64>,
    /// Whether the kills and the split have ended.
    is_settled: Cell<bool>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    for (name, line) in options.select(LOADS, |(name, _)| name)? {
        let load = Load {
            line: line.replace("VALUE", &format!("<{}?>", options.value_bytes)),
            steps: (options.load_mib << 20) / VALUES_PER_STEP / options.value_bytes as u64,
            begun: Cell::new(0),
            is_settled: Cell::new(false),
        };
        report.case(name, run_case(&context.subdirectory(name)?, &load).await);
    }
    Ok(())
}

async fn run_case(context: &RunContext, load: &Load) -> anyhow::Result<String> {
    let options = &context.options;
    let mut specs = context.redis_specs()?;
    let mut disks = Vec::new();
    for spec in &mut specs {
        let mount_point = context.directory.join(format!("{}.disk", spec.name));
        disks.push(LoopDisk::create(&mount_point.with_extension("img"), &mount_point, DISK_BYTES)?);
        spec.data_dir = mount_point.join("data");
    }
    let mut cluster = Cluster::start(&context.binary, specs).await?;
    let limit = options.data_mib.unwrap_or(100) << 20;
    cluster.run(&["db", "set", "1", "--cache", "--bytes-max", &limit.to_string()]).await?;
    let mut backup = Archive::new(context).start_backup(&cluster, "--keep 1s")?;
    backup.catch_up(options.settle_time_max).await?;
    let address = cluster.redis_addresses()[0];
    let mut queue = Queue::start(&BULLMQ, context, address, options.think_time)?;
    queue.wait_for("a job", options, |queue| Ok(queue.counts()?.completed > 0)).await?;

    let began = Instant::now();
    let writers = try_join_all((0..options.clients).map(|_| load.write(address)));
    let (_, peak, ()) = tokio::try_join!(
        writers,
        load.peak_bytes(cluster.client()),
        load.disturb(&mut cluster, options)
    )?;
    let time = began.elapsed();
    let ratio = peak as f64 / limit as f64;
    ensure!(ratio < 1.25, "the cache reached {ratio:.2} times its limit");

    queue.app.close_input();
    queue.drain(options).await?;
    ensure!(queue.app.last_errors().is_empty(), "BullMQ: {}", queue.app.last_errors());
    backup.catch_up(options.settle_time_max).await?;
    backup.stop().await?;
    let gap_ms =
        backup.points()?.windows(2).map(|pair| pair[1] - pair[0]).max().context("no points")?;
    ensure!(gap_ms <= POINT_GAP_MS_MAX, "no point for {gap_ms} ms: {}", backup.errors());
    let faults = cluster.stop();
    ensure!(faults.is_empty(), faults.join("; "));
    let jobs = queue.counts()?.completed;
    Ok(format!("{time:.0?}, up to {ratio:.2} of the limit, {jobs} jobs, points within {gap_ms} ms"))
}

impl Load {
    fn is_running(&self) -> bool {
        self.begun.get() < self.steps || !self.is_settled.get()
    }

    async fn write(&self, address: SocketAddr) -> anyhow::Result<()> {
        let mut client = RedisClient::new(address);
        client.call(&["SELECT", "1"]).await?;
        while self.is_running() {
            let step = self.begun.replace(self.begun.get() + 1);
            client
                .pipeline(&template::encode(&self.line, step))
                .await
                .with_context(|| format!("step {step} of the writers"))?;
        }
        Ok(())
    }

    async fn peak_bytes(&self, client: flotilla_client::Client) -> anyhow::Result<u64> {
        let mut peak = 0;
        let mut logged = Instant::now();
        while self.is_running() {
            sleep(POLL_INTERVAL).await;
            let Ok(body) = client.get("/v1/databases").await else { continue };
            let all: Vec<DatabaseStatus> = serde_json::from_slice(&body)?;
            let Some(cache) = all.iter().find(|one| one.cache) else { continue };
            peak = peak.max(cache.bytes);
            if logged.elapsed() >= LOG_INTERVAL {
                logged = Instant::now();
                log(format!(
                    "{} % written, {} MiB cached",
                    100 * self.begun.get() / self.steps,
                    cache.bytes >> 20
                ));
            }
        }
        ensure!(peak > 0, "the cache was never measured");
        Ok(peak)
    }

    /// A split begins before the first kill. The node of the clients stays.
    async fn disturb(&self, cluster: &mut Cluster, options: &Options) -> anyhow::Result<()> {
        let reach = async |part: usize| {
            while self.begun.get() < self.steps * part as u64 / (2 * options.kills as u64 + 1) {
                sleep(POLL_INTERVAL).await;
            }
        };
        for round in 0..options.kills {
            reach(2 * round + 1).await;
            let mut operator = cluster.operator();
            if round == 0 {
                let view = operator.wait_until(options.settle_time_max, |_| true).await?;
                let path = split_path(shard_of(&view, "tag").context("the key has no shard")?);
                operator.send_until("POST", &path, &[202], options.settle_time_max).await?;
            }
            let victim =
                1 + round.checked_rem(cluster.size() - 1).context("kills need more nodes")?;
            log(format!("killing {}", cluster.name(victim)));
            cluster.kill(&[victim]);
            reach(2 * round + 2).await;
            cluster.launch(victim)?;
            cluster.wait_ready(victim).await?;
        }
        if options.kills > 0 {
            // The writers continue until the split has overtaken their ascending keys.
            cluster.wait_settled().await?;
        }
        self.is_settled.set(true);
        Ok(())
    }
}
