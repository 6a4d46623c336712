//! A load generator that needs little CPU: it encodes each request once, and then only overwrites
//! its digits.

use crate::redis_client::RedisClient;
use anyhow::{Context, ensure};
use flotilla_api::redis::Value;
use flotilla_client::{Connection, encode_command};
use flotilla_local_cluster::polling::poll;
use flotilla_types::Rng;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// In a command, the number of a key or member. All requests of one cycle have the same.
const ITEM: &[u8] = b"########";
/// In a command, a random number.
const RANDOM: &[u8] = b"????????";
/// In a command, a random byte.
pub(super) const NOISE: char = '~';
const LAST_REPLY_TIME_MAX: Duration = Duration::from_secs(120);
const FILL_CONNECTIONS: usize = 12;
const FILL_DEPTH: usize = 200;
const FILL_RETRY_TIME: Duration = Duration::from_secs(20);
const FILL_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Commands that are sent together, and count as one operation.
#[derive(Clone, Debug)]
pub(super) struct Request {
    bytes: Vec<u8>,
    commands: usize,
    /// Bytes that end a pipeline of this request: `WAIT`, or nothing.
    wait: Vec<u8>,
    item_offsets: Vec<usize>,
    random_offsets: Vec<usize>,
    noise: std::ops::Range<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Of each operation, or of each pipeline.
    pub(super) times_ms: Vec<f64>,
    /// The operations of each server.
    pub(super) operations: Vec<usize>,
    pub(super) null_replies: usize,
    /// The operations that ended in each whole second.
    pub(super) by_second: Vec<f64>,
}

impl Request {
    /// Semicolons separate commands, and spaces separate words.
    pub(super) fn new(text: &str) -> Request {
        let encode = |line: &str| encode_command(&line.split_whitespace().collect::<Vec<_>>());
        let bytes: Vec<u8> = text.split(';').flat_map(encode).collect();
        let find = |mark| (0..bytes.len()).filter(|at| bytes[*at..].starts_with(mark)).collect();
        let start = bytes.iter().position(|byte| char::from(*byte) == NOISE).unwrap_or(0);
        let length = bytes[start..].iter().take_while(|byte| char::from(**byte) == NOISE).count();
        Request {
            commands: text.split(';').count(),
            wait: Vec::new(),
            item_offsets: find(ITEM),
            random_offsets: find(RANDOM),
            noise: start..start + length,
            bytes,
        }
    }

    /// The request is complete only when one replica has acknowledged it.
    pub(super) fn wait_for_replica(&mut self) {
        self.wait = encode_command(&["WAIT", "1", "0"]);
    }

    /// Replaces the content of `buffer` with this request for each item.
    fn fill_pipeline(&mut self, items: &[u64], rng: &mut Rng, buffer: &mut Vec<u8>) {
        buffer.clear();
        for &item in items {
            buffer.extend_from_slice(self.fill(item, rng));
        }
        buffer.extend_from_slice(&self.wait);
    }

    /// Sends the request once for each item, in long pipelines on several connections.
    pub(super) async fn send_for_each(
        &self,
        items: u64,
        servers: &[SocketAddr],
        rng: &mut Rng,
    ) -> anyhow::Result<()> {
        assert_eq!(self.commands, 1, "the client reads one reply for each item");
        let mut tasks = JoinSet::new();
        for (turn, &address) in servers.iter().cycle().take(FILL_CONNECTIONS).enumerate() {
            let mut request = self.clone();
            let mut rng = rng.fork();
            tasks.spawn_local(async move {
                let mut client = RedisClient::new(address);
                for first in (0..items).step_by(FILL_DEPTH).skip(turn).step_by(FILL_CONNECTIONS) {
                    let encode = |item| request.fill(item, &mut rng).to_vec();
                    let batch: Vec<_> = (first..items).take(FILL_DEPTH).map(encode).collect();
                    // A store may refuse writes while its merges are behind.
                    let send = async || client.pipeline(&batch).await;
                    poll(FILL_RETRY_TIME, FILL_RETRY_INTERVAL, send).await?;
                }
                anyhow::Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect()
    }

    fn fill(&mut self, item: u64, rng: &mut Rng) -> &[u8] {
        for &offset in &self.item_offsets {
            write_digits(item, &mut self.bytes[offset..][..ITEM.len()]);
        }
        for &offset in &self.random_offsets {
            write_digits(rng.next_u64(), &mut self.bytes[offset..][..RANDOM.len()]);
        }
        flotilla_load::fill_randomly(&mut self.bytes[self.noise.clone()], rng);
        &self.bytes
    }
}

fn write_digits(mut number: u64, digits: &mut [u8]) {
    for digit in digits.iter_mut().rev() {
        *digit = b'0' + (number % 10) as u8;
        number /= 10;
    }
}

/// Each connection repeats these requests in order, one at a time.
#[derive(Clone, Debug)]
pub(super) struct Cycle {
    pub(super) requests: Vec<Request>,
    pub(super) items: u64,
    /// Each request is sent for this many items at once.
    pub(super) depth: usize,
}

impl Cycle {
    /// An error reply ends the run.
    pub(super) async fn run(
        &self,
        servers: &[SocketAddr],
        connections: usize,
        duration: Duration,
        rng: &mut Rng,
    ) -> anyhow::Result<Tally> {
        let began = Instant::now();
        let mut tasks = JoinSet::new();
        for (server, &address) in servers.iter().enumerate().cycle().take(connections) {
            let work = self.clone().repeat(address, began, duration, rng.fork());
            tasks.spawn_local(async move { (server, work.await) });
        }
        let results = tokio::time::timeout(duration + LAST_REPLY_TIME_MAX, tasks.join_all()).await;
        let mut total = Tally {
            by_second: vec![0.0; duration.as_secs() as usize],
            operations: vec![0; servers.len()],
            ..Tally::default()
        };
        for (server, tally) in results.context("a command got no reply")? {
            let tally = tally?;
            total.operations[server] += tally.times_ms.len() * self.depth;
            for (sum, count) in total.by_second.iter_mut().zip(tally.by_second) {
                *sum += count;
            }
            total.null_replies += tally.null_replies;
            total.times_ms.extend(tally.times_ms);
        }
        Ok(total)
    }

    async fn repeat(
        mut self,
        address: SocketAddr,
        began: Instant,
        duration: Duration,
        mut rng: Rng,
    ) -> anyhow::Result<Tally> {
        let mut connection = Connection::open(address).await?;
        let mut tally =
            Tally { by_second: vec![0.0; duration.as_secs() as usize], ..Tally::default() };
        let mut items = vec![0; self.depth];
        let mut buffer = Vec::new();
        let end = began + duration;
        let mut now = Instant::now();
        while now < end || tally.times_ms.is_empty() {
            items.fill_with(|| rng.below(self.items));
            for request in &mut self.requests {
                request.fill_pipeline(&items, &mut rng, &mut buffer);
                connection.send(&buffer).await?;
                for _ in 0..request.commands * self.depth {
                    let reply = connection.read_redis_reply().await?;
                    ensure!(!has_error(reply), "{}", reply.escape_ascii());
                    tally.null_replies += usize::from(matches!(reply, b"$-1\r\n" | b"*-1\r\n"));
                }
                if !request.wait.is_empty() {
                    let reply = connection.read_redis_reply().await?;
                    ensure!(
                        matches!(reply, b":1\r\n" | b":2\r\n"),
                        "WAIT: {}",
                        reply.escape_ascii()
                    );
                }
                let sent = std::mem::replace(&mut now, Instant::now());
                tally.times_ms.push((now - sent).as_secs_f64() * 1e3);
                if let Some(count) = tally.by_second.get_mut((now - began).as_secs() as usize) {
                    *count += self.depth as f64;
                }
            }
        }
        Ok(tally)
    }
}

/// The reply to `EXEC` can contain errors. A random value can look like one.
fn has_error(reply: &[u8]) -> bool {
    fn is_error(value: &Value) -> bool {
        match value {
            Value::Array(values) => values.iter().any(is_error),
            value => matches!(value, Value::Error(_)),
        }
    }
    let may_have_one = reply[0] == b'*' && reply.windows(2).any(|pair| pair == b"\n-");
    reply[0] == b'-' || (may_have_one && Value::parse(reply).is_ok_and(|value| is_error(&value)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_that_begins_with_a_minus_is_no_error() {
        assert!(!has_error(b"$2\r\n-1\r\n") && !has_error(b"*1\r\n$2\r\n-1\r\n"));
        assert!(has_error(b"-ERR no\r\n") && has_error(b"*2\r\n:1\r\n-ERR no\r\n"));
    }

    #[test]
    fn item_replaces_the_previous_one_in_all_commands() {
        let mut request = Request::new("GET a########; DEL ########");
        let mut rng = Rng::new(1);
        request.fill(12_345_678, &mut rng);
        let expected = [["GET", "a00000042"], ["DEL", "00000042"]].map(|c| encode_command(&c));
        assert_eq!(request.fill(42, &mut rng), expected.concat());
    }

    #[test]
    fn pipeline_has_each_item_and_one_wait() {
        let mut request = Request::new("SET ######## v");
        request.wait_for_replica();
        let mut buffer = b"earlier".to_vec();
        request.fill_pipeline(&[1, 2], &mut Rng::new(1), &mut buffer);
        let expected = [["SET", "00000001", "v"], ["SET", "00000002", "v"], ["WAIT", "1", "0"]];
        assert_eq!(buffer, expected.map(|words| encode_command(&words)).concat());
    }
}
