//! One client that uses all features together, over TLS and with limited rights.
//!
//! In each round, it passes a job through its [`Queue`], counts up two keys in a transaction with
//! an `Idempotency-Key`, reads them over the Redis protocol, sets a key that expires, and asks for
//! a forbidden one. Meanwhile, `flotilla watch` follows its keys, and `flotilla backup` is half
//! done.

mod collections;
mod queue;
mod redis;

use super::ballast;
use anyhow::{Context, bail, ensure};
use flotilla_api::Token;
use flotilla_client::{Authorities, Client, Endpoint, Method, Request, Response};
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX, redis_specs};
use flotilla_local_cluster::polling::wait_for;
use flotilla_local_cluster::{NodeSpec, spawn_bound};
use flotilla_types::Key;
use queue::Queue;
use redis::Redis;
use serde_json::{Value, json};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::sync::Mutex;

/// They are in different shards.
const COUNTERS: [&str; 2] = ["witness/a", "witness/b"];
const LASTING: &str = "witness/lasting";
const FORBIDDEN: &str = "secret";
const TIMEOUT: Duration = Duration::from_secs(3);
const THINK_TIME: Duration = Duration::from_millis(50);
/// In `churn`, faults can overlap for minutes.
const RETRY_TIME_MAX: Duration = Duration::from_mins(4);
/// Nodes remember a request for 15 minutes.
const REPEAT_TIME_MAX: Duration = Duration::from_mins(10);
/// Socket buffers can absorb a smaller backup, so it may finish before it is read.
const BUFFERED_BYTES_MAX: u64 = 8 << 20;
/// A round may still find a connection that an event has broken.
const LAST_ROUNDS_MAX: usize = 5;

pub struct Witness {
    binary: PathBuf,
    directory: PathBuf,
    nodes: Vec<NodeSpec>,
    redis: Redis,
    authorities: Authorities,
    user: Token,
    admin: Option<Token>,
    /// A restored cluster refuses an `Idempotency-Key` at first.
    repeats_writes: bool,
    began: Instant,
    /// Of `LASTING`, in Unix milliseconds.
    deadline: String,
    /// When each round ended, in Unix milliseconds.
    rounds: RefCell<Vec<u64>>,
    first_response: OnceCell<Value>,
    /// Selects the node of a request.
    turn: Cell<usize>,
    /// Locked during a round. `None` until [`Witness::open_queue`].
    queue: Mutex<Option<Queue>>,
}

/// The processes of the watch and the backup.
pub struct Observers {
    watch: Child,
    backup: Child,
}

impl Drop for Observers {
    fn drop(&mut self) {
        for child in [&mut self.watch, &mut self.backup] {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// The slot of a counter.
pub fn counter_slot() -> u16 {
    Key::new(COUNTERS[0]).expect("a short key").slot().0
}

pub async fn create_user(cluster: &Cluster) -> anyhow::Result<Token> {
    cluster
        .create_user(&json!({"name": "witness", "read": ["witness/"], "write": ["witness/"]}))
        .await
}

impl Witness {
    /// The directory of the cluster must have its `ca.pem`.
    pub fn new(cluster: &Cluster, user: Token, repeats_writes: bool) -> anyhow::Result<Witness> {
        let nodes: Vec<_> = (0..cluster.size()).map(|node| cluster.spec(node).clone()).collect();
        let authorities = Authorities::from_pem(&fs::read(cluster.directory().join("ca.pem"))?)
            .map_err(anyhow::Error::msg)?;
        Ok(Witness {
            binary: cluster.binary().to_owned(),
            directory: cluster.directory().to_owned(),
            redis: Redis::new(&nodes, Some((authorities.clone(), user.clone()))),
            nodes,
            authorities,
            user,
            admin: cluster.token.clone(),
            repeats_writes,
            began: Instant::now(),
            deadline: (UNIX_EPOCH.elapsed()? + Duration::from_hours(100)).as_millis().to_string(),
            rounds: RefCell::default(),
            first_response: OnceCell::new(),
            turn: Cell::new(0),
            queue: Mutex::new(None),
        })
    }

    /// Selects the program of later watches, backups and restores.
    pub fn set_binary(&mut self, binary: PathBuf) {
        self.binary = binary;
    }

    /// Adds scripts, collections, blocking commands and pub/sub, which 0.2.0 lacks. Call it before
    /// [`Witness::begin`].
    pub async fn open_queue(&self) -> anyhow::Result<()> {
        *self.queue.lock().await = Some(Queue::open(&self.redis, self.count() + 1).await?);
        Ok(())
    }

    /// Makes the first round, and starts the observers.
    pub async fn begin(&self) -> anyhow::Result<Observers> {
        ensure!(
            self.redis.ask(&[&["SET", LASTING, "", "PXAT", &self.deadline]]).await? == ["+OK"],
            "cannot set {LASTING}"
        );
        self.round().await?;
        let spawn = |arguments: &[&str], token: Option<&Token>, output: Stdio| {
            let mut command = flotilla_local_cluster::flotilla_command(&self.binary);
            let urls: Vec<_> =
                self.nodes.iter().map(|node| format!("https://{}", node.http)).collect();
            command
                .args(arguments)
                .args(["--endpoint", &urls.join(",")])
                .env("FLOTILLA_CA", self.directory.join("ca.pem"));
            command.envs(token.map(|token| ("FLOTILLA_TOKEN", token.as_str())));
            spawn_bound(
                command
                    .stdout(output)
                    .stderr(File::create(self.directory.join(format!("{}.output", arguments[0])))?),
            )
        };
        let events = File::create(self.directory.join("events"))?;
        let mut observers = Observers {
            watch: spawn(
                &["watch", "--prefix=witness/", "--initial", "--json"],
                Some(&self.user),
                events.into(),
            )?,
            backup: spawn(&["backup", "-"], self.admin.as_ref(), Stdio::piped())?,
        };
        // Nobody reads the rest until the end.
        let start = observers.backup.stdout.as_mut().expect("it is piped").take(1);
        ensure!(
            io::copy(&mut { start }, &mut File::create(self.directory.join("witness.backup"))?)?
                == 1,
            self.output_of("backup")
        );
        wait_for("the start of the watch", START_TIME_MAX, async || {
            self.watched().is_ok_and(|(keys, _)| !keys.is_empty())
        })
        .await?;
        Ok(observers)
    }

    /// Makes rounds, from the first one until `work` is done.
    pub async fn during<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let is_done = Cell::new(false);
        let rounds = async {
            while !is_done.get() {
                if self.count() > 0 {
                    self.round().await.with_context(|| format!("round {}", self.count() + 1))?;
                }
                tokio::time::sleep(THINK_TIME).await;
            }
            Ok(())
        };
        let work = async {
            let result = work.await?;
            self.next_round().await?;
            is_done.set(true);
            anyhow::Ok(result)
        };
        Ok(tokio::try_join!(work, rounds)?.0)
    }

    /// Waits for a round that begins after this call.
    pub async fn next_round(&self) -> anyhow::Result<()> {
        let count = self.count() + 2;
        wait_for("a round of the witness", 2 * START_TIME_MAX, async || self.count() >= count).await
    }

    /// Returns when all replicas have the counters. No round begins until the guard is dropped.
    pub async fn pause_when_replicated(
        &self,
        cluster: &Cluster,
    ) -> anyhow::Result<impl Sized + use<'_>> {
        let guard = self.queue.lock().await;
        for (node, key) in
            (0..cluster.size()).flat_map(|node| COUNTERS.map(|key| (cluster.spec(node), key)))
        {
            let (client, path) = (self.client(node)?, format!("/v1/kv/{key}?consistency=stale"));
            let has_it = async || match client.get(&path).await {
                Ok(value) => value == self.count().to_string(),
                Err(error) => matches!(error, flotilla_client::ClientError::Connect { .. }),
            };
            wait_for("the counters on all replicas", START_TIME_MAX, has_it).await?;
        }
        Ok(guard)
    }

    /// Checks what the watch has seen. Completes the backup, restores it on a new node, and checks
    /// it with the ballast.
    pub async fn end(
        &self,
        mut observers: Observers,
        ballast_keys: u64,
        value_bytes: usize,
    ) -> anyhow::Result<String> {
        let delivered = self.end_queue().await?;
        let queue = self.queue.lock().await;
        let count = self.count().to_string();
        let mut expected = BTreeMap::from(
            [(COUNTERS[0], &*count), (COUNTERS[1], &count), (LASTING, "")]
                .map(|(k, v)| (k.into(), v.into())),
        );
        if queue.is_some() {
            expected.extend(
                collections::lengths().map(|(key, length)| (key.to_owned(), length.to_string())),
            );
        }
        let has_all = async || self.watched().ok().is_none_or(|(keys, _)| keys == expected);
        let waited = wait_for("the last events", START_TIME_MAX, has_all).await;
        let (keys, resets) = self.watched()?;
        waited.with_context(|| {
            format!("the watch has {keys:?} after round {count}; {}", self.output_of("watch"))
        })?;

        let file = self.directory.join("witness.backup");
        io::copy(
            observers.backup.stdout.as_mut().expect("it is piped"),
            &mut File::options().append(true).open(&file)?,
        )?;
        ensure!(observers.backup.wait()?.success(), self.output_of("backup"));
        let directory = self.directory.join(format!("restored-{count}"));
        fs::create_dir(&directory)?;
        let specs = redis_specs(&directory, 1)?;
        let redis = Redis::new(&specs, None);
        let restored = Cluster::start(&self.binary, specs).await?;
        let output: Value = serde_json::from_slice(
            &restored.run(&["restore", "--json", &file.to_string_lossy()]).await?,
        )?;
        let point =
            output["restore_point_ms"].as_u64().context("restore printed no restore point")?;
        let saved = self.rounds.borrow().partition_point(|end| *end < point).max(1) as u64;
        let saved = if ballast_keys * value_bytes as u64 > BUFFERED_BYTES_MAX {
            self.count()
        } else {
            saved
        };
        let replies = redis.ask(&self.reads()).await?;
        let found = (saved..=self.count()).find(|count| self.check_reads(&replies, *count).is_ok());
        let found = found.with_context(|| {
            format!("the backup must have round {saved}, but its restore has {replies:?}")
        })?;
        ballast::verify(&restored, ballast_keys, value_bytes)
            .await
            .context("the restored backup")?;
        if let Some(queue) = &*queue {
            queue
                .collections()
                .verify_restored(&redis, found)
                .await
                .context("the restored backup")?;
        }
        Ok(format!(
            "{count} rounds, {delivered}, {resets} resets of the watch, a backup of round {found}"
        ))
    }

    /// Requires that jobs and messages arrive again, and wakes the blocked readers.
    async fn end_queue(&self) -> anyhow::Result<String> {
        let mut guard = self.queue.lock().await;
        let Some(queue) = &mut *guard else { return Ok("only strings".to_owned()) };
        let woken = queue.wake_readers(&self.redis).await?;
        let earlier = queue.deliveries();
        for _ in 0..LAST_ROUNDS_MAX {
            queue.round(&self.redis, self.count() + 1).await?;
            self.use_strings().await?;
            if queue.deliveries() > earlier {
                return Ok(format!("{} deliveries, {woken} readers woken", queue.deliveries()));
            }
        }
        bail!("jobs or messages do not arrive, although the cluster is healthy")
    }

    /// Completed rounds, and the value of the counters.
    fn count(&self) -> u64 {
        self.rounds.borrow().len() as u64
    }

    async fn round(&self) -> anyhow::Result<()> {
        let mut guard = self.queue.lock().await;
        // It comes first, so a replica that has the counters also has the collections.
        if let Some(queue) = &mut *guard {
            queue.round(&self.redis, self.count() + 1).await?;
        }
        self.use_strings().await
    }

    /// Completes a round.
    async fn use_strings(&self) -> anyhow::Result<()> {
        let count = self.count() + 1;
        // If a retry were applied again, its condition would be false.
        let response = self.count_up(count).await?;
        // Without a key, an earlier attempt may have succeeded. The reads below check that.
        ensure!(
            response["succeeded"] == true || !self.repeats_writes,
            "the transaction failed: {response}"
        );
        let first = self.first_response.get_or_init(|| response);
        if self.repeats_writes && self.began.elapsed() < REPEAT_TIME_MAX {
            let again = self.count_up(1).await?;
            ensure!(
                again == *first,
                "the first transaction returned {first}, and its retry {again}"
            );
        }
        let brief = format!("witness/brief/{count}");
        let others: [&[&str]; 2] =
            [&["SET", &brief, "", "PX", "200"], &["PEXPIRE", FORBIDDEN, "1"]];
        let replies = self.redis.ask(&[&self.reads()[..], &others].concat()).await?;
        self.check_reads(&replies, count)?;
        ensure!(
            replies[2] == "+OK" && replies[3].starts_with("-NOPERM"),
            "{others:?}: {replies:?}"
        );
        let response = self.send(&Request::new(Method::PUT, format!("/v1/kv/{FORBIDDEN}"))).await?;
        ensure!(response.status == 403, "a forbidden put got {}", response.status);
        self.rounds.borrow_mut().push(UNIX_EPOCH.elapsed()?.as_millis() as u64);
        Ok(())
    }

    async fn count_up(&self, count: u64) -> anyhow::Result<Value> {
        let check = |key| {
            if count == 1 {
                json!({"key": key, "exists": false})
            } else {
                json!({"key": key, "value": (count - 1).to_string()})
            }
        };
        let put = |key| json!({"put": {"key": key, "value": count.to_string()}});
        let body = json!({"if": COUNTERS.map(check), "then": COUNTERS.map(put)});
        let mut request = Request::new(Method::POST, "/v1/txn").body(body.to_string());
        if self.repeats_writes {
            request = request.header("idempotency-key", count.to_string());
        }
        Ok(serde_json::from_slice(&self.send(&request).await?.into_success()?.body)?)
    }

    fn reads(&self) -> [&'static [&'static str]; 2] {
        [&["MGET", COUNTERS[0], COUNTERS[1]], &["PEXPIRETIME", LASTING]]
    }

    fn check_reads(&self, replies: &[String], count: u64) -> anyhow::Result<()> {
        let value = format!("${} {count}", count.to_string().len());
        let expected = [format!("*2 {value} {value}"), format!(":{}", self.deadline)];
        ensure!(replies[..2] == expected, "expected {expected:?}, but read {replies:?}");
        Ok(())
    }

    fn next_node(&self) -> &NodeSpec {
        &self.nodes[self.turn.replace(self.turn.get() + 1) % self.nodes.len()]
    }

    fn client(&self, node: &NodeSpec) -> anyhow::Result<Client> {
        let endpoint: Endpoint =
            format!("https://{}", node.http).parse().map_err(anyhow::Error::msg)?;
        Ok(Client::new(vec![endpoint.with_token(Some(self.user.clone()))], TIMEOUT)
            .with_authorities(Some(self.authorities.clone())))
    }

    /// Repeats a request at one node after the other, until it has a final response.
    async fn send(&self, request: &Request) -> anyhow::Result<Response> {
        retry(async || match self.client(self.next_node())?.send(request).await? {
            response if matches!(response.status, 503 | 504 | 507) => bail!(response.error_text()),
            response => Ok(response),
        })
        .await
    }

    /// The keys that the watch has seen so far, and how often it had to list them again. Fails if a
    /// counter skips or repeats a value. The value of a collection is its length.
    fn watched(&self) -> anyhow::Result<(BTreeMap<String, String>, usize)> {
        let (mut keys, mut lists) = (BTreeMap::<String, String>::new(), 0_usize);
        for line in fs::read_to_string(self.directory.join("events"))?
            .split_inclusive('\n')
            .filter(|line| line.ends_with('\n'))
        {
            let event: Value = serde_json::from_str(line)?;
            let [name, key, value] =
                ["event", "key", "value"].map(|field| event[field].as_str().unwrap_or_default());
            match name {
                "reset" => (keys, lists) = (BTreeMap::new(), lists + 1),
                "expire" | "delete" => ensure!(
                    keys.remove(key).is_some(),
                    "the watch has a removal without a put: {line}"
                ),
                "put" if event["length"].is_u64() => {
                    keys.insert(key.to_owned(), event["length"].to_string());
                }
                "put" => {
                    if let Some(old) = keys
                        .insert(key.to_owned(), value.to_owned())
                        .filter(|_| COUNTERS.contains(&key))
                    {
                        ensure!(
                            old.parse::<u64>()? + 1 == value.parse::<u64>()?,
                            "the watch has {key} = {value} after {old}"
                        );
                    }
                }
                _ => {}
            }
        }
        Ok((keys, lists.saturating_sub(1)))
    }

    fn output_of(&self, command: &str) -> String {
        format!(
            "{command} printed: {}",
            fs::read_to_string(self.directory.join(format!("{command}.output")))
                .unwrap_or_default()
        )
    }
}

async fn retry<T>(attempt: impl AsyncFn() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < RETRY_TIME_MAX => tokio::time::sleep(THINK_TIME).await,
            result => return result,
        }
    }
}
