//! A load generator that needs little CPU: it encodes each request once, and then only overwrites
//! its digits.

use anyhow::{Context, ensure};
use flotilla_client::{Connection, encode_command};
use flotilla_types::Rng;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// In a command, the number of a key or member. All requests of one cycle have the same.
const ITEM: &[u8] = b"########";
/// In a command, a random number.
const RANDOM: &[u8] = b"????????";
const LAST_REPLY_TIME_MAX: Duration = Duration::from_secs(120);

/// Commands that are sent together, and count as one operation.
#[derive(Clone, Debug)]
pub(super) struct Request {
    bytes: Vec<u8>,
    commands: usize,
    item_offsets: Vec<usize>,
    random_offsets: Vec<usize>,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Of each operation.
    pub(super) times_ms: Vec<f64>,
    /// The operations of each server.
    pub(super) operations: Vec<usize>,
    pub(super) null_replies: usize,
}

impl Request {
    /// Semicolons separate commands, and spaces separate words.
    pub(super) fn new(text: &str) -> Request {
        let encode = |line: &str| encode_command(&line.split_whitespace().collect::<Vec<_>>());
        let bytes: Vec<u8> = text.split(';').flat_map(encode).collect();
        let find = |mark| (0..bytes.len()).filter(|at| bytes[*at..].starts_with(mark)).collect();
        Request {
            commands: text.split(';').count(),
            item_offsets: find(ITEM),
            random_offsets: find(RANDOM),
            bytes,
        }
    }

    pub(super) fn fill(&mut self, item: u64, rng: &mut Rng) -> &[u8] {
        for &offset in &self.item_offsets {
            write_digits(item, &mut self.bytes[offset..][..ITEM.len()]);
        }
        for &offset in &self.random_offsets {
            write_digits(rng.next_u64(), &mut self.bytes[offset..][..RANDOM.len()]);
        }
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
        let end = Instant::now() + duration;
        let mut tasks = JoinSet::new();
        for (server, &address) in servers.iter().enumerate().cycle().take(connections) {
            let work = self.clone().repeat(address, end, rng.fork());
            tasks.spawn_local(async move { (server, work.await) });
        }
        let results = tokio::time::timeout(duration + LAST_REPLY_TIME_MAX, tasks.join_all()).await;
        let mut total = Tally { operations: vec![0; servers.len()], ..Tally::default() };
        for (server, tally) in results.context("a command got no reply")? {
            let tally = tally?;
            total.operations[server] += tally.times_ms.len();
            total.null_replies += tally.null_replies;
            total.times_ms.extend(tally.times_ms);
        }
        Ok(total)
    }

    async fn repeat(
        mut self,
        address: SocketAddr,
        end: Instant,
        mut rng: Rng,
    ) -> anyhow::Result<Tally> {
        let mut connection = Connection::open(address).await?;
        let mut tally = Tally::default();
        let mut now = Instant::now();
        while now < end || tally.times_ms.is_empty() {
            let item = rng.below(self.items);
            for request in &mut self.requests {
                connection.send(request.fill(item, &mut rng)).await?;
                for _ in 0..request.commands {
                    let reply = connection.read_redis_reply().await?;
                    // The reply to `EXEC` can contain errors.
                    let has_error = reply[0] == b'-'
                        || (request.commands > 1 && reply.windows(2).any(|pair| pair == b"\n-"));
                    ensure!(!has_error, "{}", reply.escape_ascii());
                    tally.null_replies += usize::from(matches!(reply, b"$-1\r\n" | b"*-1\r\n"));
                }
                let sent = std::mem::replace(&mut now, Instant::now());
                tally.times_ms.push((now - sent).as_secs_f64() * 1e3);
            }
        }
        Ok(tally)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn item_replaces_the_previous_one_in_all_commands() {
        let mut request = Request::new("GET a########; DEL ########");
        let mut rng = Rng::new(1);
        request.fill(12_345_678, &mut rng);
        let expected = [["GET", "a00000042"], ["DEL", "00000042"]].map(|c| encode_command(&c));
        assert_eq!(request.fill(42, &mut rng), expected.concat());
    }
}
