//! The clients that send a case, and the bystander whose small commands must succeed meanwhile.

use crate::redis_client::{REPLY_TIME_MAX, RedisClient};
use crate::scenario::limits::nodes::LimitedNodes;
use crate::scenario::limits::template::Words;
use anyhow::{Context, ensure};
use flotilla_client::encode_command;
use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

const END_COMMAND: &[u8] = b"PING end-of-case\r\n";
const END_REPLY: &[u8] = b"end-of-case\r\n";
/// Errors are searched in this many bytes at both ends of a client's replies. Parsing gigabytes of
/// results would take longer than the node needs for them.
const KEPT_BYTES: usize = 16 << 10;
const READ_BYTES: usize = 256 << 10;
const BYSTANDER_PAUSE: Duration = Duration::from_millis(10);
const SMALL_COMMANDS: [&[&str]; 4] = [
    &["HINCRBY", "own:hash", "field", "1"],
    &["SET", "own:text", "value"],
    &["GET", "own:text"],
    &["EVAL", "return redis.call('INCR', KEYS[1])", "1", "own:count"],
];

pub(super) struct Reply {
    pub(super) error: Option<String>,
    pub(super) time: Duration,
}

pub(super) struct Round {
    pub(super) replies: Vec<Reply>,
    /// Of its slowest command.
    pub(super) bystander_time: Duration,
}

/// The encoded commands of a case.
pub(super) struct Request {
    bytes: Vec<u8>,
    /// The position of each `%`, and the decimal place of its digit.
    digits: Vec<(usize, usize)>,
}

impl Request {
    pub(super) fn new(commands: &[Words]) -> Request {
        let encoded: Vec<_> = commands.iter().map(|words| encode_command(words)).collect();
        let text = String::from_utf8(encoded.concat()).expect("no case has random bytes");
        let mut digits = Vec::new();
        for (at, _) in text.match_indices('%') {
            let following = text[at + 1..].bytes().take_while(|byte| *byte == b'%').count();
            digits.push((at, 10_usize.pow(following as u32)));
        }
        Request { bytes: text.into_bytes(), digits }
    }

    fn of_client(&self, client: usize) -> Vec<u8> {
        let mut bytes = self.bytes.clone();
        for (at, place) in &self.digits {
            bytes[*at] = b'0' + (client / place % 10) as u8;
        }
        bytes
    }
}

/// All clients connect, and then each sends one of the requests.
pub(super) async fn send(
    nodes: &LimitedNodes,
    requests: &[Request],
    clients: usize,
) -> anyhow::Result<Round> {
    let mut exchanges = Vec::new();
    for (client, request) in (0..clients).zip(requests.iter().cycle()) {
        let socket = TcpStream::connect(nodes.address(client)).await?;
        exchanges.push(exchange(socket, request.of_client(client)));
    }
    let mut tasks = JoinSet::new();
    for exchange in exchanges {
        tasks.spawn_local(async {
            tokio::time::timeout(REPLY_TIME_MAX, exchange).await.context("no reply")?
        });
    }
    let is_done = Cell::new(false);
    let collect = async {
        let replies: anyhow::Result<_> = tasks.join_all().await.into_iter().collect();
        is_done.set(true);
        replies
    };
    let (replies, bystander_time) = tokio::join!(collect, stand_by(nodes.address(0), &is_done));
    Ok(Round { replies: replies?, bystander_time: bystander_time? })
}

async fn exchange(mut socket: TcpStream, request: Vec<u8>) -> anyhow::Result<Reply> {
    socket.set_nodelay(true)?;
    let began = Instant::now();
    // A node may refuse a command before it is complete, and close the connection.
    let _ = socket.write_all(&request).await;
    let mut buffer = vec![0; READ_BYTES];
    let mut head = Vec::new();
    let mut tail = Vec::new();
    while !tail.ends_with(END_REPLY) {
        let Ok(count @ 1..) = socket.read(&mut buffer).await else { break };
        // Sent earlier, it would turn the case into a pipeline.
        if head.is_empty() {
            let _ = socket.write_all(END_COMMAND).await;
        }
        head.extend_from_slice(&buffer[..count.min(KEPT_BYTES - head.len())]);
        tail.extend_from_slice(&buffer[count.saturating_sub(KEPT_BYTES)..count]);
        tail.drain(..tail.len().saturating_sub(KEPT_BYTES));
    }
    let time = began.elapsed();
    let error = first_error(&head).or_else(|| first_error(&tail));
    ensure!(error.is_some() || tail.ends_with(END_REPLY), "the node closed the connection");
    Ok(Reply { error, time })
}

/// No value of the cases looks like an error.
fn first_error(replies: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(replies);
    let mut lines = text.lines().filter_map(|line| line.strip_prefix('-'));
    lines.find(|line| line.starts_with(char::is_uppercase)).map(str::to_owned)
}

async fn stand_by(address: SocketAddr, is_done: &Cell<bool>) -> anyhow::Result<Duration> {
    let mut client = RedisClient::new(address);
    let mut slowest = Duration::ZERO;
    while !is_done.get() {
        for command in SMALL_COMMANDS {
            let began = Instant::now();
            let reply = client.call(command).await;
            reply.with_context(|| format!("the bystander's {}", command[0]))?;
            slowest = slowest.max(began.elapsed());
        }
        tokio::time::sleep(BYSTANDER_PAUSE).await;
    }
    Ok(slowest)
}
