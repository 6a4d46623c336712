//! Clients that write until their cluster is killed, and the record of their acknowledged writes.

use crate::WAIT_MAX;
use crate::cluster::TestCluster;
use crate::redis::Redis;
use crate::releases::cluster::send;
use flotilla_api::redis::Value;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

const FILE: &str = "ledger.json";
/// Enough for keys in several shards.
const KEYS_PER_CLIENT: usize = 4;
const ATTEMPTS_MAX: usize = 100_000;
const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Ledger {
    /// The acknowledged transactions of each HTTP client. Each one writes its number to all keys
    /// of its client.
    transactions: Vec<u64>,
    /// Of each Redis client. Its `MULTI` pushes to a list and increments a counter.
    queues: Vec<Pushes>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Pushes {
    sent: i64,
    acknowledged: i64,
}

/// One client for each listener of each node.
pub(crate) struct Clients {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

struct Shared {
    prefix: String,
    ledger: Mutex<Ledger>,
    is_over: AtomicBool,
}

impl Ledger {
    /// The prefix of the keys that [`Ledger::verify`] checks.
    pub(crate) const PREFIX: &str = "ledger";

    pub(crate) fn load(cluster: &TestCluster) -> Ledger {
        serde_json::from_slice(&std::fs::read(cluster.path(FILE)).expect("a file")).expect("JSON")
    }

    pub(crate) fn save(&self, cluster: &TestCluster) {
        let json = serde_json::to_vec(self).expect("JSON");
        std::fs::write(cluster.path(FILE), json).expect("a writable directory");
    }

    /// Checks that no acknowledged write is missing, that transactions are whole, and that no key
    /// is locked. Then deletes the keys.
    pub(crate) fn verify(&self, cluster: &TestCluster) {
        for (client, acknowledged) in self.transactions.iter().enumerate() {
            let keys = keys_of(Ledger::PREFIX, client);
            let read = |key| cluster.json(&format!("/v1/kv/{key}")).as_u64().expect("a number");
            let numbers = Vec::from_iter(keys.iter().map(read));
            let last = numbers[0];
            assert_eq!(numbers, [last; KEYS_PER_CLIENT], "a transaction is not whole");
            // The last one may have committed without a reply.
            assert!([*acknowledged, acknowledged + 1].contains(&last), "{last} of {acknowledged}");
            let next = transaction(&keys, last + 1);
            let id = format!("idempotency-key: next-{client}");
            let response = cluster.ask("POST /v1/txn", &id, next.as_bytes());
            assert!(has_succeeded(&response.body), "{response:?}");
        }
        for (client, pushes) in self.queues.iter().enumerate() {
            let mut redis = Redis::at(cluster.spec(0).resp.expect("a Redis port"));
            let counter = format!("/v1/kv/{}/count{client}", Ledger::PREFIX);
            let count = cluster.json(&counter).as_i64().expect("a number");
            assert!((pushes.acknowledged..=pushes.sent).contains(&count), "{count} pushes");
            let length = redis.run(&format!("RPUSH {}/queue{client} last", Ledger::PREFIX));
            assert_eq!(length, Value::Integer(count + 1), "a MULTI is not whole");
        }
        cluster.ask(&format!("DELETE /v1/kv?prefix={}/", Ledger::PREFIX), "", b"");
    }
}

impl Clients {
    /// Returns when each client has an acknowledged write. All keys begin with `prefix`.
    pub(crate) fn start(cluster: &TestCluster, prefix: &str) -> Clients {
        let http = cluster.nodes.addresses();
        let redis = cluster.nodes.redis_addresses();
        let ledger = Ledger {
            transactions: vec![0; http.len()],
            queues: vec![Pushes::default(); redis.len()],
        };
        let prefix = prefix.to_owned();
        let shared = Arc::new(Shared { prefix, ledger: ledger.into(), is_over: false.into() });
        let mut threads = Vec::new();
        for (client, node) in http.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            threads.push(std::thread::spawn(move || shared.run_transactions(client, node)));
        }
        for (client, node) in redis.into_iter().enumerate() {
            let shared = Arc::clone(&shared);
            threads.push(std::thread::spawn(move || shared.run_pushes(client, node)));
        }
        cluster.wait_for("a write of each client", || {
            let ledger = shared.ledger();
            let has_pushed = ledger.queues.iter().all(|pushes| pushes.acknowledged > 0);
            (has_pushed && !ledger.transactions.contains(&0)).then_some(())
        });
        Clients { shared, threads }
    }

    pub(crate) fn stop(self) -> Ledger {
        self.shared.is_over.store(true, Relaxed);
        for thread in self.threads {
            thread.join().expect("no transaction is lost, or applied twice");
        }
        std::mem::take(&mut self.shared.ledger())
    }
}

impl Shared {
    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().expect("no client panics with the lock")
    }

    fn attempts(&self) -> impl Iterator<Item = usize> {
        (0..ATTEMPTS_MAX).take_while(|_| !self.is_over.load(Relaxed))
    }

    fn run_transactions(&self, client: usize, node: SocketAddr) {
        let keys = keys_of(&self.prefix, client);
        for _ in self.attempts() {
            let number = self.ledger().transactions[client] + 1;
            let id = format!("idempotency-key: {}-{client}-{number}", self.prefix);
            match send(node, "POST /v1/txn", &id, transaction(&keys, number).as_bytes()) {
                Some(response) if response.status < 500 => {
                    assert!(has_succeeded(&response.body), "{response:?}");
                    self.ledger().transactions[client] = number;
                }
                _ => std::thread::sleep(RETRY_PAUSE),
            }
        }
    }

    fn run_pushes(&self, client: usize, node: SocketAddr) {
        let prefix = &self.prefix;
        let commands = format!(
            "MULTI\r\nRPUSH {prefix}/queue{client} job\r\nINCR {prefix}/count{client}\r\n\
             EXEC\r\nQUIT\r\n"
        );
        for _ in self.attempts() {
            self.ledger().queues[client].sent += 1;
            match last_integer(node, &commands) {
                Some(count) => self.ledger().queues[client].acknowledged = count,
                None => std::thread::sleep(RETRY_PAUSE),
            }
        }
    }
}

fn keys_of(prefix: &str, client: usize) -> Vec<String> {
    (0..KEYS_PER_CLIENT).map(|key| format!("{prefix}/{client}/{key}")).collect()
}

/// Writes `number` to all keys, if they have the one before.
fn transaction(keys: &[String], number: u64) -> String {
    let pair = |key, number: u64| json!({"key": key, "value": number.to_string()});
    let checks = keys.iter().filter(|_| number > 1).map(|key| pair(key, number - 1));
    let puts = keys.iter().map(|key| json!({"put": pair(key, number)}));
    json!({"if": Vec::from_iter(checks), "then": Vec::from_iter(puts)}).to_string()
}

fn has_succeeded(body: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(body).expect("JSON")["succeeded"] == true
}

/// Unlike [`Redis`], this tolerates errors and a dead node.
fn last_integer(node: SocketAddr, commands: &str) -> Option<i64> {
    let mut stream = TcpStream::connect(node).ok()?;
    stream.set_read_timeout(Some(WAIT_MAX)).ok()?;
    stream.write_all(commands.as_bytes()).ok()?;
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    lines.filter_map(|line| line.strip_prefix(':')?.parse().ok()).last()
}
