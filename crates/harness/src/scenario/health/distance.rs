//! Commands of all families, a failover, a split, a join and a backup, with long round trips
//! between all nodes.

use super::clients::{Clients, Data, MIXED};
use super::run_cases;
use super::site::Site;
use super::timeline::Timeline;
use crate::networks::router::Shape;
use crate::options::RunContext;
use crate::redis_client::{REPLY_TIME_MAX, RedisClient};
use crate::report::Report;
use anyhow::{Context, ensure};
use flotilla_api::redis::Value;
use flotilla_client::{Connection, encode_command};
use flotilla_protocol::status::ClusterStatus;
use flotilla_types::Rng;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;

const CASES: &[(&str, u64)] = &[("70ms", 70), ("250ms", 250), ("500ms", 500)];
const COMMANDS: &str = include_str!("commands.txt");

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    run_cases(context, report, CASES, run_case).await
}

async fn run_case(
    context: &RunContext,
    round_trip_ms: u64,
    report: &mut Report,
) -> anyhow::Result<()> {
    let options = &context.options;
    let joiner = options.nodes;
    let mut site = Site::create(context, options.nodes + 1, &[])?;
    site.start(options.nodes).await?;
    let addresses = site.redis_without(joiner);
    Data::SMALL.write(addresses[0]).await?;
    site.router.shape_all(Shape::round_trip_ms(round_trip_ms))?;
    let mut timeline = Timeline::start(&site.cluster, 0)?;
    check_commands(&addresses, report).await;

    let mut rng = Rng::new(options.seed);
    let mut clients = || Clients::start(&addresses[1..], Data::SMALL, MIXED, &mut rng);
    step("failover", clients(), report, site.fail_over(0)).await;
    let time_max = options.settle_time_max;
    step("restart", clients(), report, launch(&mut site, 0, time_max)).await;
    step("split", clients(), report, site.split()).await;
    step("join", clients(), report, launch(&mut site, joiner, time_max)).await;
    let file = context.directory.join("backup").display().to_string();
    let backup = async {
        timeout(time_max, site.cluster.run(&["backup", &file])).await??;
        site.cluster.run(&["restore", "--dry-run", &file]).await.map(drop)
    };
    step("backup", clients(), report, backup).await;
    timeline.stop(report);
    timeline.check_verdicts(report, |_| true);
    report.add_faults(site.cluster.stop());
    Ok(())
}

/// Starts a node, and waits until it has its replicas.
async fn launch(site: &mut Site, node: usize, time_max: Duration) -> anyhow::Result<()> {
    site.launch(node)?;
    site.cluster.wait_ready(node).await?;
    let name = site.cluster.name(node);
    let has_replicas = |view: &ClusterStatus| {
        view.is_settled() && view.node(name).is_some_and(|node| node.replicas > 0)
    };
    site.cluster.operator().wait_until(time_max, has_replicas).await.map(drop)
}

async fn step(
    name: &str,
    clients: Clients,
    report: &mut Report,
    work: impl Future<Output = anyhow::Result<()>>,
) {
    let began = Instant::now();
    report.case(name, work.await.map(|()| format!("{:.1?}", began.elapsed())));
    clients.stop().await.require_no_error(&format!("commands during the {name}"), report);
}

/// Sends all commands through each node.
async fn check_commands(addresses: &[SocketAddr], report: &mut Report) {
    let mut paragraphs = JoinSet::new();
    let mut wakeups = JoinSet::new();
    for (node, &address) in addresses.iter().enumerate() {
        for (number, paragraph) in COMMANDS.split("\n\n").enumerate().skip(1) {
            let paragraph = paragraph.replace('@', &format!("n{}:{number}:", node + 1));
            paragraphs.spawn_local(send_paragraph(address, paragraph));
        }
        let sender = RedisClient::new(addresses[(node + 1) % addresses.len()]);
        wakeups.spawn_local(check_wakeups(address, sender));
    }
    let mut slowest = Default::default();
    let mut errors = Vec::new();
    for result in paragraphs.join_all().await {
        match result {
            Ok(line) => slowest = line.max(slowest),
            Err(error) => errors.push(error),
        }
    }
    errors.extend(wakeups.join_all().await.into_iter().filter_map(Result::err));
    report.figure("slowest command", format!("{:.1?}: {}", slowest.0, slowest.1));
    report.add_faults(errors.iter().map(|error| format!("{error:#}")).collect());
}

/// Returns the slowest line.
async fn send_paragraph(
    address: SocketAddr,
    paragraph: String,
) -> anyhow::Result<(Duration, String)> {
    let mut client = RedisClient::new(address);
    let mut slowest = Default::default();
    for line in paragraph.lines() {
        let (commands, expected) = line.split_once(" => ").unwrap_or((line, ""));
        let pipeline: Vec<_> = commands.split(" ; ").map(encode).collect();
        let began = Instant::now();
        let reply = flatten(&client.pipeline(&pipeline).await.context(commands.to_owned())?);
        ensure!(expected.is_empty() || reply == expected, "{line}: got {reply}");
        slowest = (began.elapsed(), commands.to_owned()).max(slowest);
    }
    Ok(slowest)
}

/// A subscriber and a blocked pop must get the message of another node's client.
async fn check_wakeups(address: SocketAddr, mut sender: RedisClient) -> anyhow::Result<()> {
    let name = address.to_string();
    let read = async |connection: &mut Connection| {
        let reply = timeout(REPLY_TIME_MAX, connection.read_redis_reply()).await??;
        anyhow::Ok(flatten(&Value::parse(reply)?))
    };
    let mut worker = Connection::open(address).await?;
    worker.send(&encode_command(&["BLPOP", "empty", &name, "0"])).await?;
    let mut subscriber = Connection::open(address).await?;
    subscriber.send(&encode_command(&["SUBSCRIBE", &name])).await?;
    let reply = read(&mut subscriber).await.context("SUBSCRIBE")?;
    ensure!(reply.starts_with("subscribe"), "SUBSCRIBE: {reply}");
    for (command, receiver) in [("PUBLISH", &mut subscriber), ("RPUSH", &mut worker)] {
        sender.call(&[command, &name, "hello"]).await.context(command)?;
        let reply = read(receiver).await.with_context(|| format!("waiting for {command}"))?;
        ensure!(reply.ends_with("hello"), "waiting for {command}: {reply}");
    }
    Ok(())
}

fn encode(command: &str) -> Vec<u8> {
    encode_command(&command.split(' ').map(|word| word.replace('~', " ")).collect::<Vec<_>>())
}

fn flatten(reply: &Value) -> String {
    match reply {
        Value::Status(text) => (*text).to_owned(),
        Value::Line(bytes) | Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Null | Value::NullArray => "nil".to_owned(),
        Value::Array(items) => items.iter().map(flatten).collect::<Vec<_>>().join(" "),
        other => format!("{other:?}"),
    }
}
