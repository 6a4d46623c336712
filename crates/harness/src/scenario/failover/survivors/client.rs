//! One connection. It uses each shard in turn, and knows the right reply to each command.

use crate::check::jobs::Jobs;
use crate::node_client::NodeClient;
use crate::redis_client::{REPLY_TIME_MAX, RedisClient, last_text};
use crate::scenario::failover::RETRY_DELAY;
use crate::workload::Failures;
use anyhow::{Context, bail, ensure};
use flotilla_api::redis::Value;
use flotilla_client::encode_command;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// A worker closes its connection after this time without a reply.
const SOCKET_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    GetAndSet,
    HttpGetAndPut,
    Incr,
    Script,
    MultiOfStrings,
    MultiWithList,
    MultiOverShards,
    Push,
    Pop,
    BlockingPop,
}

/// The kinds of the first clients. Further ones repeat them.
pub(super) const KINDS: [Kind; 12] = [
    Kind::GetAndSet,
    Kind::Push,
    Kind::Pop,
    Kind::BlockingPop,
    Kind::HttpGetAndPut,
    Kind::Incr,
    Kind::Script,
    Kind::MultiOfStrings,
    Kind::MultiWithList,
    Kind::GetAndSet,
    Kind::Push,
    Kind::MultiOverShards,
];

#[derive(Default)]
pub(super) struct Shared {
    /// A hash tag for each shard, with its braces.
    pub(super) tags: Vec<String>,
    pub(super) http_addresses: Vec<SocketAddr>,
    pub(super) redis_addresses: Vec<SocketAddr>,
    /// Clients leave this node before their next command.
    pub(super) victim: Cell<usize>,
    /// The node of the generated pipeline in flight.
    pub(super) pipeline_node: Cell<Option<usize>>,
    pub(super) is_over: Cell<bool>,
    /// The finished commands of each client, including failed ones.
    pub(super) steps: Vec<Cell<usize>>,
    /// The slowest command since this was last taken.
    pub(super) longest_pause: Cell<Option<(Duration, Kind)>>,
    pub(super) pushes: Cell<u64>,
    pub(super) jobs: RefCell<Jobs>,
    pub(super) failures: Failures,
    pub(super) socket_timeouts: Cell<u64>,
}

impl Shared {
    /// Records the reply of a pop.
    pub(super) fn complete(&self, reply: &Value) -> anyhow::Result<()> {
        if matches!(reply, Value::Null | Value::NullArray) {
            return Ok(());
        }
        let job = last_text(reply).and_then(|text| text.parse().ok());
        let job = job.filter(|job| *job < self.pushes.get());
        let job = job.with_context(|| format!("{reply:?} was never pushed"))?;
        self.jobs.borrow_mut().complete(job);
        Ok(())
    }

    pub(super) fn queue(&self, shard: usize) -> String {
        format!("{}queue", self.tags[shard])
    }

    /// Spreads the clients of each kind over the nodes other than the victim.
    pub(super) fn node_of(&self, client: usize) -> usize {
        let node = (client % KINDS.len() + client / KINDS.len()) % (self.http_addresses.len() - 1);
        node + usize::from(node >= self.victim.get())
    }
}

pub(super) struct Client {
    number: usize,
    kind: Kind,
    shared: Rc<Shared>,
    node: usize,
    redis: RedisClient,
    http: NodeClient,
    /// The acknowledged writes to the client's key in each shard.
    counts: Vec<i64>,
}

impl Client {
    pub(super) fn new(number: usize, shared: Rc<Shared>) -> Client {
        let node = shared.node_of(number);
        Client {
            number,
            kind: KINDS[number % KINDS.len()],
            node,
            redis: RedisClient::new(shared.redis_addresses[node]),
            http: NodeClient::new(shared.http_addresses[node], REPLY_TIME_MAX),
            counts: vec![0; shared.tags.len()],
            shared,
        }
    }

    pub(super) async fn run(mut self, think_time: Duration) {
        let shared = Rc::clone(&self.shared);
        let steps = &shared.steps[self.number];
        while !shared.is_over.get() {
            self.leave_victim();
            let began = Instant::now();
            let result = self.step(steps.get() + self.number + self.number / KINDS.len()).await;
            let pause = began.elapsed();
            // A blocking pop also waits if its queue is empty.
            let is_longest = shared.longest_pause.get().is_none_or(|(longest, _)| pause > longest);
            if is_longest && self.kind != Kind::BlockingPop {
                shared.longest_pause.set(Some((pause, self.kind)));
            }
            steps.update(|count| count + 1);
            if let Err(error) = result {
                shared.failures.add(format!("{:?}: {error:#}", self.kind));
                sleep(RETRY_DELAY).await;
            } else if !think_time.is_zero() {
                sleep(think_time).await;
            }
        }
    }

    fn leave_victim(&mut self) {
        let node = self.shared.node_of(self.number);
        if node != self.node {
            self.node = node;
            self.redis = RedisClient::new(self.shared.redis_addresses[node]);
            self.http.set_address(self.shared.http_addresses[node]);
        }
    }

    async fn step(&mut self, step: usize) -> anyhow::Result<()> {
        let tags = &self.shared.tags;
        let shard = step % tags.len();
        let is_read = step / tags.len() % 2 == 1;
        let key = format!("{}{}", tags[shard], self.number);
        let far_key = format!("{}{}-far", tags[(shard + 1) % tags.len()], self.number);
        let queue = self.shared.queue(shard);
        let next = self.counts[shard] + 1;
        let path = format!("/v1/kv/{}", key.replace('{', "%7B").replace('}', "%7D"));
        let count = match self.kind {
            Kind::GetAndSet if is_read => {
                let reply = self.redis.call(&["GET", &key]).await?;
                return self.expect(shard, next - 1, last_text(&reply).unwrap_or("0").parse()?);
            }
            Kind::GetAndSet => {
                self.redis.call(&["SET", &key, &next.to_string()]).await?;
                next
            }
            Kind::HttpGetAndPut if is_read => {
                let response = self.http.exchange("GET", &path, b"").await?;
                let found = match response.status {
                    200 => std::str::from_utf8(&response.body)?.parse()?,
                    404 => 0,
                    status => bail!("GET returned {status}"),
                };
                return self.expect(shard, next - 1, found);
            }
            Kind::HttpGetAndPut => {
                let response =
                    self.http.exchange("PUT", &path, next.to_string().as_bytes()).await?;
                ensure!(response.is_success(), "PUT returned {}", response.status);
                next
            }
            Kind::Incr => self.redis.integer(&["INCR", &key]).await?,
            Kind::Script => {
                self.redis
                    .integer(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", &key])
                    .await?
            }
            Kind::MultiOfStrings => self.multi(&key, &["INCR", &format!("{key}-near")]).await?,
            Kind::MultiWithList => {
                self.multi(&key, &["LPUSH", &format!("{key}-list"), "x"]).await?
            }
            // With a collection, the transaction runs as a call.
            Kind::MultiOverShards if shard % 2 == 1 => {
                self.multi(&key, &["HINCRBY", &far_key, "count", "1"]).await?
            }
            Kind::MultiOverShards => self.multi(&key, &["INCR", &far_key]).await?,
            Kind::Push => return self.push(&queue).await,
            Kind::Pop => return self.pop(&["RPOP", &queue]).await,
            Kind::BlockingPop => return self.pop(&["BRPOP", &queue, "1"]).await,
        };
        self.expect(shard, next, count)
    }

    /// Continues with the count that was found, so that one fault is reported once.
    fn expect(&mut self, shard: usize, expected: i64, found: i64) -> anyhow::Result<()> {
        self.counts[shard] = found;
        ensure!(found == expected, "a counter is off by {}", found - expected);
        Ok(())
    }

    /// Increments `key` together with a second command that counts.
    async fn multi(&mut self, key: &str, second: &[&str]) -> anyhow::Result<i64> {
        let commands = [&["MULTI"][..], &["INCR", key], second, &["EXEC"]].map(encode_command);
        let reply = self.redis.pipeline(&commands).await?;
        if let Value::Array(replies) = &reply
            && let [Value::Integer(first), Value::Integer(second)] = replies[..]
        {
            ensure!(first == second, "its counters differ by {}", first - second);
            return Ok(first);
        }
        bail!("EXEC returned {reply:?}")
    }

    async fn push(&mut self, queue: &str) -> anyhow::Result<()> {
        let job = self.shared.pushes.get();
        self.shared.pushes.set(job + 1);
        self.redis.integer(&["LPUSH", queue, &job.to_string()]).await?;
        self.shared.jobs.borrow_mut().acknowledge(job);
        Ok(())
    }

    async fn pop(&mut self, command: &[&str]) -> anyhow::Result<()> {
        // Dropping the call closes the connection.
        let Ok(reply) = timeout(SOCKET_TIMEOUT, self.redis.call(command)).await else {
            self.shared.socket_timeouts.update(|count| count + 1);
            return Ok(());
        };
        self.shared.complete(&reply?)
    }
}
