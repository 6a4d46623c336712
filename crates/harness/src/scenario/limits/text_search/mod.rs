//! The CPU time of a wide mix of searches in real text, against that of RediSearch and of SQLite's
//! FTS5. Only Flotilla has a memory limit. There is one query at a time, and the stores take turns.

mod corpus;
mod loading;
mod queries;
mod sqlite;
mod stores;
mod table;
mod writer;

use super::nodes::LimitedNodes;
use crate::node_client::NodeClient;
use crate::options::{FLOTILLA, Options, RunContext};
use crate::progress::log;
use crate::redis_client::{REPLY_TIME_MAX, RedisClient};
use crate::report::Report;
use crate::servers::Servers;
use anyhow::ensure;
use corpus::Corpus;
use flotilla_local_cluster::cluster::Cluster;
use queries::Query;
use std::time::Duration;
use stores::{Client, Store};
use table::Row;
use writer::Writer;

const REDISEARCH: &str = "RediSearch";
const SQLITE: &str = "SQLite";
const LOAD_RATIO_MAX: f64 = 1.5;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    ensure!(options.rounds > 0, "--rounds must be at least 1");
    let kinds = queries::kinds();
    let kinds = options.select(&kinds, |kind| kind)?;
    let redisearch = Servers::redisearch(context).await?;
    log("reading the texts");
    let corpus = Corpus::read(options)?;
    let mut queries = queries::draw(&corpus, options.seed)?;
    queries.retain(|query| kinds.contains(&&query.kind));
    let (documents, updates, deletes) = (corpus.documents(), corpus.updates(), corpus.deletes());
    report.figure("documents", format!("{documents}, then {updates} updated, {deletes} deleted"));

    let mut nodes = LimitedNodes::start(context, context.redis_specs()?).await?;
    let result = async {
        let mut stores = fill(context, &corpus, &nodes.cluster, &redisearch, report).await?;
        let rows = measure(&queries, &mut stores, options, report).await?;
        if let Some(writes_per_second) = options.write_rate {
            log("searching beside a writer");
            let address = nodes.address(1);
            let writer = Writer { corpus: &corpus, options, address, writes_per_second };
            report.add_part("beside a writer", writer.measure(&rows, &mut stores[0]).await?);
        }
        anyhow::Ok(format!("{} of {}", rows.len(), queries.len()))
    }
    .await;
    report.case("measured queries", result);
    let peak = nodes.take_peak_mib().await;
    report.case("peak memory of a node", peak.map(|mib| format!("{mib} MiB")));
    report.add_faults(nodes.cluster.stop());
    let has_targets = options.nodes == 1 && options.copies == 1 && !options.http;
    if !has_targets {
        report.missed_bars.clear();
    }
    Ok(())
}

/// Flotilla is the first store.
async fn fill(
    context: &RunContext,
    corpus: &Corpus,
    cluster: &Cluster,
    redisearch: &Servers,
    report: &mut Report,
) -> anyhow::Result<Vec<Store>> {
    let options = &context.options;
    log("loading Flotilla");
    let flotilla_us = loading::fill_flotilla(corpus, cluster, options, report).await?;
    let client = RedisClient::new(cluster.redis_addresses()[0]);
    let client = if options.http {
        Client::FlotillaHttp(NodeClient::new(cluster.addresses()[0], REPLY_TIME_MAX), client)
    } else {
        Client::Flotilla(client)
    };
    let processes = cluster.process_ids().into_iter().collect();
    let mut stores = vec![Store { name: FLOTILLA, client, processes }];

    log("loading RediSearch");
    let mut part = Report::default();
    let redisearch_us = loading::fill_redisearch(corpus, redisearch, &mut part).await?;
    report.add_build(REDISEARCH, part);
    report.ratio(
        "writing and indexing, over RediSearch",
        flotilla_us / redisearch_us,
        ..=LOAD_RATIO_MAX,
    );
    let client = Client::RediSearch(RedisClient::new(redisearch.addresses[0]));
    stores.push(Store { name: REDISEARCH, client, processes: redisearch.process_ids() });

    if !options.no_sqlite {
        log("loading SQLite");
        let mut part = Report::default();
        let file = context.directory.join("texts.sqlite");
        let shell = loading::fill_sqlite(corpus, &file, &mut part).await?;
        report.add_build(SQLITE, part);
        let processes = [shell.process_id()].into();
        stores.push(Store { name: SQLITE, client: Client::Sqlite(shell), processes });
    }
    Ok(stores)
}

/// A query that fails in some store is a fault, and gets no row.
async fn measure<'a>(
    queries: &'a [Query],
    stores: &mut [Store],
    options: &Options,
    report: &mut Report,
) -> anyhow::Result<Vec<Row<'a>>> {
    log("comparing the totals");
    let mut rows = Vec::new();
    for query in queries {
        match Row::check(query, stores, report).await {
            Ok(row) => rows.push(row),
            Err(error) => report.faults.push(format!("{}: {error:#}", query.label())),
        }
    }
    for round in 1..=options.rounds {
        log(format!("round {round}"));
        for row in &mut rows {
            row.measure_round(stores, options).await?;
        }
    }
    table::report(&rows, report);

    // A repeated query finds its rows in the cache, even if the index is far larger.
    let mut single_ms = 0.0;
    for row in &rows {
        single_ms +=
            stores[0].measure(row.query, row.flotilla().total, Duration::ZERO).await?.cpu_ms;
    }
    let repeated_ms: f64 = rows.iter().map(|row| row.flotilla().cpu_ms()).sum();
    report.ratio("CPU of all queries once, over that when repeated", single_ms / repeated_ms, ..);
    Ok(rows)
}
