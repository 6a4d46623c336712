//! Clients that write and read [`Documents`] with the Redis protocol, so that other stores can get
//! the same load. They repeat refused commands, and check each value.

use super::documents::Documents;
use anyhow::{Context, ensure};
use flotilla_client::{Connection, encode_command};
use flotilla_types::Rng;
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const PIPELINE_BYTES: u64 = 16 << 10;
const MSET_BYTES: u64 = 1 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A command that does not succeed in this time fails the run.
const COMMAND_TIME_MAX: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Get,
    Put,
}

#[derive(Clone)]
pub struct DocumentClients {
    address: SocketAddr,
    count: usize,
    documents: Rc<Documents>,
    rng: Rc<RefCell<Rng>>,
    refusals: Rc<Cell<u64>>,
}

impl DocumentClients {
    pub fn new(address: SocketAddr, count: usize, documents: Rc<Documents>) -> DocumentClients {
        DocumentClients {
            address,
            count,
            documents,
            rng: Rc::new(RefCell::new(Rng::new(1))),
            refusals: Rc::default(),
        }
    }

    /// The number of commands that were repeated.
    pub fn refusals(&self) -> u64 {
        self.refusals.get()
    }

    /// Writes each of these documents once, with pipelines.
    pub async fn load(&self, mut numbers: Range<u64>) -> anyhow::Result<()> {
        let depth = (PIPELINE_BYTES / self.documents.bytes_each()).max(1) as usize;
        self.run(Operation::Put, move || numbers.by_ref().take(depth).collect()).await.map(drop)
    }

    /// Like [`DocumentClients::load`], for a store that syncs each command of a pipeline
    /// separately.
    pub async fn load_with_mset(&self, mut numbers: Range<u64>) -> anyhow::Result<()> {
        let count = (MSET_BYTES / self.documents.bytes_each()).max(1) as usize;
        let mut connection = Connection::open(self.address).await?;
        while !numbers.is_empty() {
            let mut words = vec![b"MSET".to_vec()];
            for number in numbers.by_ref().take(count) {
                words.push(self.documents.key(number));
                words.push(self.documents.value(number));
            }
            connection.send(&encode_command(&words)).await?;
            let reply =
                tokio::time::timeout(COMMAND_TIME_MAX, connection.read_redis_reply()).await??;
            ensure!(reply.starts_with(b"+OK"), "MSET failed: {}", reply.escape_ascii());
        }
        Ok(())
    }

    /// Reads or writes random documents among the first `keys`. Returns the latencies in ms.
    pub async fn random(
        &self,
        operation: Operation,
        keys: u64,
        duration: Duration,
    ) -> anyhow::Result<Vec<f64>> {
        let end = Instant::now() + duration;
        let rng = Rc::clone(&self.rng);
        let next = move || {
            if Instant::now() < end { vec![rng.borrow_mut().below(keys)] } else { Vec::new() }
        };
        self.run(operation, next).await
    }

    /// Reads the first document on one connection, with pauses. Returns the latencies in ms.
    pub async fn probe(&self, duration: Duration) -> anyhow::Result<Vec<f64>> {
        let end = Instant::now() + duration;
        let mut connection = None;
        let mut latencies = Vec::new();
        while Instant::now() < end {
            latencies.push(self.complete(&mut connection, Operation::Get, vec![0]).await?);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(latencies)
    }

    /// Each client sends the pipelines that `next` returns, until one is empty.
    async fn run(
        &self,
        operation: Operation,
        next: impl FnMut() -> Vec<u64> + 'static,
    ) -> anyhow::Result<Vec<f64>> {
        let next = Rc::new(RefCell::new(next));
        let mut tasks = JoinSet::new();
        for _ in 0..self.count {
            let clients = self.clone();
            let next = Rc::clone(&next);
            tasks.spawn_local(async move {
                let mut connection = None;
                let mut latencies = Vec::new();
                loop {
                    let numbers = next.borrow_mut()();
                    if numbers.is_empty() {
                        return anyhow::Ok(latencies);
                    }
                    latencies.push(clients.complete(&mut connection, operation, numbers).await?);
                }
            });
        }
        let mut latencies = Vec::new();
        while let Some(result) = tasks.join_next().await {
            latencies.extend(result??);
        }
        Ok(latencies)
    }

    /// Sends a pipeline until all its commands have succeeded. Returns the time in ms.
    async fn complete(
        &self,
        connection: &mut Option<Connection>,
        operation: Operation,
        mut numbers: Vec<u64>,
    ) -> anyhow::Result<f64> {
        let began = Instant::now();
        loop {
            let open = match connection {
                Some(open) => open,
                None => connection.insert(Connection::open(self.address).await?),
            };
            let exchange = tokio::time::timeout(
                COMMAND_TIME_MAX,
                self.exchange(open, operation, &mut numbers),
            );
            let refusal = match exchange.await.context("the server does not answer")? {
                Ok(None) => return Ok(began.elapsed().as_secs_f64() * 1e3),
                Ok(Some(refusal)) => refusal,
                // A server under pressure may close connections.
                Err(error) if error.is::<std::io::Error>() => {
                    *connection = None;
                    error.to_string()
                }
                Err(error) => return Err(error),
            };
            ensure!(began.elapsed() < COMMAND_TIME_MAX, "the server keeps refusing: {refusal}");
            self.refusals.set(self.refusals.get() + numbers.len() as u64);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Keeps only the refused commands in `numbers`, and returns the last refusal.
    async fn exchange(
        &self,
        connection: &mut Connection,
        operation: Operation,
        numbers: &mut Vec<u64>,
    ) -> anyhow::Result<Option<String>> {
        let mut request = Vec::new();
        for &number in &*numbers {
            let key = self.documents.key(number);
            request.append(&mut match operation {
                Operation::Get => encode_command(&[&b"GET"[..], &key]),
                Operation::Put => {
                    encode_command(&[&b"SET"[..], &key, &self.documents.value(number)])
                }
            });
        }
        connection.send(&request).await?;
        let mut refused = Vec::new();
        let mut refusal = None;
        for &number in &*numbers {
            let reply = connection.read_redis_reply().await?;
            if reply.starts_with(b"-") {
                refused.push(number);
                refusal = Some(String::from_utf8_lossy(reply).into_owned());
            } else if operation == Operation::Get {
                let expected = encode_command(&[self.documents.value(number)]);
                ensure!(
                    expected.strip_prefix(b"*1\r\n") == Some(reply),
                    "document {number} is wrong"
                );
            }
        }
        *numbers = refused;
        Ok(refusal)
    }
}
