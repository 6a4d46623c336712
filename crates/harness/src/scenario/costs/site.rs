//! Three nodes in lockstep, with fixed leaders, and the counts of a load on them.

use super::loads::{Keys, Load, http_request};
use super::table::Row;
use crate::lockstep::{Client, Lockstep, Profile, Tally};
use crate::options::RunContext;
use crate::report::Summary;
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::{ReplyReader, Value};
use flotilla_local_cluster::cluster::{flags, redis_specs};
use flotilla_local_cluster::operator::shard_of;
use flotilla_protocol::status::ClusterStatus;
use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

const NODES: usize = 3;
const KEYS: usize = 64;
/// They fill caches, and let buffers grow.
const WARM_UP_ROUNDS: usize = 4;
/// The times here are by the clocks of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLLS_MAX: usize = 200;
/// After a change of leaders, nodes are cautious for a while.
const STABLE_POLLS: usize = 6;
/// The timers of the nodes finish the work of one load before the next begins.
const REST_TIME: Duration = Duration::from_millis(90);

/// The node of a client.
pub(super) struct Place {
    name: &'static str,
    node: usize,
}

/// The follower also has threads for its connections, so both ways into a node are counted.
pub(super) const PLACES: [Place; 2] =
    [Place { name: "leader", node: 0 }, Place { name: "follower", node: 2 }];

pub(super) struct Site {
    nodes: Lockstep,
    status: ClusterStatus,
}

pub(super) struct Cost {
    pub(super) row: Row,
    pub(super) profile: Profile,
    /// The profile of each node.
    pub(super) files: Vec<PathBuf>,
}

/// The work for all steps of a load.
struct Round {
    tally: Tally,
    /// Those between nodes that the client has waited for.
    round_trips: u64,
}

impl Site {
    pub(super) async fn start(context: &RunContext) -> anyhow::Result<Site> {
        let mut specs = redis_specs(&context.directory, NODES)?;
        for (spec, threads) in specs.iter_mut().zip(["1", "1", "2"]) {
            // Their defaults depend on the machine.
            spec.flags = flags(&["--threads", threads, "--memory-bytes", "4GiB"]);
            spec.flags.extend(flags(&["--scrub-bytes-per-second", "0"]));
        }
        specs[0].flags.push(format!("--shards={NODES}").into());
        let directory = fs::canonicalize(&context.directory)?;
        let mut nodes =
            Lockstep::start(&context.binary, specs, &directory, context.options.seed).await?;
        let status = place_leaders(&mut nodes).await?;
        let mut site = Site { nodes, status };
        let fill = Load { name: "fill", steps: &["SET KEY VALUE; SET FAR VALUE"], depth: 16 };
        let mut client = site.connect(&fill, &PLACES[0])?;
        site.send(&fill, &PLACES[0], &mut client, 0..KEYS / fill.depth).await?;
        site.nodes.instrument().await?;
        Ok(site)
    }

    pub(super) async fn count(
        &mut self,
        load: &Load,
        place: &Place,
        rounds: usize,
    ) -> anyhow::Result<Cost> {
        self.nodes.pass_time(REST_TIME).await?;
        let mut client = self.connect(load, place)?;
        self.send(load, place, &mut client, 0..WARM_UP_ROUNDS).await?;

        self.nodes.begin_profile().await?;
        let counted = WARM_UP_ROUNDS..WARM_UP_ROUNDS + rounds;
        let each = self.send(load, place, &mut client, counted).await?;
        let (profile, files) = self.nodes.end_profile().await?;
        ensure!(profile.allocations > 0, "the profile has no allocation: is the binary stripped?");

        let mean = |total: u64| total as f64 / rounds as f64;
        // A rare round that extends the log would hide the copy of a value.
        let median = |count: fn(&Round) -> u64| {
            Summary::of(each.iter().map(|round| count(round) as f64)).median
        };
        let counts = [
            mean(profile.instructions.values().sum()),
            mean(profile.allocations),
            median(|round| round.tally.bytes_copied),
            median(|round| round.tally.turns),
            median(|round| round.tally.sends),
            median(|round| round.tally.bytes_sent),
            median(|round| round.tally.syncs),
            median(|round| round.round_trips),
        ];
        let row = Row::new(format!("{}@{}", load.name, place.name), counts);
        Ok(Cost { row, profile, files })
    }

    pub(super) async fn check_leaders(&mut self) -> anyhow::Result<()> {
        let status = status(&mut self.nodes).await?;
        ensure!(moves(&self.nodes, &status).is_empty(), "a leader has moved during the loads");
        Ok(())
    }

    fn connect(&self, load: &Load, place: &Place) -> anyhow::Result<Client> {
        let spec = self.nodes.spec(place.node);
        Client::connect(if load.is_http() {
            spec.http
        } else {
            spec.resp.context("no listener")?
        })
    }

    async fn send(
        &mut self,
        load: &Load,
        place: &Place,
        client: &mut Client,
        rounds: Range<usize>,
    ) -> anyhow::Result<Vec<Round>> {
        let status = &self.status;
        let is_in = |key: &str, index: usize| {
            shard_of(status, key).is_some_and(|shard| shard.id == status.shards[index].id)
        };
        let keys_in = |index| {
            let keys = (1_000..u32::MAX).map(|number| format!("key:{number}"));
            keys.filter(|key| is_in(key, index)).take(KEYS).collect()
        };
        let keys = Keys { near: keys_in(0), far: keys_in(1), is_near: &|key| is_in(key, 0) };
        let mut each = Vec::new();
        for round in rounds {
            self.nodes.take_tally();
            let mut round_trips = 0;
            for step in load.steps {
                let commands = load.encode(step, round, place.name, &keys);
                let answer = self.nodes.ask(place.node, client, &commands.concat()).await?;
                let checked = if load.is_http() {
                    http_body(&answer.bytes).map(drop)
                } else {
                    check_replies(&answer.bytes, commands.len())
                };
                checked.with_context(|| format!("{}@{}: {step}", load.name, place.name))?;
                round_trips += answer.round_trips;
            }
            each.push(Round { tally: self.nodes.take_tally(), round_trips });
        }
        Ok(each)
    }
}

/// Waits until the cluster has formed, and each node leads the shard with its own index.
async fn place_leaders(nodes: &mut Lockstep) -> anyhow::Result<ClusterStatus> {
    let mut stable_polls = 0;
    let mut last = String::new();
    for _ in 0..POLLS_MAX {
        nodes.pass_time(POLL_INTERVAL).await?;
        let status = match status(nodes).await {
            Ok(status) if status.members().count() == NODES && status.is_settled() => status,
            other => {
                last = other.map_or_else(|error| format!("{error:#}"), |it| it.health.to_string());
                stable_polls = 0;
                continue;
            }
        };
        let moves = moves(nodes, &status);
        stable_polls = if moves.is_empty() { stable_polls + 1 } else { 0 };
        if stable_polls == STABLE_POLLS {
            return Ok(status);
        }
        for path in moves {
            last = format!("{path}: {:?}", operate(nodes, "POST", &path).await.err());
        }
    }
    bail!("the leaders are not in place after {POLLS_MAX} polls: {last}")
}

/// The requests that would put the leaders in place.
fn moves(nodes: &Lockstep, status: &ClusterStatus) -> Vec<String> {
    let mut paths = Vec::new();
    for (index, shard) in status.shards.iter().enumerate() {
        let name = &nodes.spec(index % NODES).name;
        if shard.leader.as_ref() != Some(name) {
            paths.push(format!("/v1/shards/{}/leader?to={name}", shard.id.0));
        }
    }
    paths
}

async fn status(nodes: &mut Lockstep) -> anyhow::Result<ClusterStatus> {
    let body = operate(nodes, "GET", "/v1/cluster").await?;
    ClusterStatus::from_json(&body).context("invalid response of /v1/cluster")
}

/// Unlike a command, such a request may wait for a timer.
async fn operate(nodes: &mut Lockstep, method: &str, path: &str) -> anyhow::Result<Vec<u8>> {
    let mut client = Client::connect(nodes.spec(0).http)?;
    let mut response = nodes.ask(0, &mut client, &http_request(method, path, "")).await?.bytes;
    if response.is_empty() {
        nodes.pass_time(POLL_INTERVAL).await?;
        client.read_available(&mut response)?;
    }
    http_body(&response)
}

fn http_body(response: &[u8]) -> anyhow::Result<Vec<u8>> {
    let text = String::from_utf8_lossy(response);
    match text.split_once("\r\n\r\n") {
        Some((head, body)) if head.starts_with("HTTP/1.1 2") => Ok(body.into()),
        _ => bail!("expected a success, got {text:?}"),
    }
}

/// A command that fails or finds nothing would be cheap.
fn check_replies(mut bytes: &[u8], expected: usize) -> anyhow::Result<()> {
    fn is_success(reply: &Value) -> bool {
        match reply {
            Value::Error(_) | Value::Null | Value::NullArray => false,
            Value::Array(items) => items.iter().all(is_success),
            _ => true,
        }
    }
    let mut reader = ReplyReader::new(usize::MAX);
    let mut count = 0;
    while let Some(reply) = reader.next(&mut bytes)? {
        ensure!(is_success(&reply), "the reply is {reply:?}");
        count += 1;
    }
    ensure!(count == expected, "{count} of {expected} replies came without waiting for a timer");
    Ok(())
}
