//! Clients that write, and record which value each key must have.
//!
//! Each client has its own keys, so it knows their values. If the outcome of a write is unknown,
//! the client does not write that key again. The keys of a client are usually in one slot, so its
//! gaps are those of one shard, also while shards split and merge.

use super::Failures;
use crate::check::values::{Expected, ExpectedKeys};
use crate::node_client::{NodeClient, WriteError};
use crate::report::Summary;
use flotilla_api::Token;
use flotilla_local_cluster::polling::wait_for;
use flotilla_types::{Key, Outcome, Rng, SLOT_COUNT};
use serde::Serialize;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Debug)]
pub struct Load {
    /// Prefix of all keys. Writers of the same cluster need different names.
    pub name: String,
    /// A client uses one node until a request fails.
    pub addresses: Vec<SocketAddr>,
    pub token: Option<Token>,
    pub clients: usize,
    pub spread: Spread,
    /// Keys that each client overwrites in turn. 0: each write has its own key.
    pub keys_per_client: u64,
    pub think_time: Duration,
    pub timeout: Duration,
    pub value_bytes: usize,
    /// Real data at the start of the values. Random bytes extend it to `value_bytes`.
    pub values: Rc<[Vec<u8>]>,
    /// Read each key after its write.
    pub reads: bool,
}

/// The slots of the keys.
#[derive(Clone, Copy, Debug)]
pub enum Spread {
    /// At equal distances, so that each shard has clients.
    SlotPerClient,
    AllSlots,
    OneSlot(u16),
}

/// Client, key, and number of writes to that key whose outcome is unknown.
type KeyName = (u32, u64, u32);

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    time: Duration,
    client: u32,
    is_read: bool,
    is_served: bool,
}

pub struct Writers {
    shared: Rc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    load: Load,
    /// The hash tag of each client, with its braces, or an empty string.
    tags: Vec<String>,
    addresses: RefCell<Vec<SocketAddr>>,
    stop: Cell<bool>,
    expected: RefCell<HashMap<KeyName, Expected>>,
    samples: RefCell<Vec<Sample>>,
    acknowledged: Cell<u64>,
    failures: Failures,
    faults: RefCell<Vec<String>>,
}

/// Measurements of one period.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Period {
    pub reads_per_s: f64,
    pub writes_per_s: f64,
    pub read_ms: Summary,
    pub write_ms: Summary,
    pub failed: usize,
}

#[derive(Debug)]
pub struct Written {
    pub acknowledged: u64,
    /// Failed requests by reason.
    pub failures: BTreeMap<String, u64>,
    pub expected: ExpectedKeys,
    /// Reads of wrong or old values, and errors without their headers.
    pub faults: Vec<String>,
}

impl Load {
    /// Each client sends at most 50 writes per second.
    pub fn new(addresses: Vec<SocketAddr>) -> Load {
        Load {
            name: "w".into(),
            addresses,
            token: None,
            clients: 64,
            spread: Spread::SlotPerClient,
            keys_per_client: 0,
            think_time: Duration::from_millis(20),
            timeout: Duration::from_secs(10),
            value_bytes: 100,
            values: [].into(),
            reads: false,
        }
    }

    fn value(&self, (client, number, attempt): KeyName, version: u64) -> Vec<u8> {
        let mut value =
            format!("{}/{client}/{number}/{attempt}/{version};", self.name).into_bytes();
        if !self.values.is_empty() {
            value.extend(
                &self.values
                    [(number as usize * self.clients + client as usize) % self.values.len()],
            );
        }
        // Random, so that the store cannot compress it.
        let mut rng = Rng::new((u64::from(client) << 40) ^ (number << 8) ^ version);
        let bytes = self.value_bytes.max(value.len());
        while value.len() < bytes {
            value.extend(rng.next_u64().to_le_bytes());
        }
        value.truncate(bytes);
        value
    }

    fn slot(&self, client: usize) -> Option<u16> {
        match self.spread {
            Spread::SlotPerClient => {
                Some(((2 * client + 1) * SLOT_COUNT as usize / (2 * self.clients)) as u16)
            }
            Spread::AllSlots => None,
            Spread::OneSlot(slot) => Some(slot),
        }
    }

    /// Writes at least this many keys in all slots, as fast as possible.
    pub async fn fill(self, keys: u64, time_max: Duration) -> anyhow::Result<Written> {
        let writers = Writers::start(Load {
            spread: Spread::AllSlots,
            keys_per_client: 0,
            think_time: Duration::ZERO,
            ..self
        });
        wait_for("enough written keys", time_max, async || writers.acknowledged() >= keys).await?;
        Ok(writers.stop().await)
    }
}

impl Writers {
    /// Must be called inside a `LocalSet`.
    pub fn start(load: Load) -> Writers {
        let shared = Rc::new(Shared {
            tags: (0..load.clients).map(|client| load.slot(client).map_or_default(tag)).collect(),
            addresses: RefCell::new(load.addresses.clone()),
            stop: Cell::default(),
            expected: RefCell::default(),
            samples: RefCell::default(),
            acknowledged: Cell::default(),
            failures: Failures::default(),
            faults: RefCell::default(),
            load,
        });
        let mut tasks = JoinSet::new();
        (0..shared.load.clients as u32)
            .for_each(|client| _ = tasks.spawn_local(run(Rc::clone(&shared), client)));
        Writers { tasks, shared }
    }

    /// From now on, sends requests only to these nodes.
    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.shared.addresses.replace(addresses);
    }

    pub fn acknowledged(&self) -> u64 {
        self.shared.acknowledged.get()
    }

    /// Failed requests by reason.
    pub fn failures(&self) -> BTreeMap<String, u64> {
        self.shared.failures.counts()
    }

    pub fn load(&self) -> &Load {
        &self.shared.load
    }

    /// The longest time without an acknowledged write of each client, in milliseconds.
    pub fn gaps_ms(&self, from: Instant, to: Instant) -> Vec<f64> {
        gaps_ms(&self.shared.samples.borrow(), self.load().clients, from, to)
    }

    /// The clients that write only to slots from the first to the last.
    pub fn clients_in(&self, [first, last]: [u16; 2]) -> impl Iterator<Item = usize> {
        (0..self.load().clients).filter(move |client| {
            self.load().slot(*client).is_some_and(|slot| (first..=last).contains(&slot))
        })
    }

    /// Whether a write of each client was acknowledged since then.
    pub fn are_served_since(&self, since: Instant) -> bool {
        let all_ms = since.elapsed().as_secs_f64() * 1e3;
        self.gaps_ms(since, Instant::now()).into_iter().all(|gap| gap < all_ms)
    }

    pub fn period(&self, from: Instant, to: Instant) -> Period {
        let samples = self.shared.samples.borrow();
        let within = &samples[samples.partition_point(|sample| sample.at < from)
            ..samples.partition_point(|sample| sample.at <= to)];
        let seconds = (to - from).as_secs_f64();
        let ms = |is_read| {
            let served =
                within.iter().filter(move |sample| sample.is_served && sample.is_read == is_read);
            Summary::of(served.map(|sample| sample.time.as_secs_f64() * 1e3))
        };
        let (read_ms, write_ms) = (ms(true), ms(false));
        let rate = |summary: Summary| (summary.count as f64 / seconds).round();
        let failed = within.iter().filter(|sample| !sample.is_served).count();
        Period {
            reads_per_s: rate(read_ms),
            writes_per_s: rate(write_ms),
            read_ms,
            write_ms,
            failed,
        }
    }

    /// Waits for the requests in flight.
    pub async fn stop(self) -> Written {
        self.shared.stop.set(true);
        self.tasks.join_all().await;
        let shared = &*self.shared;
        let expected = shared
            .expected
            .take()
            .into_iter()
            .map(|(name, expected)| (shared.key(name), expected))
            .collect();
        Written {
            acknowledged: shared.acknowledged.get(),
            failures: shared.failures.counts(),
            expected,
            faults: shared.faults.take(),
        }
    }
}

impl Shared {
    fn key(&self, (client, number, attempt): KeyName) -> Vec<u8> {
        let tag = &self.tags[client as usize];
        format!("{}{client}{tag}/{number}/{attempt}", self.load.name).into_bytes()
    }

    fn address(&self, turn: usize) -> SocketAddr {
        let addresses = self.addresses.borrow();
        addresses[turn % addresses.len()]
    }

    fn record(&self, client: u32, is_read: bool, sent: Instant, failure: Option<String>) {
        let at = Instant::now();
        self.samples.borrow_mut().push(Sample {
            at,
            time: at - sent,
            client,
            is_read,
            is_served: failure.is_none(),
        });
        if let Some(failure) = failure {
            self.failures.add(failure);
        }
    }

    async fn write(
        &self,
        node: &mut NodeClient,
        name: KeyName,
        version: u64,
    ) -> Result<(), Outcome> {
        let (key, value, sent) = (self.key(name), self.load.value(name, version), Instant::now());
        let result = node.put(&key, &value).await;
        let before = self.expected.borrow().get(&name).copied().unwrap_or(Expected::ABSENT);
        let expected = match &result {
            Ok(()) => Expected::value(&value),
            Err(WriteError { outcome: Outcome::NotApplied, .. }) => before,
            Err(WriteError { outcome: Outcome::Unknown, .. }) => before.or(&value),
        };
        self.expected.borrow_mut().insert(name, expected);
        self.acknowledged.set(self.acknowledged.get() + u64::from(result.is_ok()));
        let failure = result
            .as_ref()
            .err()
            .map(|error| format!("write: {:?} ({})", error.outcome, error.reason));
        self.record(name.0, false, sent, failure);
        result.map_err(|error| error.outcome)
    }

    async fn read(&self, node: &mut NodeClient, name: KeyName) -> bool {
        let (key, sent) = (self.key(name), Instant::now());
        let found = node.get(&key).await;
        self.record(name.0, true, sent, found.as_ref().err().map(|error| format!("read: {error}")));
        if let Ok(found) = &found
            && !self.expected.borrow()[&name].allows(found.as_deref())
        {
            self.faults.borrow_mut().push(format!(
                "{} has another value than the acknowledged one",
                key.escape_ascii()
            ));
        }
        found.is_ok()
    }
}

async fn run(shared: Rc<Shared>, client: u32) {
    let load = &shared.load;
    let mut turn = client as usize;
    let mut address = shared.address(turn);
    let mut node = NodeClient::new(address, load.timeout).with_token(load.token.clone());
    let mut attempts = HashMap::<u64, u32>::new();
    for round in 0u64.. {
        if shared.stop.get() {
            break;
        }
        let number = if load.keys_per_client == 0 { round } else { round % load.keys_per_client };
        let name = (client, number, attempts.get(&number).copied().unwrap_or(0));
        let result = shared.write(&mut node, name, round).await;
        if result == Err(Outcome::Unknown) && load.keys_per_client > 0 {
            *attempts.entry(number).or_default() += 1;
        }
        tokio::time::sleep(load.think_time).await;
        let mut is_served = result.is_ok();
        if is_served && load.reads {
            is_served = shared.read(&mut node, name).await;
            tokio::time::sleep(load.think_time).await;
        }
        if !is_served || !shared.addresses.borrow().contains(&address) {
            turn += 1;
            address = shared.address(turn);
            node.set_address(address);
        }
        if !is_served {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
    if node.incomplete_errors > 0 {
        shared
            .faults
            .borrow_mut()
            .push(format!("{} error responses lack headers", node.incomplete_errors));
    }
}

fn tag(slot: u16) -> String {
    let mut tags = (0..u32::MAX).map(|number| format!("{{t{number}}}"));
    tags.find(|tag| Key::new(tag.clone()).expect("a short key").slot().0 == slot)
        .expect("each slot has a tag")
}

fn gaps_ms(samples: &[Sample], clients: usize, from: Instant, to: Instant) -> Vec<f64> {
    let (mut last, mut longest) = (vec![from; clients], vec![Duration::ZERO; clients]);
    let within = samples[samples.partition_point(|sample| sample.at < from)..]
        .iter()
        .take_while(|sample| sample.at <= to);
    for write in within.filter(|sample| sample.is_served && !sample.is_read) {
        let client = write.client as usize;
        longest[client] = longest[client].max(write.at - last[client]);
        last[client] = write.at;
    }
    // The last gap of each client ends with the period.
    longest
        .iter()
        .zip(&last)
        .map(|(longest, last)| (*longest).max(to - *last).as_secs_f64() * 1e3)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_extend_to_both_ends_of_the_period() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let ack = |client, ms| Sample {
            at: at(ms),
            time: Duration::ZERO,
            client,
            is_read: false,
            is_served: true,
        };
        // Client 0 pauses, client 1 stops, client 2 is never served.
        let acks = [
            ack(0, 50),
            ack(1, 90),
            ack(0, 110),
            ack(1, 120),
            ack(0, 400),
            ack(0, 450),
            ack(0, 900),
        ];
        assert_eq!(gaps_ms(&acks, 3, at(100), at(500)), [290.0, 380.0, 400.0]);
    }

    #[test]
    fn each_shard_has_a_client() {
        let load = Load { clients: 12, ..Load::new(Vec::new()) };
        for client in 0..load.clients {
            let key = Key::new(format!("w{}/7", tag(load.slot(client).expect("one slot"))))
                .expect("a short key");
            assert_eq!(flotilla_protocol::keyspace::shard_of(&key, 12).0 as usize, client);
        }
    }
}
