//! The CPU time of all nodes for a job, at one size and at ten times that size.

use super::nodes::LimitedNodes;
use super::{in_time, record, template};
use crate::node_client::metric;
use crate::options::RunContext;
use crate::programs;
use crate::redis_client::{RedisClient, last_text};
use crate::report::Report;
use crate::slow_disk::SlowDisk;
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::Rng;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const GROWTH_MAX: f64 = 15.0;
/// Linear work grows 10 times, and quadratic work up to 100 times. Unlike the bar, this limit also
/// holds for a debug build on a busy machine.
const QUADRATIC_GROWTH_MIN: f64 = 35.0;
/// For `HMGET` against `MGET`, and for many queues against one.
const COST_RATIO_MAX: f64 = 2.0;
/// The items of one step of a load. Sizes are rounded up to it.
const BATCH: u64 = 200;
/// One of this many cold values is read, so that few of them share a block.
const COLD_STRIDE: u64 = 15;
const DISK_BYTES: u64 = 8 << 30;
const QUEUES: [u64; 4] = [1, 20, 40, 400];
const SCAN_STEP: &str = "return redis.call('SCAN', ARGV[1], 'MATCH', 'session:*', 'COUNT', 100)";
/// It fails at a key that is wrongly taken as absent.
const SUM: &str = "
    local sum = 0
    for number = 0, ARGV[1] - 1 do
        sum = sum + redis.call('GET', string.format('%s%06d', KEYS[1], number))
    end
    return sum";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Job {
    Scan,
    UndeclaredKeys,
    LuaStrings,
    WokenPop,
    ColdPages,
    Search,
}

const JOBS: &[(&str, Job)] = &[
    ("scan", Job::Scan),
    ("undeclared-keys", Job::UndeclaredKeys),
    ("lua-strings", Job::LuaStrings),
    ("woken-pop", Job::WokenPop),
    ("cold-pages", Job::ColdPages),
    ("search", Job::Search),
];

#[derive(Clone, Copy)]
struct Cost {
    size: u64,
    cpu: Duration,
    elapsed: Duration,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    ensure!(context.options.keys > 0, "--keys must be at least 1");
    for (name, job) in context.options.select(JOBS, |(name, _)| name)? {
        let mut context = context.clone();
        context.directory.push(name);
        context.options.nodes = match job {
            // More nodes than replicas.
            Job::UndeclaredKeys => context.options.nodes.max(5),
            Job::Scan | Job::WokenPop => context.options.nodes,
            Job::LuaStrings | Job::ColdPages | Job::Search => 1,
        };
        let mut costs = run_job(*job, &context, report).await;
        if costs.as_ref().is_ok_and(|costs| growth_of(costs) >= QUADRATIC_GROWTH_MIN) {
            // A compaction can spoil one measurement, but no chance hides quadratic work.
            context.directory.push("again");
            costs = run_job(*job, &context, report).await;
        }
        let result = costs.map(|[small, large]| {
            let growth = growth_of(&[small, large]);
            report.require(growth < QUADRATIC_GROWTH_MIN, format!("{name} grows quadratically"));
            report.bar(growth <= GROWTH_MAX, format!("{name} grows at most {GROWTH_MAX} times"));
            format!(
                "{:.1?} of CPU time for {}, {:.1?} for {}: {growth:.1} times",
                small.cpu, small.size, large.cpu, large.size
            )
        });
        record(report, name, result);
    }
    Ok(())
}

fn growth_of([small, large]: &[Cost; 2]) -> f64 {
    large.cpu.div_duration_f64(small.cpu)
}

async fn run_job(job: Job, context: &RunContext, report: &mut Report) -> anyhow::Result<[Cost; 2]> {
    let size = context.options.keys.next_multiple_of(BATCH);
    std::fs::create_dir_all(&context.directory)?;
    let work = async {
        match job {
            Job::Scan => at_both_sizes(context, size, scan).await,
            Job::UndeclaredKeys => at_both_sizes(context, size / 2, undeclared_keys).await,
            Job::LuaStrings => at_both_sizes(context, size, lua_strings).await,
            Job::Search => at_both_sizes(context, 10 * size, search).await,
            Job::WokenPop => woken_pops(context, size / 10, report).await,
            Job::ColdPages => cold_pages(context, size, report).await,
        }
    };
    in_time(&context.options, work).await
}

async fn at_both_sizes(
    context: &RunContext,
    size: u64,
    job: impl AsyncFn(&LimitedNodes, u64) -> anyhow::Result<Cost>,
) -> anyhow::Result<[Cost; 2]> {
    let nodes = LimitedNodes::start(context, context.redis_specs()?).await?;
    let run = async |size| job(&nodes, size).await.with_context(|| format!("at size {size}"));
    Ok([run(size).await?, run(10 * size).await?])
}

async fn measure(
    nodes: &LimitedNodes,
    size: u64,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Cost> {
    let before = nodes.cpu_time();
    let began = Instant::now();
    work.await?;
    let elapsed = began.elapsed();
    Ok(Cost { size, cpu: nodes.cpu_time().saturating_sub(before), elapsed })
}

/// The median of five, for work so short that a compaction would hide it.
async fn measure_median(
    nodes: &LimitedNodes,
    size: u64,
    work: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<Cost> {
    let mut costs = Vec::new();
    for _ in 0..5 {
        costs.push(measure(nodes, size, work()).await?);
    }
    costs.sort_by_key(|cost| cost.cpu);
    Ok(costs[costs.len() / 2])
}

/// A whole pass, with one script for each step.
async fn scan(nodes: &LimitedNodes, keys: u64) -> anyhow::Result<Cost> {
    nodes.load(0..keys / BATCH, &format!("MSET {BATCH}( session:# v )")).await?;
    let pass = async {
        let mut client = RedisClient::new(nodes.address(0));
        let mut cursor = "0".to_owned();
        let mut found = 0;
        loop {
            let reply = client.call(&["EVAL", SCAN_STEP, "0", &cursor]).await?;
            let Value::Array(parts) = &reply else { bail!("SCAN returned {reply:?}") };
            let [next, Value::Array(names)] = &parts[..] else { bail!("SCAN returned {reply:?}") };
            found += names.len() as u64;
            cursor = last_text(next).context("SCAN returned no cursor")?.to_owned();
            if cursor == "0" {
                ensure!(found >= keys, "SCAN found {found} keys");
                return Ok(());
            }
        }
    };
    measure(nodes, keys, pass).await
}

/// Only once, because the executor then has the rows in its cache.
async fn undeclared_keys(nodes: &LimitedNodes, keys: u64) -> anyhow::Result<Cost> {
    nodes.load(0..keys.div_ceil(BATCH), &format!("MSET {BATCH}( r{keys}:# 1 )")).await?;
    measure(nodes, keys, nodes.expect(&format!(r#"EVAL "{SUM}" 1 r{keys}: {keys}"#), keys)).await
}

/// The strings differ only in a few bytes.
async fn lua_strings(nodes: &LimitedNodes, count: u64) -> anyhow::Result<Cost> {
    nodes.load(0..count / BATCH, &format!("RPUSH q{count} {BATCH}( id:#<1000> )")).await?;
    let line = format!(r#"EVAL "return #redis.call('LRANGE', KEYS[1], 0, -1)" 1 q{count}"#);
    measure_median(nodes, count, async || nodes.expect(&line, count).await).await
}

/// It passes all pending entries, and keeps none.
async fn search(nodes: &LimitedNodes, entries: u64) -> anyhow::Result<Cost> {
    let key = format!("jobs{entries}");
    nodes.call(&format!("XGROUP CREATE {key} g 0 MKSTREAM")).await?;
    let add = format!("{BATCH}( XADD {key} * f v ; ) XREADGROUP GROUP g c STREAMS {key} >");
    nodes.load(0..entries / BATCH, &add).await?;
    let work = async || {
        let reply = nodes.call(&format!("XPENDING {key} g IDLE 1000000000 - + 10")).await?;
        ensure!(reply == Value::Array(Vec::new()), "XPENDING returned {reply:?}");
        Ok(())
    };
    measure_median(nodes, entries, work).await
}

async fn woken_pops(
    context: &RunContext,
    jobs: u64,
    report: &mut Report,
) -> anyhow::Result<[Cost; 2]> {
    let nodes = LimitedNodes::start(context, context.redis_specs()?).await?;
    let mut costs = Vec::new();
    for queues in QUEUES {
        let cost = woken_pop(&nodes, context, queues, jobs).await?;
        costs.push(cost);
        let ratio = cost.cpu.div_duration_f64(costs[0].cpu);
        let name = format!("woken-pop, {queues} queues");
        report.bar(ratio <= COST_RATIO_MAX, format!("{name}: at most {COST_RATIO_MAX} times one"));
        record(report, &name, Ok(format!("{:.1?} a job, {ratio:.1} times one queue", cost.cpu)));
    }
    Ok(*costs.last_chunk().expect("there are several sizes"))
}

/// The cost of one job for idle workers: its push, its pop, and the next command of its worker.
async fn woken_pop(
    nodes: &LimitedNodes,
    context: &RunContext,
    queues: u64,
    jobs: u64,
) -> anyhow::Result<Cost> {
    wait_until_blocked(nodes, 0).await?;
    let (sender, mut deliveries) = mpsc::unbounded_channel();
    let mut workers = JoinSet::new();
    for worker in 0..context.options.clients {
        let mut client = RedisClient::new(nodes.address(worker));
        let pop = template::encode(&format!("BRPOP {queues}( q{queues}:# ) 0"), 0);
        let sender = sender.clone();
        workers
            .spawn_local(async move { while sender.send(client.pipeline(&pop).await).is_ok() {} });
    }
    tokio::select! {
        blocked = wait_until_blocked(nodes, context.options.clients) => blocked?,
        reply = deliveries.recv() => bail!("with {queues} queues, an idle worker got {reply:?}"),
    }
    let mut producer = RedisClient::new(nodes.address(0));
    let mut rng = Rng::new(context.options.seed);
    let mut deliver = async |jobs| {
        for _ in 0..jobs {
            producer
                .call(&["LPUSH", &format!("q{queues}:{:06}", rng.below(queues)), "job"])
                .await?;
            deliveries.recv().await.context("the workers have ended")??;
        }
        anyhow::Ok(())
    };
    // The watches start meanwhile.
    deliver(jobs / 10).await?;
    let cost = measure(nodes, queues, deliver(jobs)).await?;
    Ok(Cost { cpu: cost.cpu / jobs as u32, ..cost })
}

async fn wait_until_blocked(nodes: &LimitedNodes, clients: usize) -> anyhow::Result<()> {
    let are_blocked = async || {
        let mut blocked = 0;
        for address in nodes.cluster.addresses() {
            blocked += metric(address, "flotilla_redis_blocked_clients").await.unwrap_or(0);
        }
        blocked == clients as u64
    };
    wait_for(&format!("{clients} blocked clients"), START_TIME_MAX, are_blocked).await
}

async fn cold_pages(
    context: &RunContext,
    fields: u64,
    report: &mut Report,
) -> anyhow::Result<[Cost; 2]> {
    let delay = context.options.disk_delay;
    let disk = SlowDisk::create(&context.directory.join("disk"), DISK_BYTES, delay)?;
    let mut specs = context.redis_specs()?;
    specs[0].data_dir = disk.path().join("data");
    let mut nodes = LimitedNodes::start(context, specs).await?;
    for command in ["HSET hash", "MSET"] {
        let line = format!("{command} {BATCH}( # <1500?> )");
        nodes.load(0..COLD_STRIDE * fields / BATCH, &line).await?;
    }
    let small = read_cold(&mut nodes, &disk, "HMGET hash", fields / 10).await?;
    let large = read_cold(&mut nodes, &disk, "HMGET hash", fields).await?;
    let keys = read_cold(&mut nodes, &disk, "MGET", fields).await?;
    let ratio = large.elapsed.div_duration_f64(keys.elapsed);
    report.bar(ratio <= COST_RATIO_MAX, format!("HMGET takes at most {COST_RATIO_MAX} times MGET"));
    let times = format!("HMGET {:.1?}, MGET {:.1?}: {ratio:.1} times", large.elapsed, keys.elapsed);
    record(report, "cold-pages, elapsed time", Ok(times));
    Ok([small, large])
}

/// Restarts the node and removes its files from the page cache first.
async fn read_cold(
    nodes: &mut LimitedNodes,
    disk: &SlowDisk,
    command: &str,
    count: u64,
) -> anyhow::Result<Cost> {
    nodes.cluster.stop_one(0);
    nodes.cluster.launch_missing().await?;
    let root = disk.path().to_string_lossy();
    let evict = "-ignore_readdir_race -type f -exec dd if={} iflag=nocache count=0 ;";
    programs::run("find", &[vec![&*root], evict.split(' ').collect()].concat())?;
    let names: Vec<_> = (0..count).map(|number| format!("{:06}", number * COLD_STRIDE)).collect();
    let before = disk.counters()?;
    let read = async {
        let reply = nodes.call(&format!("{command} {}", names.join(" "))).await?;
        let is_whole = matches!(reply, Value::Array(values) if !values.contains(&Value::Null));
        ensure!(is_whole, "{command} lacks values");
        Ok(())
    };
    let cost = measure(nodes, count, read).await?;
    ensure!(disk.counters()?.since(before).reads > 0, "{command} did not read the disk");
    Ok(cost)
}
