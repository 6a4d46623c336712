//! Sends one query to any of the stores, and measures its cost.

use super::queries::{Output, Query};
use super::sqlite::Sqlite;
use crate::node_client::NodeClient;
use crate::redis_client::RedisClient;
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;
use flotilla_load::process_cpu::thread_times;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub(super) const PAGE: u64 = 10;

pub(super) enum Client {
    Flotilla(RedisClient),
    /// HTTP cannot search without stems, so that uses the second client.
    FlotillaHttp(NodeClient, RedisClient),
    RediSearch(RedisClient),
    Sqlite(Sqlite),
}

pub(super) struct Store {
    pub(super) name: &'static str,
    pub(super) client: Client,
    pub(super) processes: BTreeSet<u32>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Found {
    pub(super) total: u64,
    pub(super) results: u64,
}

/// The means of one search, in milliseconds.
#[derive(Clone, Copy)]
pub(super) struct Cost {
    pub(super) cpu_ms: f64,
    pub(super) elapsed_ms: f64,
}

impl Store {
    pub(super) fn cpu_time(&self) -> Duration {
        thread_times(&self.processes).values().sum()
    }

    /// Returns the total, and requires a full page.
    pub(super) async fn search(&mut self, query: &Query) -> anyhow::Result<u64> {
        let found = match &mut self.client {
            Client::Flotilla(client) => search_redis(client, query, &["DIALECT", "2"]).await?,
            Client::FlotillaHttp(client, _) => search_http(client, query).await?,
            Client::RediSearch(client) => search_redis(client, query, &[]).await?,
            Client::Sqlite(sqlite) => sqlite.search(query)?,
        };
        let has_page = matches!(query.output, Output::Best | Output::Sorted(_));
        let results = if has_page { found.total.min(PAGE) } else { 0 };
        ensure!(found.results == results, "expected {results} results, got {found:?}");
        Ok(found.total)
    }

    /// The stemmers differ, so only this total is the same in all stores.
    pub(super) async fn total_without_stems(&mut self, query: &Query) -> anyhow::Result<u64> {
        let found = match &mut self.client {
            Client::Flotilla(client) | Client::FlotillaHttp(_, client) => {
                search_redis(client, query, &["VERBATIM", "DIALECT", "2"]).await?
            }
            Client::RediSearch(client) => search_redis(client, query, &["VERBATIM"]).await?,
            Client::Sqlite(sqlite) => sqlite.search(query)?,
        };
        Ok(found.total)
    }

    /// Repeats a query until `duration` has passed. Each reply must have the same total.
    pub(super) async fn measure(
        &mut self,
        query: &Query,
        total: u64,
        duration: Duration,
    ) -> anyhow::Result<Cost> {
        let before = self.cpu_time();
        let began = Instant::now();
        let mut searches = 0.0;
        while searches == 0.0 || began.elapsed() < duration {
            let found = self.search(query).await?;
            ensure!(found == total, "the total changed from {total} to {found}");
            searches += 1.0;
        }
        let elapsed_ms = began.elapsed().as_secs_f64() * 1e3 / searches;
        let cpu_ms = self.cpu_time().saturating_sub(before).as_secs_f64() * 1e3 / searches;
        Ok(Cost { cpu_ms, elapsed_ms })
    }
}

async fn search_redis(
    client: &mut RedisClient,
    query: &Query,
    options: &[&str],
) -> anyhow::Result<Found> {
    let mut words = vec!["FT.SEARCH", "texts", &query.condition.redis];
    match query.output {
        Output::Best => {}
        Output::Sorted(field) => words.extend(["SORTBY", field, "DESC"]),
        Output::Count => words.extend(["LIMIT", "0", "0"]),
        Output::Facet(field) => return count_values(client, query, field, options).await,
    }
    words.extend(options);
    let reply = client.call(&words).await?;
    if let Value::Array(values) = &reply
        && let [Value::Integer(total), page @ ..] = &values[..]
    {
        return Ok(Found { total: u64::try_from(*total)?, results: page.len() as u64 / 2 });
    }
    bail!("a search returned {reply:?}")
}

async fn count_values(
    client: &mut RedisClient,
    query: &Query,
    field: &str,
    options: &[&str],
) -> anyhow::Result<Found> {
    let steps = format!("GROUPBY 1 @{field} REDUCE COUNT 0 AS n SORTBY 2 @n DESC MAX {PAGE}");
    let start = ["FT.AGGREGATE", "texts", &query.condition.redis];
    let reply = client.call(&[&start, options, &Vec::from_iter(steps.split(' '))].concat()).await?;
    if let Value::Array(rows) = &reply
        && let Some(Value::Array(first)) = rows.get(1)
        && let Some(Value::Bulk(count)) = first.last()
    {
        return Ok(Found { total: str::from_utf8(count)?.parse()?, results: 0 });
    }
    bail!("an aggregation returned {reply:?}")
}

async fn search_http(client: &mut NodeClient, query: &Query) -> anyhow::Result<Found> {
    let mut request = json!({"q": query.condition.redis});
    match query.output {
        Output::Best => {}
        Output::Sorted(field) => request["sort"] = json!(format!("-{field}")),
        Output::Count => request["limit"] = json!(0),
        Output::Facet(field) => (request["limit"], request["facet"]) = (json!(0), json!([field])),
    }
    let response =
        client.exchange("POST", "/v1/indexes/texts/search", request.to_string().as_bytes()).await?;
    let body: serde_json::Value = serde_json::from_slice(&response.body)?;
    let total = match query.output {
        Output::Facet(field) => &body["facets"][field][0]["count"],
        _ => &body["total"],
    };
    let found = total.as_u64().zip(body["results"].as_array());
    let (total, results) = found.with_context(|| format!("a search returned {body}"))?;
    Ok(Found { total, results: results.len() as u64 })
}
