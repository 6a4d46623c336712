//! A search for a tag that ten documents have, among ever more documents on nodes with little
//! memory. Its cost must hardly depend on the other documents, also directly after a restart.

use super::nodes::LimitedNodes;
use crate::options::{FLOTILLA, Options, RunContext};
use crate::progress::log;
use crate::redis_client::{RedisClient, last_text};
use crate::report::{Report, Summary};
use crate::scenario::search::requests::{call, found_numbers, load};
use crate::scenario::search::{indexer, kvrocks};
use crate::servers::{Servers, wait_idle};
use anyhow::ensure;
use flotilla_api::redis::Value;
use flotilla_client::encode_command;
use std::net::SocketAddr;
use std::time::Instant;

const MATCHES: u64 = 10;
/// The first load is this fraction of all documents. It contains all matches.
const FIRST_DIVISOR: u64 = 100;
const OTHER_TAGS: u64 = 1_000;
const SEARCH: [&str; 3] = ["FT.SEARCH", "docs", "@kind:{rare}"];
const TIME_RATIO_MAX: f64 = 5.0;
/// A search visits each segment of the index. A shard has one for each [`SEGMENT_DOCUMENTS`], and
/// smaller ones that have not merged yet, whose number grows with the logarithm.
const ROWS_PER_SEGMENT: f64 = 4.0;
const SEGMENT_DOCUMENTS: f64 = 32_768.0;
/// Against another build.
const SLOWDOWN_MAX: f64 = 3.0;
const SLOWDOWN_MAX_AMONG_FEW: f64 = 1.5;
const FEW_DOCUMENTS: u64 = 100_000;

struct Documents<'a> {
    options: &'a Options,
    /// The numbers of those with the rare tag, in order.
    matches: Vec<u64>,
}

/// The searches among one number of documents.
struct Stage {
    name: String,
    documents: u64,
    shards: usize,
    times: Times,
    /// What all nodes need for one search.
    rows: f64,
    cpu_us: f64,
}

/// In microseconds.
struct Times {
    searches: Vec<f64>,
    reads: Vec<f64>,
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let has_kvrocks = kvrocks::is_selected(options)?;
    let spacing = options.keys / FIRST_DIVISOR / MATCHES;
    ensure!(spacing > 0, "--keys must be at least {}", FIRST_DIVISOR * MATCHES);
    let documents = Documents { options, matches: (0..MATCHES).map(|n| n * spacing).collect() };

    let mut builds = Vec::new();
    for (build, context) in context.builds()? {
        let mut nodes = LimitedNodes::start(&context, context.redis_specs()?).await?;
        let mut part = Report::default();
        let result = documents.measure_flotilla(&mut nodes, &mut part).await;
        let result = result.map(|stages| builds.push((build.clone(), stages)));
        part.case("results", result.map(|()| "all exact".to_owned()));
        part.add_faults(nodes.cluster.stop());
        report.add_build(&build, part);
    }
    if let [(first, stages), others @ ..] = &builds[..]
        && first == FLOTILLA
    {
        for (build, other_stages) in others {
            for (stage, other) in stages.iter().zip(other_stages) {
                report.add_part(&format!("{}, over {build}", stage.name), stage.compare(other));
            }
        }
    }
    if has_kvrocks {
        let mut part = Report::default();
        let result = documents.measure_kvrocks(context, &mut part).await;
        part.case("results", result.map(|()| "all exact".to_owned()));
        report.add_build(kvrocks::NAME, part);
    }
    Ok(())
}

impl Documents<'_> {
    async fn measure_flotilla(
        &self,
        nodes: &mut LimitedNodes,
        report: &mut Report,
    ) -> anyhow::Result<Vec<Stage>> {
        let keys = self.options.keys;
        nodes.call("FT.CREATE docs ON JSON PREFIX 1 doc: SCHEMA $.kind AS kind TAG").await?;
        let mut loaded = 0;
        let mut stages = Vec::new();
        for size in [keys / FIRST_DIVISOR, keys / 10, keys] {
            log(format!("loading {size} documents"));
            let cluster = &nodes.cluster;
            load(&cluster.redis_addresses(), loaded..size, |number| self.set(number)).await?;
            loaded = size;
            indexer::catch_up(cluster, size, self.options.settle_time_max).await?;
            wait_idle(&cluster.process_ids().into_iter().collect()).await;
            stages.push(self.search_cluster(nodes, format!("{size} documents"), size).await?);
            let stage = stages.last().expect("it was just added");
            report.add_part(&stage.name, stage.report(&stages[0]));
        }
        report.figure("peak memory of a node, MiB", nodes.take_peak_mib().await?);

        log("restarting all nodes");
        // The last call returns these faults again.
        nodes.cluster.stop();
        nodes.cluster.launch_missing().await?;
        let backfills_before = indexer::backfilling_shards(&nodes.cluster).await?;
        let stage = self.search_cluster(nodes, "after a restart".to_owned(), keys).await?;
        let backfills = indexer::backfilling_shards(&nodes.cluster).await?.max(backfills_before);
        let mut part = stage.report(&stages[0]);
        part.figure("backfilling shards", backfills);
        part.require(backfills == 0.0, "the restart began a backfill");
        part.figure("peak memory of a node, MiB", nodes.take_peak_mib().await?);
        report.add_part(&stage.name, part);
        stages.push(stage);
        indexer::catch_up(&nodes.cluster, keys, self.options.settle_time_max).await?;
        Ok(stages)
    }

    async fn measure_kvrocks(
        &self,
        context: &RunContext,
        report: &mut Report,
    ) -> anyhow::Result<()> {
        log("loading Kvrocks");
        let server = Servers::kvrocks_without_syncs(&context.directory).await?;
        let address = server.addresses[0];
        call(address, "FT.CREATE docs ON JSON PREFIX 1 doc: SCHEMA kind TAG").await?;
        load(&server.addresses, 0..self.options.keys, |number| self.set(number)).await?;
        wait_idle(&server.process_ids()).await;
        report.add_part("no memory limit", self.alternate(address).await?.report());
        Ok(())
    }

    fn set(&self, number: u64) -> Vec<u8> {
        let is_match = self.matches.contains(&number);
        let kind = if is_match { "rare".to_owned() } else { format!("k{}", number % OTHER_TAGS) };
        let text = format!(r#"{{"kind":"{kind}","name":"document {number}","n":{number}}}"#);
        encode_command(&["JSON.SET", &format!("doc:{number}"), "$", &text])
    }

    async fn search_cluster(
        &self,
        nodes: &LimitedNodes,
        name: String,
        documents: u64,
    ) -> anyhow::Result<Stage> {
        let cluster = &nodes.cluster;
        let before = indexer::rows_read(cluster).await?;
        let times = self.alternate(nodes.address(0)).await?;
        let searches = times.searches.len();
        let rows = (indexer::rows_read(cluster).await? - before) / searches as f64;

        let mut client = RedisClient::new(nodes.address(0));
        let before = nodes.cpu_time();
        for _ in 0..searches {
            client.call(&SEARCH).await?;
        }
        let cpu_us = nodes.cpu_time().saturating_sub(before).as_secs_f64() * 1e6 / searches as f64;
        let shards = cluster.operator().view().await?.shards.len();
        Ok(Stage { name, documents, shards, times, rows, cpu_us })
    }

    /// Searches for the matches and reads them by key, in turns on one connection. Ends after
    /// `--rounds` or `--duration`.
    async fn alternate(&self, address: SocketAddr) -> anyhow::Result<Times> {
        let mut read = vec!["JSON.MGET".to_owned()];
        read.extend(self.matches.iter().map(|number| format!("doc:{number}")));
        read.push("$".to_owned());
        let mut client = RedisClient::new(address);
        client.call(&["PING"]).await?;
        let mut times = Times { searches: Vec::new(), reads: Vec::new() };
        let first = Instant::now();
        for _ in 0..self.options.rounds.max(1) {
            let began = Instant::now();
            let reply = client.call(&SEARCH).await?;
            times.searches.push(began.elapsed().as_secs_f64() * 1e6);
            let mut found = found_numbers(&reply)?;
            found.sort_unstable();
            ensure!(found == self.matches, "a search found {found:?}, not {:?}", self.matches);
            ensure!(count_rare(&reply) == MATCHES, "a search returned {reply:?}");

            let began = Instant::now();
            let reply = client.call(&read).await?;
            times.reads.push(began.elapsed().as_secs_f64() * 1e6);
            ensure!(count_rare(&reply) == MATCHES, "JSON.MGET returned {reply:?}");
            if first.elapsed() >= self.options.duration {
                break;
            }
        }
        Ok(times)
    }
}

/// The elements of a reply whose content has the rare tag.
fn count_rare(reply: &Value) -> u64 {
    let Value::Array(values) = reply else { return 0 };
    values.iter().filter_map(last_text).filter(|text| text.contains("rare")).count() as u64
}

impl Stage {
    fn report(&self, first: &Stage) -> Report {
        let documents = self.documents as f64;
        let segments = self.shards as f64 * documents.log2() + documents / SEGMENT_DOCUMENTS;
        let rows_max = (first.rows + ROWS_PER_SEGMENT * segments).ceil();
        let mut report = self.times.report();
        report.figure("CPU per search, µs", self.cpu_us.round());
        report.figure("shards", self.shards);
        report.ratio("rows per search", self.rows, ..=rows_max);
        report
    }

    /// With the same stage of another build.
    fn compare(&self, other: &Stage) -> Report {
        let median = |stage: &Stage| Summary::of(stage.times.searches.iter().copied()).median;
        let is_few = self.documents <= FEW_DOCUMENTS;
        let ratio_max = if is_few { SLOWDOWN_MAX_AMONG_FEW } else { SLOWDOWN_MAX };
        let mut report = Report::default();
        report.ratio("time", median(self) / median(other), ..=ratio_max);
        report.ratio("CPU time", self.cpu_us / other.cpu_us, ..);
        report.ratio("first search", self.times.searches[0] / other.times.searches[0], ..);
        report
    }
}

impl Times {
    fn report(&self) -> Report {
        let search = Summary::of(self.searches.iter().copied());
        let read = Summary::of(self.reads.iter().copied());
        let mut report = Report::default();
        report.figure("first FT.SEARCH, µs", self.searches[0].round());
        report.figure("FT.SEARCH, µs", search);
        report.figure("JSON.MGET, µs", read);
        report.ratio("FT.SEARCH over JSON.MGET", search.median / read.median, ..=TIME_RATIO_MAX);
        report
    }
}
