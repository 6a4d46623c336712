//! Sends the same random pipelines to Flotilla and to `redis-server` 7. The replies must be equal,
//! byte for byte.
//!
//! The commands and their options come from the table of commands. The differences of docs/redis.md
//! are avoided. Keys may have another order, and times may differ by the duration of a pipeline.

use crate::cluster::{Cluster, START_TIME_MAX, redis_specs};
use crate::options::RunContext;
use crate::progress::wait_for;
use crate::report::Report;
use anyhow::{Context, ensure};
use flotilla::local_cluster::{free_addresses, spawn_bound};
use flotilla_client::{Connection, encode_command};
use flotilla_commands::Command;
use flotilla_types::Rng;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Instant;

type Words = Vec<String>;

const KEYS: &[&str] = &["a", "b", "c", "{t}a", "{t}b", "long key\r\n"];
const NUMBERS: &[&str] = &[
    "0",
    "1",
    "-1",
    "3",
    "-4",
    "17",
    "007",
    "",
    "x",
    "9223372036854775807",
    "-9223372036854775808",
];
const TEXTS: &[&str] = &[
    "hello", "a b\r\n", " 1", "1.", ".5e1", "0x1p-3", "inf", "nan", "1e400", "1e-4990", "-0", "1e",
];
const PATTERNS: &[&str] =
    &["*", "?", "[a-b]", "[^a]*", "{t}*", "*a", "\\a", "l*e*", "[", "*[c-a", ""];
/// Their replies describe the server or the connection, or are random.
const SKIPPED: &[&str] = &[
    "cluster",
    "read",
    "command",
    "config",
    "info",
    "time",
    "wait",
    "client|i",
    "client|h",
    "client|seti",
    "quit",
    "randomkey",
];
/// They are sent only in certain places.
const PLACED: &[&str] = &["multi", "watch", "hello", "auth", "dbsize", "scan"];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut cluster =
        Cluster::start(&context.binary, redis_specs(&context.directory, context.options.nodes)?)
            .await?;
    let address = free_addresses(1, None)?[0];
    let mut command = std::process::Command::new("redis-server");
    command.args([
        "--bind",
        "127.0.0.1",
        "--save",
        "",
        "--databases",
        "1",
        "--port",
        &address.port().to_string(),
    ]);
    let mut redis = spawn_bound(command.current_dir(&context.directory).stdout(Stdio::null()))
        .context("starting redis-server")?;
    report.case(
        "replies",
        compare(cluster.spec(0).resp.context("no listener")?, address, context).await,
    );
    redis.kill()?;
    redis.wait()?;
    report.add_faults(cluster.stop());
    Ok(())
}

async fn compare(
    ours: SocketAddr,
    theirs: SocketAddr,
    context: &RunContext,
) -> anyhow::Result<String> {
    wait_for("redis-server", START_TIME_MAX, async || Connection::open(theirs).await.is_ok())
        .await?;
    let (mut ours, mut theirs) = (Connection::open(ours).await?, Connection::open(theirs).await?);
    let (mut rng, mut count, mut slowest_ms) = (Rng::new(context.options.seed), 0, 0);
    for _ in 0..context.options.rounds {
        let commands: Vec<Words> =
            (0..rng.between(1, 12)).flat_map(|_| choose_sequence(&mut rng)).collect();
        let began = Instant::now();
        let replies = exchange(&mut ours, &commands)
            .await?
            .into_iter()
            .zip(exchange(&mut theirs, &commands).await?);
        slowest_ms = slowest_ms.max(began.elapsed().as_millis() as u64);
        for (at, (ours, theirs)) in replies.enumerate() {
            let sent = &commands[..=at];
            ensure!(
                is_same(sent, &ours, &theirs, 100 + 2 * slowest_ms),
                "Flotilla: {ours:.400?}, Redis: {theirs:.400?}, after {sent:?}"
            );
        }
        count += commands.len();
    }
    Ok(format!("{count} equal"))
}

async fn exchange(connection: &mut Connection, commands: &[Words]) -> anyhow::Result<Vec<String>> {
    connection
        .send(&commands.iter().flat_map(|words| encode_command(words)).collect::<Vec<u8>>())
        .await?;
    let mut replies = Vec::new();
    for _ in commands {
        replies.push(String::from_utf8(connection.read_redis_reply().await?.to_vec())?);
    }
    Ok(replies)
}

/// Compares the replies to the last command.
fn is_same(commands: &[Words], ours: &str, theirs: &str, tolerance_ms: u64) -> bool {
    let [mut a, mut b] = [ours, theirs].map(|reply| reply.split("\r\n").collect::<Vec<_>>());
    let names = || commands.iter().rev().map(|words| words[0].as_str());
    let last = names().next().unwrap_or_default();
    let mut answered = names().take_while(|name| *name != "multi").take(if last == "exec" {
        usize::MAX
    } else {
        1
    });
    let has_time = answered.any(|name| name.ends_with("ttl") || name.ends_with("expiretime"));
    match last {
        "hello" => return a[0] == b[0],
        "keys" | "scan" => [&mut a, &mut b].into_iter().for_each(|lines| lines.sort_unstable()),
        _ => {}
    }
    let time = |line: &str| {
        line.strip_prefix(':')?.parse::<u64>().ok().filter(|time| has_time && *time > 100_000)
    };
    a.len() == b.len()
        && a.iter().zip(&b).all(|(a, b)| {
            a == b || time(a).zip(time(b)).is_some_and(|(a, b)| a.abs_diff(b) <= tolerance_ms)
        })
}

fn pick<'a>(choices: &[&'a str], rng: &mut Rng) -> &'a str {
    rng.pick(choices).expect("there are choices")
}

fn choose_sequence(rng: &mut Rng) -> Vec<Words> {
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Words>();
    let key = pick(KEYS, rng);
    let mut sequence = match rng.below(60) {
        0 => return vec![words(&["hello", pick(&["2", "3", "4", "x"], rng)])],
        // Redis counts expired keys until something reads them.
        1 => return vec![words(&[&["exists"], KEYS].concat()), words(&["dbsize"])],
        2 => {
            return vec![words(&[
                "scan",
                pick(&["0", "0", "x"], rng),
                "count",
                pick(&["999", "999", "0"], rng),
                "match",
                pick(PATTERNS, rng),
            ])];
        }
        3 => {
            return vec![
                words(&["nosuch", key]),
                words(&["auth", key]),
                words(&["auth", "default", key]),
            ];
        }
        4 | 5 => {
            vec![words(&["setnx", key, "1"]), words(&["watch", key]), choose_command(|_| true, rng)]
        }
        6 => vec![words(&["watch", key, pick(KEYS, rng)]), words(&["incr", pick(KEYS, rng)])],
        7..10 => Vec::new(),
        _ => return vec![choose_command(|_| true, rng)],
    };
    sequence.push(words(&["multi"]));
    sequence.extend((0..rng.below(6)).map(|at| {
        choose_command(
            |command| !command.has_flag("no_multi") && (at == 0 || command.name != "msetnx"),
            rng,
        )
    }));
    sequence.push(words(&[pick(&["exec", "exec", "exec", "discard"], rng)]));
    sequence
}

fn choose_command(is_allowed: impl Fn(&Command) -> bool, rng: &mut Rng) -> Words {
    let is_usable = |command: &&Command| {
        is_allowed(command)
            && !SKIPPED.iter().chain(PLACED).any(|start| command.name.starts_with(start))
    };
    let command = *rng
        .pick(&Command::all().filter(is_usable).collect::<Vec<_>>())
        .expect("there are commands");
    let (required, optional) = command.usage.split_once('[').unwrap_or((command.usage, ""));
    let mut words: Words = command.name.split('|').map(str::to_owned).collect();
    for _ in 0..if required.ends_with("...") { rng.between(1, 4) } else { 1 } {
        words.extend(
            required
                .split_whitespace()
                .map(|kind| choose_argument(kind.trim_end_matches('.'), rng)),
        );
    }
    let options: Vec<&str> =
        optional.split(['[', ']', '|', ' ']).filter(|word| !word.is_empty()).collect();
    for _ in 0..rng.below(4).min(options.len() as u64) {
        let option = pick(&options, rng);
        words.push(option.to_owned());
        words.extend(
            ["EX", "PX", "EXAT", "PXAT"].contains(&option).then(|| choose_argument("seconds", rng)),
        );
    }
    match rng.below(40) {
        0 => words.push("a".to_owned()),
        1 if words.len() > 1 => _ = words.pop(),
        _ => {}
    }
    words
}

fn choose_argument(kind: &str, rng: &mut Rng) -> String {
    let choices = match (kind, rng.below(5)) {
        ("key", _) => KEYS,
        ("pattern", _) => PATTERNS,
        ("0", _) => &["0", "1", "-1"],
        ("offset", _) => &["0", "0", "1", "5", "-1", "x", "70000", "9999999999"],
        (_, 0) if kind.ends_with("seconds") => {
            &["0", "-1", "x", "9223372036854775000", "-9223372036854775000"]
        }
        // Far from now and from each other, so that no result depends on the clock.
        _ if kind.ends_with("seconds") => {
            return (rng.between(1_000, 10_000_000) * 1_000_000).to_string();
        }
        ("value" | "number", 0 | 1) => {
            return format!(
                "{}.{}e{}",
                rng.below(200_000) as i64 - 100_000,
                rng.below(1_000),
                rng.below(40) as i64 - 20
            );
        }
        ("value" | "number" | "name", 2) => TEXTS,
        _ => NUMBERS,
    };
    pick(choices, rng).to_owned()
}
