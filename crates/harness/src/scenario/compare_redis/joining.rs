//! Sends random pipelines to one cluster, and the same commands one by one to another. Replies and
//! events must be equal, and the pipelines must take few steps and move few bytes.

use super::observers::Observers;
use super::pipelines::{Pipelines, Words};
use super::replies::Judge;
use super::{encode_all, exchange, read_replies};
use crate::node_client::metric;
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::Report;
use anyhow::{Context, bail, ensure};
use flotilla_client::{Connection, encode_command};
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use flotilla_types::Rng;
use std::net::SocketAddr;
use std::time::Instant;

/// A short pipeline may keep its reads and its transactions apart, within five commits.
const STEPS_MAX: u64 = 7;
/// The rest of a pipeline can arrive too late on a busy machine, and then needs its own steps.
const STEPS_MEAN_MAX: f64 = 2.5;
const ONE_PACKET_BYTES: usize = 16 << 10;
const ROUNDS_PER_START: usize = 20;
const BITMAP_BYTES: usize = 1 << 20;
const MOVED_BYTES_MAX: u64 = 64_000;

/// A node that gets the commands of pipelines one by one.
pub(crate) struct Reference {
    pub(crate) cluster: Cluster,
    connection: Connection,
    pipelines: Pipelines,
    judge: Judge,
    rng: Rng,
    round: usize,
}

impl Reference {
    pub(crate) async fn start(context: &RunContext) -> anyhow::Result<Reference> {
        let directory = context.directory.join("reference");
        std::fs::create_dir_all(&directory)?;
        let cluster = Cluster::start(&context.binary, redis_specs(&directory, 1)?).await?;
        let connection = Connection::open(cluster.redis_addresses()[0]).await?;
        let seed = context.options.seed;
        let pipelines = Pipelines::new(seed);
        Ok(Reference {
            cluster,
            connection,
            pipelines,
            judge: Judge::default(),
            rng: Rng::new(seed),
            round: 0,
        })
    }

    /// Sends a pipeline on keys without a numeric hash tag, and checks its replies.
    pub(crate) async fn check_next(&mut self, address: SocketAddr) -> anyhow::Result<()> {
        let commands = self.choose_short();
        self.check(&mut Connection::open(address).await?, &commands, 0).await
    }

    /// Call this when all keys are deleted: no deadline then shows how late its command has run.
    pub(crate) fn forget_delays(&mut self) {
        self.judge.tolerance_ms = 0;
    }

    pub(crate) fn choose_short(&mut self) -> Vec<Words> {
        self.pipelines.choose_joinable(4 << self.rng.below(5))
    }

    async fn check(
        &mut self,
        joined: &mut Connection,
        commands: &[Words],
        cuts: usize,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let bytes = encode_all(commands);
        let mut rest = &bytes[..];
        for _ in 0..cuts {
            let (piece, later) = rest.split_at(self.rng.between(0, rest.len() as u64) as usize);
            joined.send(piece).await?;
            rest = later;
            std::thread::yield_now();
        }
        joined.send(rest).await?;
        let replies = read_replies(joined, commands).await?;
        self.check_replies(commands, &replies, began).await
    }

    /// Runs the commands one by one. Another cluster has got them at `began`, and has replied so.
    pub(crate) async fn check_replies(
        &mut self,
        commands: &[Words],
        replies: &[Vec<u8>],
        began: Instant,
    ) -> anyhow::Result<()> {
        for (at, reply) in replies.iter().enumerate() {
            let alone = exchange(&mut self.connection, &commands[at..=at]).await?;
            let tolerance_ms = 500 + 2 * began.elapsed().as_millis() as u64;
            self.judge.tolerance_ms = self.judge.tolerance_ms.max(tolerance_ms);
            if let Err(difference) = self.judge.check(&commands[at], reply, &alone[0]) {
                bail!("command {at} of {}: {difference}", commands.len());
            }
        }
        Ok(())
    }

    /// Also returns whether no command ends a step.
    fn choose(&mut self) -> (Vec<Words>, bool) {
        self.round += 1;
        match self.round % ROUNDS_PER_START {
            1 => (self.pipelines.expand("start-over"), false),
            round if round % 2 == 0 => (self.pipelines.choose(), false),
            _ => (self.pipelines.choose_joinable(1_000 >> self.rng.below(8)), true),
        }
    }
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    cluster.operator().wait_balanced(options.nodes, options.settle_time_max).await?;
    let mut reference = Reference::start(context).await?;
    let mut joined = Connection::open(cluster.redis_addresses()[0]).await?;
    report.case("bitmaps", count_bitmap_bytes(&cluster).await);
    for (name, setting) in [("default events", None), ("all events", Some("KAn"))] {
        let result = compare(&cluster, &mut joined, &mut reference, setting, options.rounds).await;
        let is_equal = result.is_ok();
        report.case(
            name,
            result.with_context(|| format!("seed {}, round {}", options.seed, reference.round)),
        );
        if !is_equal {
            break;
        }
    }
    report.add_faults([cluster.stop(), reference.cluster.stop()].concat());
    Ok(())
}

async fn compare(
    cluster: &Cluster,
    joined: &mut Connection,
    reference: &mut Reference,
    setting: Option<&str>,
    rounds: usize,
) -> anyhow::Result<String> {
    let mut of_joined = Observers::open(cluster, setting).await?;
    let mut of_single = Observers::open(&reference.cluster, setting).await?;
    let steps_so_far = || metric(cluster.addresses()[0], "flotilla_redis_duration_seconds_count");
    let (mut sent, mut events, mut steps) = (0, 0, Vec::new());
    for _ in 0..rounds {
        let (commands, is_joinable) = reference.choose();
        let cuts = reference.rng.below(6).saturating_sub(3) as usize;
        let steps_before = steps_so_far().await?;
        reference.check(joined, &commands, cuts).await?;
        if is_joinable && cuts == 0 {
            let count = steps_so_far().await? - steps_before;
            let is_one_packet = encode_all(&commands).len() <= ONE_PACKET_BYTES;
            ensure!(count <= STEPS_MAX || !is_one_packet, "{count} steps for {commands:?}");
            steps.push(count);
        }
        let (found, expected) = (of_joined.read().await?, of_single.read().await?);
        let mut subjects = found.keys().chain(expected.keys());
        if let Some(subject @ (_, key)) = subjects.find(|one| found.get(one) != expected.get(one)) {
            let causes = commands.iter().filter(|words| words.contains(key) || words.len() == 1);
            let causes = Vec::from_iter(causes.map(|words| format!("{:.80}", words.join(" "))));
            let [found, expected] = [&found, &expected].map(|heard| heard.get(subject));
            bail!("{subject:?}\n  joined: {found:?}\n  alone:  {expected:?}\n  after {causes:?}");
        }
        sent += commands.len();
        events += found.values().map(Vec::len).sum::<usize>();
    }
    let most = steps.iter().max().context("no pipeline was counted: raise --rounds")?;
    let mean = steps.iter().sum::<u64>() as f64 / steps.len() as f64;
    ensure!(events > 0 && mean <= STEPS_MEAN_MAX, "{events} events, and these steps: {steps:?}");
    Ok(format!("{sent} replies and {events} events equal; {mean:.2} steps, at most {most}"))
}

/// Counts the bytes between the nodes, for a few bits of a large string.
async fn count_bitmap_bytes(cluster: &Cluster) -> anyhow::Result<String> {
    let follower = (cluster.leader_of("bitmap").await? + 1) % cluster.size();
    let mut client = RedisClient::new(cluster.redis_addresses()[follower]);
    let mut rng = Rng::new(1);
    let value = Vec::from_iter((0..BITMAP_BYTES).map(|_| rng.next_u64() as u8 & 0xf));
    client.call(&[b"SET", &b"bitmap"[..], &value]).await?;
    let moved_so_far = async || {
        let mut bytes = 0;
        for address in cluster.addresses() {
            bytes += metric(address, "flotilla_link_sent_bytes_total").await?;
        }
        anyhow::Ok(bytes)
    };
    let bits: String = (1..=7).map(|bit| format!("SETBIT bitmap {bit}00000# 1;")).collect();
    let mut counts = Vec::new();
    for commands in [
        &format!("MULTI;{bits}EXEC"),
        "GETBIT bitmap #",
        "GETRANGE bitmap # 9",
        "MULTI;GETRANGE bitmap # 9;EXEC",
    ] {
        // The lowest count has the least other traffic.
        let mut least = u64::MAX;
        for round in 0..4 {
            let commands = commands.replace('#', &round.to_string());
            let encode = |command: &str| encode_command(&Vec::from_iter(command.split(' ')));
            let before = moved_so_far().await?;
            client.pipeline(&Vec::from_iter(commands.split(';').map(encode))).await?;
            least = least.min(moved_so_far().await? - before);
        }
        counts.push(least);
    }
    client.call(&["DEL", "bitmap"]).await?;
    let text =
        format!("{counts:?} bytes for seven SETBIT, GETBIT, and GETRANGE alone and in a MULTI");
    ensure!(counts.iter().all(|bytes| *bytes < MOVED_BYTES_MAX), text);
    Ok(text)
}
