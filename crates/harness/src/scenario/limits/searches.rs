//! The largest documents, the deepest query, and searches over ever more documents, on nodes with
//! little memory. Scripts run all the time, and must all succeed.

use super::nodes::LimitedNodes;
use super::record;
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::{Report, Summary};
use crate::servers::wait_idle;
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;
use futures_util::future::join_all;
use std::time::{Duration, Instant};

/// The documents of one step of a load. Sizes are rounded up to it.
const BATCH: u64 = 500;
/// Their parsed searches would take twice the memory of a node.
const CROWD: usize = 90;
const GROWTH_MAX: f64 = 12.0;
/// It matches the first batch. Index rows do not help with a suffix, so it reads the whole prefix.
const SCANNING_QUERY: &str = "@kind:{*k000000}";
const ROUNDS: usize = 5;
const SCRIPT_PAUSE: Duration = Duration::from_millis(10);
/// The limits of docs/reference/limits.md and docs/reference/search.md.
const DOCUMENT_BYTES_MAX: usize = 8 << 20;
const VALUES_MAX: usize = 250_000;
const QUERY_DEPTH_MAX: usize = 64;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let mut nodes = LimitedNodes::start(context, context.redis_specs()?).await?;
    for create in [
        "FT.CREATE docs ON JSON PREFIX 1 doc: SCHEMA $.kind AS kind TAG $.text AS text TEXT",
        "FT.CREATE large ON JSON PREFIX 1 large: SCHEMA $..* AS all TAG",
        "FT.CREATE none ON JSON PREFIX 1 none: SCHEMA $.t AS t TAG",
    ] {
        nodes.call(create).await?;
    }
    for (name, text) in largest_documents() {
        let result = beside_scripts(&nodes, use_document(&nodes, options.clients, &text)).await;
        record(report, name, with_memory(&mut nodes, result).await);
    }

    let text = object_of_most_members(DOCUMENT_BYTES_MAX);
    let set = ["JSON.SET", "large:1", "$", &text];
    let result = beside_scripts(&nodes, ask_all(&nodes, options.clients, &set)).await;
    record(report, "a document at both limits", with_memory(&mut nodes, result).await);

    let mut loaded = 0;
    let mut times_ms = Vec::new();
    for documents in [options.keys / 50, options.keys / 5, options.keys] {
        let steps = documents.div_ceil(BATCH);
        let line = format!(r#"JSON.MSET {BATCH}( doc:# $ {{"kind":"k@","text":"word#"}} )"#);
        nodes.load(loaded..steps, &line).await?;
        loaded = steps;
        wait_idle(&nodes.cluster.process_ids().into_iter().collect()).await;
        let result = beside_scripts(&nodes, time_search(&nodes, &mut times_ms)).await;
        let name = format!("a search over {} documents", steps * BATCH);
        record(report, &name, with_memory(&mut nodes, result).await);
    }
    if let [small, large, ..] = times_ms[..] {
        report.ratio("time for ten times the documents", large / small, ..=GROWTH_MAX);
    }

    let deepest = "-(".repeat(QUERY_DEPTH_MAX / 2 - 1) + "@kind:{k000000}";
    let deepest = deepest + &")".repeat(QUERY_DEPTH_MAX / 2 - 1);
    let widest = Vec::from_iter((0..1_000).map(|number| format!("*{number}x*"))).join("|");
    let everything = loaded * BATCH;
    for (name, query, count) in [
        ("a deep query", deepest, 10),
        ("a query that is too deep", "(".repeat(100_000), 10),
        ("a wide query", widest, 10),
        ("a search that returns everything", "*".to_owned(), everything),
    ] {
        let words = ["FT.SEARCH", "docs", &query, "LIMIT", "0", &count.to_string()];
        let search = async { ask_all(&nodes, options.clients, &words).await };
        let result = beside_scripts(&nodes, search).await;
        record(report, name, with_memory(&mut nodes, result).await);
    }
    let paths = Vec::from_iter((0..31).map(|n| format!("$.n{n}{}", ".a".repeat(8_000))));
    let mut words = vec!["FT.SEARCH", "none", "*", "RETURN", "31"];
    words.extend(paths.iter().map(String::as_str));
    let result = beside_scripts(&nodes, ask_all(&nodes, CROWD, &words)).await;
    record(report, "many searches with long paths", with_memory(&mut nodes, result).await);
    report.add_faults(nodes.cluster.stop());
    Ok(())
}

/// Each is at one limit.
fn largest_documents() -> [(&'static str, String); 3] {
    let nested = vec![r#"{"a":{"b":{"c":"x"}}}"#; VALUES_MAX / 4 - 1];
    [
        ("the longest string", format!(r#"["{}"]"#, "a".repeat(DOCUMENT_BYTES_MAX - 4))),
        ("the most members", object_of_most_members(DOCUMENT_BYTES_MAX / 2)),
        ("the most objects", format!("[{}]", nested.join(","))),
    ]
}

/// Its text has a little less than `bytes`.
fn object_of_most_members(bytes: usize) -> String {
    let digits = bytes / VALUES_MAX - r#""":"v","#.len();
    let members = (1..VALUES_MAX).map(|number| format!(r#""{number:0digits$}":"v""#));
    format!("{{{}}}", Vec::from_iter(members).join(","))
}

/// One client must be able to store and read it. Then many clients use it at once.
async fn use_document(nodes: &LimitedNodes, clients: usize, text: &str) -> anyhow::Result<String> {
    let mut client = RedisClient::new(nodes.address(0));
    // The value that a call replaces counts towards its memory.
    client.call(&["DEL", "large:1"]).await?;
    let set = ["JSON.SET", "large:1", "$", text];
    client.call(&set).await.context("JSON.SET")?;
    let stored = client.call(&["JSON.GET", "large:1"]).await.context("JSON.GET")?;
    ensure!(stored == Value::bulk(text), "JSON.GET returned another text");
    let mut parts = Vec::new();
    for words in [
        &set[..],
        &["JSON.TYPE", "large:1", "$..*"],
        &["JSON.RESP", "large:1"],
        &["FT.SEARCH", "large", "*"],
    ] {
        parts.push(format!("{}: {}", words[0], ask_all(nodes, clients, words).await?));
    }
    Ok(parts.join(" | "))
}

/// Adds the median time of a search that finds one batch, unless it reaches a limit.
async fn time_search(nodes: &LimitedNodes, medians_ms: &mut Vec<f64>) -> anyhow::Result<String> {
    let mut times_ms = Vec::new();
    let mut client = RedisClient::new(nodes.address(0));
    for _ in 0..ROUNDS {
        let began = Instant::now();
        match client.call(&["FT.SEARCH", "docs", SCANNING_QUERY, "LIMIT", "0", "0"]).await {
            Ok(reply) => ensure!(reply == Value::Array(vec![Value::Integer(BATCH as i64)])),
            Err(error) if names_limit(&error) => return Ok(error.to_string()),
            Err(error) => return Err(error),
        }
        times_ms.push(began.elapsed().as_secs_f64() * 1e3);
    }
    let median = Summary::of(times_ms).median;
    medians_ms.push(median);
    Ok(format!("{median} ms"))
}

/// Each client must get its result, or a refusal.
async fn ask_all(nodes: &LimitedNodes, clients: usize, words: &[&str]) -> anyhow::Result<String> {
    let ask = async |number| RedisClient::new(nodes.address(number)).call(words).await.map(drop);
    let mut refusals = Vec::new();
    for result in join_all((0..clients).map(ask)).await {
        match result {
            Ok(()) => {}
            Err(error) if names_limit(&error) => refusals.push(error.to_string()),
            Err(error) => bail!("{}: {error:#}", words[0]),
        }
    }
    let example = refusals.first().map_or_default(|error| format!(" ({error})"));
    Ok(format!("{} of {clients} refused{example}", refusals.len()))
}

fn names_limit(error: &anyhow::Error) -> bool {
    let text = error.to_string();
    super::commands::is_refusal(&text) || text.contains("exceeds the limit of")
}

async fn beside_scripts(
    nodes: &LimitedNodes,
    work: impl Future<Output = anyhow::Result<String>>,
) -> anyhow::Result<String> {
    let mut slowest = Duration::ZERO;
    let scripts = async {
        let mut client = RedisClient::new(nodes.address(0));
        loop {
            let began = Instant::now();
            let script = ["EVAL", "return redis.call('INCR', KEYS[1])", "1", "bystander"];
            if let Err(error) = client.call(&script).await {
                return error.context("a script of another client");
            }
            slowest = slowest.max(began.elapsed());
            tokio::time::sleep(SCRIPT_PAUSE).await;
        }
    };
    let description = tokio::select! {
        result = work => result?,
        error = scripts => return Err(error),
    };
    Ok(format!("{description}; slowest script {slowest:.0?}"))
}

/// The end of a node explains the errors of its clients, so it comes first.
async fn with_memory(
    nodes: &mut LimitedNodes,
    result: anyhow::Result<String>,
) -> anyhow::Result<String> {
    let mib = nodes.take_peak_mib().await?;
    Ok(format!("{}; {mib} MiB", result?))
}
