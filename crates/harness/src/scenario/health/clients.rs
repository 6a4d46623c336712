//! Redis clients that record the time and the error of each command.

use crate::redis_client::RedisClient;
use crate::report::{Report, Summary};
use flotilla_client::encode_command;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::poll;
use flotilla_types::Rng;
use serde_json::json;
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const CONNECTIONS_MIN: usize = 4;
const THINK_TIME: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(5);
const NOISE_BYTES: usize = 8 << 20;
const BATCH_BYTES: usize = 512 << 10;

/// Keys whose values cannot be compressed.
#[derive(Clone, Copy)]
pub(super) struct Data {
    pub(super) prefix: &'static str,
    pub(super) keys: u64,
    pub(super) value_bytes: usize,
}

impl Data {
    pub(super) const SMALL: Data = Data { prefix: "key", keys: 1000, value_bytes: 100 };

    pub(super) fn large(mib: u64) -> Data {
        Data { prefix: "key", keys: (mib << 20) / 50_000, value_bytes: 50_000 }
    }

    pub(super) fn bytes(self) -> u64 {
        self.keys * self.value_bytes as u64
    }

    /// Writes each key once.
    pub(super) async fn write(self, address: SocketAddr) -> anyhow::Result<()> {
        let mut client = RedisClient::new(address);
        let mut rng = Rng::new(self.keys);
        let numbers: Vec<u64> = (0..self.keys).collect();
        for batch in numbers.chunks(BATCH_BYTES / self.value_bytes) {
            let sets: Vec<_> = batch.iter().map(|number| self.set(*number, &mut rng)).collect();
            poll(START_TIME_MAX, POLL_INTERVAL, async || client.pipeline(&sets).await).await?;
        }
        Ok(())
    }

    fn key(self, number: u64) -> String {
        format!("{}:{number}", self.prefix)
    }

    fn set(self, number: u64, rng: &mut Rng) -> Vec<u8> {
        static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
            let mut rng = Rng::new(1);
            let words: Vec<_> =
                (0..NOISE_BYTES / 8).map(|_| rng.next_u64().to_le_bytes()).collect();
            words.into_flattened()
        });
        let start = rng.below((NOISE_BYTES - self.value_bytes) as u64) as usize;
        encode_command(&[b"SET", self.key(number).as_bytes(), &NOISE[start..][..self.value_bytes]])
    }
}

#[derive(Clone, Copy)]
pub(super) enum Command {
    Set,
    Get,
    Hincrby,
}

pub(super) const MIXED: &[Command] = &[Command::Set, Command::Get, Command::Hincrby];

/// Dropping it ends the clients at once.
pub(super) struct Clients {
    began: Instant,
    is_stopping: Rc<Cell<bool>>,
    tasks: JoinSet<Vec<Sample>>,
}

struct Sample {
    latency: Duration,
    error: Option<String>,
}

pub(super) struct Outcome {
    /// Successful commands per second.
    pub(super) rate: f64,
    samples: Vec<Sample>,
}

impl Clients {
    /// Each connection sends these commands in turn, for random keys.
    pub(super) fn start(
        addresses: &[SocketAddr],
        data: Data,
        commands: &'static [Command],
        rng: &mut Rng,
    ) -> Clients {
        let began = Instant::now();
        let mut clients = Clients { began, is_stopping: Rc::default(), tasks: JoinSet::new() };
        for &address in addresses.iter().cycle().take(CONNECTIONS_MIN.max(addresses.len())) {
            let is_stopping = Rc::clone(&clients.is_stopping);
            let mut rng = rng.fork();
            clients.tasks.spawn_local(async move {
                let mut client = RedisClient::new(address);
                let mut samples = Vec::new();
                for command in commands.iter().cycle().take_while(|_| !is_stopping.get()) {
                    let number = rng.below(data.keys);
                    let command = match command {
                        Command::Set => data.set(number, &mut rng),
                        Command::Get => encode_command(&["GET", &data.key(number)]),
                        Command::Hincrby => {
                            encode_command(&["HINCRBY", &format!("hash:{number}"), "count", "1"])
                        }
                    };
                    let sent = began.elapsed();
                    let error = client.pipeline(&[command]).await.err();
                    let error =
                        error.map(|error| format!("{error:#} (to {address} at {sent:.1?})"));
                    samples.push(Sample { latency: began.elapsed() - sent, error });
                    tokio::time::sleep(THINK_TIME).await;
                }
                samples
            });
        }
        clients
    }

    /// No further command is sent. The future waits for those in flight.
    pub(super) fn stop(self) -> impl Future<Output = Outcome> {
        self.is_stopping.set(true);
        let time = self.began.elapsed();
        async move {
            let samples: Vec<Sample> = self.tasks.join_all().await.into_iter().flatten().collect();
            let successes = samples.iter().filter(|sample| sample.error.is_none()).count();
            Outcome { rate: successes as f64 / time.as_secs_f64(), samples }
        }
    }
}

impl Outcome {
    fn errors(&self) -> impl Iterator<Item = &String> {
        self.samples.iter().filter_map(|sample| sample.error.as_ref())
    }

    pub(super) fn describe(&self, phase: &str, report: &mut Report) {
        let ms = Summary::of(self.samples.iter().map(|sample| sample.latency.as_millis() as f64));
        let errors = self.errors().count();
        report.figure(phase, json!({"per second": self.rate.round(), "errors": errors, "ms": ms}));
    }

    pub(super) fn require_no_error(&self, phase: &str, report: &mut Report) {
        self.describe(phase, report);
        if let Some(error) = self.errors().next() {
            report.faults.push(format!("{phase}: {error}"));
        }
    }

    /// No error, and no long pause.
    pub(super) fn require_service(&self, phase: &str, report: &mut Report) {
        self.require_no_error(phase, report);
        let pause = self.samples.iter().map(|sample| sample.latency).max().unwrap_or_default();
        report.bar(pause <= PAUSE_MAX, format!("{phase}: a command took {pause:.1?}"));
    }
}
