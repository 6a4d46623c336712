//! What an index costs clients that write new documents: in short runs, and in a lasting one, in
//! which the indexer must keep up. The writes without an index go to another prefix of the same
//! cluster.

use super::requests::{call, found_numbers, write};
use super::{indexer, kvrocks};
use crate::options::{Options, RunContext};
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::{Report, Summary};
use crate::servers::OtherStore;
use anyhow::{Context, ensure};
use flotilla_client::encode_command;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_types::Rng;
use futures_util::future::{join, try_join_all};
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const CREATE: &str = "FT.CREATE docs ON JSON PREFIX 1 indexed: SCHEMA $.kind AS kind TAG \
                      $.owner AS owner TAG $.price AS price NUMERIC";
const CREATE_IN_KVROCKS: &str =
    "FT.CREATE docs ON JSON PREFIX 1 indexed: SCHEMA kind TAG owner TAG price NUMERIC";
const KINDS: u64 = 8;
const OWNERS: u64 = 100_000;
const PRICES: u64 = 1_000_000;
const RATE_SHARE_MIN: f64 = 0.4;
/// The lasting run has this many parts, each with its own rate.
const PARTS: u32 = 10;
const COMPARISON_TIME_MAX: Duration = Duration::from_secs(20);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const LAG_GROWTH_MAX: f64 = 2.0;
/// A smaller lag counts as this one, because the ratio of two small samples is noise.
const LAG_FLOOR: f64 = 1_000.0;

/// Clients that write new documents under one prefix.
struct Writers<'a> {
    options: &'a Options,
    addresses: &'a [SocketAddr],
    prefix: &'static str,
    /// Between two runs, all of them are acknowledged.
    documents: Cell<u64>,
    repeats: Cell<u64>,
}

struct Comparison<'a> {
    options: &'a Options,
    /// `None` for Kvrocks, which updates its index within each write.
    cluster: Option<&'a Cluster>,
    plain: Writers<'a>,
    indexed: Writers<'a>,
}

struct Document {
    kind: u64,
    owner: u64,
    price: u64,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let has_kvrocks = kvrocks::is_selected(options)?;
    let runs = options.select(&["short", "lasting"], |name| name)?;

    let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    cluster.operator().wait_balanced(cluster.size(), options.settle_time_max).await?;
    let addresses = cluster.redis_addresses();
    call(addresses[0], CREATE).await?;
    let comparison = Comparison::new(options, &addresses, Some(&cluster));
    comparison.catch_up().await?;
    for &name in runs {
        log(format!("{name} run"));
        let mut part = Report::default();
        let result = match name {
            "short" => comparison.alternate(&mut part).await,
            _ => comparison.last(&cluster, &mut part).await,
        };
        let documents = comparison.indexed.documents.get();
        part.case("index", result.map(|()| format!("counts all {documents} documents")));
        report.add_part(name, part);
    }
    let repeats = comparison.plain.repeats.get() + comparison.indexed.repeats.get();
    report.figure("writes repeated after TRYAGAIN", repeats);
    report.add_faults(cluster.stop());

    if has_kvrocks {
        log("Kvrocks");
        let server = OtherStore::Kvrocks.start(context).await?;
        call(server.addresses[0], CREATE_IN_KVROCKS).await?;
        let mut part = Report::default();
        let result = Comparison::new(options, &server.addresses, None).alternate(&mut part).await;
        part.case("index", result.map(|()| "finds the last document".to_owned()));
        report.add_build(kvrocks::NAME, part);
    }
    Ok(())
}

impl<'a> Comparison<'a> {
    fn new(
        options: &'a Options,
        addresses: &'a [SocketAddr],
        cluster: Option<&'a Cluster>,
    ) -> Comparison<'a> {
        let writers = |prefix| Writers {
            options,
            addresses,
            prefix,
            documents: Cell::new(0),
            repeats: Cell::new(0),
        };
        Comparison { options, cluster, plain: writers("plain"), indexed: writers("indexed") }
    }

    async fn catch_up(&self) -> anyhow::Result<Duration> {
        let Some(cluster) = self.cluster else { return Ok(Duration::ZERO) };
        indexer::catch_up(cluster, self.indexed.documents.get(), self.options.settle_time_max).await
    }

    /// The indexer catches up after each run, or it would slow the next run without an index.
    async fn alternate(&self, report: &mut Report) -> anyhow::Result<()> {
        let mut without = Vec::new();
        let mut with = Vec::new();
        for _ in 0..self.options.rounds.max(1) {
            without.push(self.plain.write_for(self.options.short_duration).await?);
            with.push(self.indexed.write_for(self.options.short_duration).await?);
            self.catch_up().await?;
        }
        report.figure("writes/s without an index", &without);
        report.figure("writes/s with an index", &with);
        let share = Summary::of(with).median / Summary::of(without).median;
        report.ratio("share of the rate", share, RATE_SHARE_MIN..);
        self.indexed.find_last().await
    }

    async fn last(&self, cluster: &Cluster, report: &mut Report) -> anyhow::Result<()> {
        let part_time = self.options.duration / PARTS;
        let (rates, lags) = join(
            self.indexed.write_parts(PARTS, part_time),
            sample_lag(cluster, self.options.duration),
        )
        .await;
        let rates = rates?;
        report.figure("writes/s with an index, each tenth", &rates);
        report_lag(&lags, report);

        // An indexer that is far behind must not cost the run its other figures.
        let caught_up = self.catch_up().await;
        let without = self.plain.write_for(part_time.min(COMPARISON_TIME_MAX)).await?;
        report.figure("writes/s without an index, afterwards", without);
        let last = rates.last().expect("there are parts");
        report.ratio("share of the rate, last tenth", last / without, RATE_SHARE_MIN..);
        report.figure("shards", cluster.operator().view().await?.shards.len());
        report.figure("time to catch up", format!("{:.1?}", caught_up?));
        self.indexed.find_last().await
    }
}

/// A sample is missing if a node does not respond, or while no shard has a leader.
async fn sample_lag(cluster: &Cluster, duration: Duration) -> Vec<f64> {
    let began = Instant::now();
    let mut lags = Vec::new();
    for second in 1..=duration.div_duration_f64(SAMPLE_INTERVAL) as u32 {
        tokio::time::sleep_until((began + SAMPLE_INTERVAL * second).into()).await;
        match indexer::lag(cluster).await {
            Ok(lag) => lags.push(lag),
            Err(error) => log(format!("no sample of the lag: {error:#}")),
        }
    }
    lags
}

fn report_lag(lags: &[f64], report: &mut Report) {
    report.require(!lags.is_empty(), "there is no sample of the lag");
    let third = lags.len().div_ceil(3);
    let first = Summary::of(lags[..third].iter().copied());
    let last = Summary::of(lags[lags.len() - third..].iter().copied());
    for (name, marks) in [("first", first), ("last", last)] {
        let text = format!("median {}, maximum {}", marks.median, marks.worst);
        report.figure(format!("marks, {name} third"), text);
    }
    let growth = last.median.max(LAG_FLOOR) / first.median.max(LAG_FLOOR);
    report.ratio("growth of the marks", growth, ..=LAG_GROWTH_MAX);
}

impl Writers<'_> {
    /// Returns the writes per second.
    async fn write_for(&self, duration: Duration) -> anyhow::Result<f64> {
        Ok(self.write_parts(1, duration).await?[0])
    }

    /// Writes without a pause. Returns the writes per second that were acknowledged in each part.
    async fn write_parts(&self, parts: u32, part_time: Duration) -> anyhow::Result<Vec<f64>> {
        let counts = vec![Cell::new(0_u64); parts as usize];
        let began = Instant::now();
        let write_all = async |client: usize| {
            let mut client = RedisClient::new(self.addresses[client % self.addresses.len()]);
            while began.elapsed() < part_time * parts {
                let number = self.documents.replace(self.documents.get() + 1);
                let repeats = write(&mut client, &[self.set(number)]).await?;
                self.repeats.set(self.repeats.get() + repeats);
                let part = began.elapsed().div_duration_f64(part_time) as usize;
                if let Some(count) = counts.get(part) {
                    count.set(count.get() + 1);
                }
            }
            anyhow::Ok(())
        };
        try_join_all((0..self.options.clients).map(write_all)).await?;
        let rate = |count: &Cell<u64>| (count.get() as f64 / part_time.as_secs_f64()).round();
        Ok(counts.iter().map(rate).collect())
    }

    fn document(&self, number: u64) -> Document {
        let mut rng = Rng::new(self.options.seed.wrapping_add(number));
        Document { kind: rng.below(KINDS), owner: rng.below(OWNERS), price: rng.below(PRICES) }
    }

    fn set(&self, number: u64) -> Vec<u8> {
        let Document { kind, owner, price } = self.document(number);
        let text = format!(r#"{{"kind":"k{kind}","owner":"o{owner}","price":{price}}}"#);
        encode_command(&["JSON.SET", &format!("{}:{number}", self.prefix), "$", &text])
    }

    /// Shows that the definition of the index fits the documents.
    async fn find_last(&self) -> anyhow::Result<()> {
        let number = self.documents.get().checked_sub(1).context("no document was written")?;
        let Document { kind, owner, price } = self.document(number);
        let query = format!("@owner:{{o{owner}}} @kind:{{k{kind}}} @price:[{price} {price}]");
        let reply = RedisClient::new(self.addresses[0]).call(&["FT.SEARCH", "docs", &query]).await;
        let found = found_numbers(&reply.with_context(|| query.clone())?)?;
        ensure!(found.contains(&number), "{query} found {found:?}, not {number}");
        Ok(())
    }
}
