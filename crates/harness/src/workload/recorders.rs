//! Clients that record all their requests. They send the same kinds of requests as the clients of
//! the simulator, to a few shared keys: reads, conditional writes, keys that expire, and increments
//! that are sent again with the same `Idempotency-Key`.

use super::Failures;
use crate::check::history::check;
use crate::node_client::NodeClient;
use crate::report::Report;
use flotilla_api::Token;
use flotilla_client::Response;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_protocol::request::Reply;
use flotilla_sim::checkers::durability::Survivors;
use flotilla_sim::checkers::exactly_once::Counters;
use flotilla_sim::clients::history::{Answer, Call, Guard, History, KeyNumber, Moment};
use flotilla_sim::clients::workload::{Workload, WorkloadConfig};
use flotilla_types::{MutationResult, Outcome, Rng, Tag, Version};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const CLIENTS: u32 = 12;
const THINK_TIME: Duration = Duration::from_millis(20);
/// Time in which all nodes must serve all keys after the fault.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(250);

const CONFIG: WorkloadConfig = WorkloadConfig {
    clients: CLIENTS,
    hot_keys: 24,
    cold_keys: 0,
    hot_percent: 100,
    get_percent: 45,
    delete_percent: 15,
    guard_percent: 35,
    think_ms_max: 0,
    timeout_ms: (0, 0),
    increment_percent: 15,
    // Few, so that values expire before they are replaced.
    ttl_percent: 3,
    value_bytes_max: 1_000,
};

pub struct Recorders {
    shared: Rc<Shared>,
    tasks: JoinSet<()>,
}

struct Shared {
    addresses: RefCell<Vec<SocketAddr>>,
    token: Option<Token>,
    timeout: Duration,
    stop: Cell<bool>,
    began: Instant,
    workload: RefCell<Workload>,
    history: RefCell<History>,
    failures: Failures,
    /// Responses that do not fit their request.
    faults: RefCell<Vec<String>>,
    last_success: Cell<Instant>,
    longest_outage: Cell<Duration>,
}

impl Recorders {
    /// Must be called inside a `LocalSet`.
    pub fn start(cluster: &Cluster, timeout: Duration, rng: &mut Rng) -> Recorders {
        let shared = Rc::new(Shared {
            addresses: cluster.addresses().into(),
            token: cluster.token.clone(),
            timeout,
            stop: Cell::default(),
            failures: Failures::default(),
            began: Instant::now(),
            workload: RefCell::new(Workload::new(CONFIG)),
            history: RefCell::default(),
            faults: RefCell::default(),
            last_success: Cell::new(Instant::now()),
            longest_outage: Cell::default(),
        });
        let mut tasks = JoinSet::new();
        (0..CLIENTS)
            .for_each(|client| _ = tasks.spawn_local(Rc::clone(&shared).run(client, rng.fork())));
        Recorders { shared, tasks }
    }

    /// From now on, sends requests only to these nodes.
    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.shared.addresses.replace(addresses);
    }

    /// Reads all keys from these nodes, and checks the history. Keys may expire late by `late_max`.
    pub async fn stop(self, addresses: &[SocketAddr], late_max: Duration, report: &mut Report) {
        self.shared.stop.set(true);
        self.tasks.join_all().await;
        let shared = &*self.shared;
        let keys: BTreeSet<KeyNumber> =
            shared.history.borrow().operations().iter().map(|operation| operation.key).collect();
        let deadline = Instant::now() + RECOVERY_TIME_MAX;
        let (mut survivors, mut counters) = (Survivors::new(), Counters::new());
        for address in addresses {
            let mut node = shared.client(*address);
            for &key in &keys {
                match shared.read_final(&mut node, key, deadline).await {
                    Some(Final::Counter(value)) => {
                        let other = counters.insert(key, value).unwrap_or(value);
                        report.require(
                            value == other,
                            format!(
                                "counter {} is {value} on {address}, and {other} on another node",
                                key.0
                            ),
                        );
                    }
                    Some(Final::Answer(Answer::Value { version, value })) => {
                        _ = survivors.insert(key, (version, value))
                    }
                    Some(Final::Answer(_)) => {}
                    None => report.faults.push(format!(
                        "{address} does not serve key {}, or the key does not expire",
                        key.0
                    )),
                }
            }
        }
        let (history, workload) = (shared.history.borrow(), shared.workload.borrow());
        let operations = history.operations();
        check(operations, &survivors, &counters, late_max, report);
        report.figure("recorded requests", operations.len());
        report.figure("recorded requests that failed", shared.failures.counts());
        report.figure(
            "recorded writes with unknown outcome",
            operations.iter().filter(|one| one.answer == Answer::Unknown).count(),
        );
        report.figure(
            "longest time without a served request, s",
            shared.longest_outage.get().as_secs_f64(),
        );
        report.require(
            operations.iter().any(|operation| workload.is_repeated(operation.call)),
            "no increment was sent twice",
        );
        report.require(keys.iter().any(|key| workload.has_expired(*key)), "no key expired");
        report.add_faults(shared.faults.take());
    }
}

/// A value after the last request.
enum Final {
    Answer(Answer),
    Counter(i64),
}

impl Shared {
    fn client(&self, address: SocketAddr) -> NodeClient {
        NodeClient::new(address, self.timeout).with_token(self.token.clone())
    }

    async fn run(self: Rc<Shared>, client: u32, mut rng: Rng) {
        let pick = |rng: &mut Rng| *rng.pick(&self.addresses.borrow()).expect("there are nodes");
        let mut address = pick(&mut rng);
        let mut node = self.client(address);
        while !self.stop.get() {
            let (key, call) = self.workload.borrow_mut().choose(&mut rng);
            // The HTTP API has no such condition for deletes.
            if call == (Call::Delete { guard: Guard::Absent }) {
                continue;
            }
            let answer = self.send(&mut node, client, key, call).await;
            if !is_served(answer)
                || rng.chance(1, 50)
                || !self.addresses.borrow().contains(&address)
            {
                address = pick(&mut rng);
                node.set_address(address);
            }
            tokio::time::sleep(THINK_TIME).await;
        }
    }

    /// Reads a key until the node serves it, and until an expiring key is absent.
    async fn read_final(
        &self,
        node: &mut NodeClient,
        key: KeyNumber,
        deadline: Instant,
    ) -> Option<Final> {
        loop {
            if Workload::is_counter(key) {
                if let Ok(value) = node.get(Workload::key(key).as_bytes()).await {
                    let count = value
                        .map_or(Some(0), |value| std::str::from_utf8(&value).ok()?.parse().ok());
                    return count.map(Final::Counter);
                }
            } else {
                let answer = self.send(node, u32::MAX, key, Call::Get).await;
                if answer == Answer::Absent || (is_served(answer) && !Workload::is_expiring(key)) {
                    return Some(Final::Answer(answer));
                }
            }
            if Instant::now() > deadline {
                return None;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn send(&self, node: &mut NodeClient, client: u32, key: KeyNumber, call: Call) -> Answer {
        let now = || Moment(self.began.elapsed().as_nanos() as u64);
        let name = String::from_utf8_lossy(Workload::key(key).as_bytes()).into_owned();
        let (method, path, headers, value) = match call {
            Call::Get => ("GET", format!("{name}?"), String::new(), None),
            Call::Put { value, guard } => {
                ("PUT", format!("{name}?"), condition(guard), Some(value))
            }
            Call::PutWithTtl { value, ttl_ms, is_lock } => {
                let guard = if is_lock { Guard::Absent } else { Guard::Always };
                ("PUT", format!("{name}?ttl={ttl_ms}ms&"), condition(guard), Some(value))
            }
            Call::Delete { guard } => ("DELETE", format!("{name}?"), condition(guard), None),
            Call::Increment { id } => {
                ("POST", format!("{name}/incr?"), format!("idempotency-key: {id}\r\n"), None)
            }
        };
        let path = format!("/v1/kv/{path}timeout={}ms", self.timeout.as_millis());
        let body = value.map_or_default(|value| self.workload.borrow().bytes(value));
        let operation = self.history.borrow_mut().invoke(client, key, call, now());
        let response = node.exchange_with(method, &path, &headers, &body).await;
        self.failures.add_if_failed(&response);
        let answer = interpret(&mut self.workload.borrow_mut(), key, call, response)
            .unwrap_or_else(|fault| {
                self.faults.borrow_mut().push(format!("{method} {path}: {fault}"));
                Answer::Unknown
            });
        self.history.borrow_mut().answer(operation, answer, now());
        if is_served(answer) {
            let outage = self.last_success.replace(Instant::now()).elapsed();
            self.longest_outage.set(outage.max(self.longest_outage.get()));
        }
        answer
    }
}

fn is_served(answer: Answer) -> bool {
    !matches!(answer, Answer::NotApplied | Answer::Unknown)
}

fn condition(guard: Guard) -> String {
    match guard {
        Guard::Always => String::new(),
        Guard::Absent => "if-none-match: *\r\n".to_owned(),
        Guard::Present => "if-match: *\r\n".to_owned(),
        Guard::Version(version) => format!("if-match: \"{version}\"\r\n"),
    }
}

/// Translates a response for the checkers. Returns an error if it does not fit the request.
fn interpret(
    workload: &mut Workload,
    key: KeyNumber,
    call: Call,
    response: io::Result<Response>,
) -> Result<Answer, String> {
    let failed = if call == Call::Get { Answer::NotApplied } else { Answer::Unknown };
    let response = match response {
        Ok(response) => response,
        // Nothing was sent.
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            return Ok(Answer::NotApplied);
        }
        Err(_) => return Ok(failed),
    };
    let body: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let fault = || format!("{} {}", response.status, String::from_utf8_lossy(&response.body));
    let version = response.version().map(Version);
    let written = || version.filter(|version| body["version"] == version.0).ok_or_else(fault);
    let reply = match (call, response.status) {
        (_, 408 | 503 | 504) if response.outcome() == Some(Outcome::NotApplied) => {
            return Ok(Answer::NotApplied);
        }
        (_, 408 | 503 | 504) => return Ok(failed),
        (Call::Get, 200) => Reply::Value {
            version: version.ok_or_else(fault)?,
            tag: Tag::STRING,
            value: response.body.clone(),
            expires_at: None,
        },
        (Call::Get, 404) => Reply::Absent,
        (Call::Put { .. } | Call::PutWithTtl { .. }, 200 | 201) => {
            Reply::Written(MutationResult::Put {
                version: written()?,
                created: response.status == 201,
            })
        }
        (Call::Delete { .. }, 200) => Reply::Written(MutationResult::Deleted {
            deleted: body["deleted"].as_bool().ok_or_else(fault)?,
        }),
        (Call::Increment { .. }, 200) => Reply::Written(MutationResult::Incremented {
            value: body["value"].as_i64().ok_or_else(fault)?,
            version: written()?,
        }),
        (_, 412) => Reply::Written(MutationResult::ConditionFailed { present: version }),
        _ => return Err(fault()),
    };
    workload.answer(key, call, &reply)
}
