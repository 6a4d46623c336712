//! Searches for `*` while clients rewrite all documents without a pause, so that each search needs
//! a hold. The field `n` of all documents sums to 0 at each moment, and so in each result.

use crate::node_client::metric;
use crate::options::RunContext;
use crate::progress::log;
use crate::redis_client::{RedisClient, last_text};
use crate::report::{Report, Summary};
use crate::scenario::archive::Archive;
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;
use flotilla_client::encode_command;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::follower::now_ms;
use flotilla_types::Rng;
use futures_util::future::{try_join, try_join_all};
use std::time::{Duration, Instant};

const WRITER_SHARE_MIN: f64 = 0.75;
const HELD_SHARE_MAX: f64 = 0.2;
/// A leader that has been idle may begin with one usual hold, and then with a longest one.
const HELD_CREDIT: Duration = Duration::from_millis(900);
const POINT_INTERVAL: Duration = Duration::from_secs(1);
const POINT_GAP_MAX: Duration = Duration::from_secs(3);

struct Case {
    name: &'static str,
    /// Each write moves 1 between two documents, in a `MULTI`.
    has_transactions: bool,
    has_backup: bool,
    searchers: usize,
    /// Between the starts of one client's searches.
    interval: Duration,
}

const PLAIN: Case = Case {
    name: "writes",
    has_transactions: false,
    has_backup: false,
    searchers: 1,
    interval: Duration::from_millis(200),
};
const CASES: &[Case] = &[
    PLAIN,
    Case { name: "transactions", has_transactions: true, ..PLAIN },
    Case { name: "backup", has_backup: true, ..PLAIN },
    Case { name: "crowd", searchers: 20, interval: Duration::ZERO, ..PLAIN },
];

struct Load<'a> {
    context: &'a RunContext,
    cluster: &'a Cluster,
    case: &'a Case,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.keys >= 2, "--keys must be at least 2");
    let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    cluster.operator().wait_balanced(cluster.size(), options.settle_time_max).await?;
    let mut client = RedisClient::new(cluster.redis_addresses()[0]);
    let create = "FT.CREATE docs ON JSON PREFIX 1 doc: SCHEMA $.n AS n NUMERIC $.by AS by NUMERIC";
    client.call(&Vec::from_iter(create.split(' '))).await?;
    for case in options.select(CASES, |case| case.name)? {
        log(case.name);
        client.pipeline(&Vec::from_iter((0..options.keys).map(|key| rewrite(key, 0)))).await?;
        let mut part = Report::default();
        let result = Load { context, cluster: &cluster, case }.run(&mut part).await;
        part.case("results", result.map(|()| "all exact".to_owned()));
        report.add_part(case.name, part);
    }
    report.add_faults(cluster.stop());
    Ok(())
}

fn rewrite(key: u64, by: u64) -> Vec<u8> {
    encode_command(&["JSON.SET", &format!("doc:{key}"), "$", &format!(r#"{{"n":0,"by":{by}}}"#)])
}

fn transfer(from: u64, to: u64) -> Vec<Vec<u8>> {
    let add = |key, amount| encode_command(&["JSON.NUMINCRBY", &format!("doc:{key}"), "n", amount]);
    vec![encode_command(&["MULTI"]), add(from, "-1"), add(to, "1"), encode_command(&["EXEC"])]
}

impl Load<'_> {
    async fn run(&self, report: &mut Report) -> anyhow::Result<()> {
        if !self.case.has_backup {
            return self.compare(report).await;
        }
        let flags = format!("--interval {}s", POINT_INTERVAL.as_secs());
        let mut backup = Archive::new(self.context).start_backup(self.cluster, &flags)?;
        backup.catch_up(self.context.options.settle_time_max).await?;
        self.compare(report).await?;
        let points = [backup.points()?, vec![now_ms()]].concat();
        let gaps = points.windows(2).map(|pair| pair[1].saturating_sub(pair[0]) as f64 / 1e3);
        let longest = Summary::of(gaps).worst;
        report.ratio("longest time between points, s", longest, ..=POINT_GAP_MAX.as_secs_f64());
        backup.catch_up(self.context.options.settle_time_max).await?;
        backup.stop().await
    }

    /// The writers run alone before and after the searches.
    async fn compare(&self, report: &mut Report) -> anyhow::Result<()> {
        let duration = self.context.options.duration;
        let before = self.write_for(duration / 4).await?;
        let held_before = self.held_time().await?;
        let began = Instant::now();
        let searches = (0..self.case.searchers).map(|number| self.search_for(number, duration));
        let (rate, times_ms) = try_join(self.write_for(duration), try_join_all(searches)).await?;
        let held = self.held_time().await?.saturating_sub(held_before);
        let elapsed = began.elapsed();
        let alone = (before + self.write_for(duration / 4).await?) / 2.0;

        report.figure("writes/s alone", alone.round());
        report.figure("searches, ms", Summary::of(times_ms.concat()));
        report.ratio("share of the writers' rate", rate / alone, self.writer_share_min()..);
        report.ratio("held share of a shard's time", held.div_duration_f64(elapsed), 0.0..);
        report.require(!held.is_zero(), "no search has needed a hold");
        report.require(
            held <= elapsed.mul_f64(HELD_SHARE_MAX) + HELD_CREDIT,
            format!("a shard was held for {held:.1?} of {elapsed:.1?}"),
        );
        Ok(())
    }

    /// Clients that search without a pause also take the processor from the writers.
    fn writer_share_min(&self) -> f64 {
        if self.case.interval.is_zero() { 0.0 } else { WRITER_SHARE_MIN }
    }

    /// The mean over the shards. Each search holds all of them.
    async fn held_time(&self) -> anyhow::Result<Duration> {
        let mut micros = 0;
        for address in self.cluster.addresses() {
            micros += metric(address, "flotilla_search_hold_microseconds_total").await?;
        }
        let shards = self.cluster.operator().view().await?.shards.len();
        Ok(Duration::from_micros(micros / shards as u64))
    }

    fn connect(&self, number: usize) -> RedisClient {
        RedisClient::new(self.cluster.redis_addresses()[number % self.cluster.size()])
    }

    /// Returns the writes per second.
    async fn write_for(&self, duration: Duration) -> anyhow::Result<f64> {
        let options = &self.context.options;
        let began = Instant::now();
        let write = async |number: usize| {
            let mut client = self.connect(number);
            let mut rng = Rng::new(options.seed + number as u64);
            let mut writes = 0;
            while began.elapsed() < duration {
                let key = rng.below(options.keys);
                let commands = if self.case.has_transactions {
                    transfer(key, rng.below(options.keys))
                } else {
                    vec![rewrite(key, now_ms())]
                };
                client.pipeline(&commands).await.context("a write")?;
                writes += 1;
            }
            anyhow::Ok(writes)
        };
        let writes: u64 = try_join_all((0..options.clients).map(write)).await?.iter().sum();
        Ok(writes as f64 / began.elapsed().as_secs_f64())
    }

    /// Returns the time of each search in milliseconds.
    async fn search_for(&self, number: usize, duration: Duration) -> anyhow::Result<Vec<f64>> {
        let mut client = self.connect(number);
        let first = Instant::now();
        let mut times_ms = Vec::new();
        while first.elapsed() < duration {
            let began = Instant::now();
            self.search(&mut client).await?;
            times_ms.push(began.elapsed().as_secs_f64() * 1e3);
            let next = first + self.case.interval * times_ms.len() as u32;
            tokio::time::sleep_until(next.into()).await;
        }
        Ok(times_ms)
    }

    async fn search(&self, client: &mut RedisClient) -> anyhow::Result<()> {
        let keys = self.context.options.keys;
        let words = ["FT.SEARCH", "docs", "*", "RETURN", "1", "n", "LIMIT", "0", &keys.to_string()];
        let reply = client.call(&words).await.context("a search")?;
        let Value::Array(values) = &reply else { bail!("a search returned {reply:?}") };
        let numbers = values.iter().skip(2).step_by(2);
        let numbers = Vec::from_iter(numbers.filter_map(|n| last_text(n)?.parse::<i64>().ok()));
        let sum: i64 = numbers.iter().sum();
        ensure!(
            values.first() == Some(&Value::Integer(keys as i64)) && numbers.len() as u64 == keys,
            "a search found {} documents",
            numbers.len()
        );
        ensure!(sum == 0, "a search saw a part of a transaction: the sum is {sum}");
        Ok(())
    }
}
