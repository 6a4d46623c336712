//! Clients that send the transactions of the simulator's bank to `/v1/txn`. Their history must be
//! strictly serializable.

use super::Failures;
use crate::node_client::NodeClient;
use crate::report::{Report, Summary};
use flotilla_api::Token;
use flotilla_client::Response;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_sim::clients::bank::Bank;
use flotilla_sim::clients::history::Moment;
use flotilla_types::{
    Change, Check, Expected, MutationResult, Operation, OperationResult, Outcome, Rng, Tag,
    Transaction, TransactionResult, Version,
};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const THINK_TIME: Duration = Duration::from_millis(40);
const TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Time in which a key must be served after the fault.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(60);

pub struct Tellers {
    shared: Rc<Shared>,
    tasks: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    addresses: RefCell<Vec<SocketAddr>>,
    token: Option<Token>,
    timeout: Duration,
    stop: Cell<bool>,
    bank: RefCell<Bank>,
    times_ms: RefCell<Vec<f64>>,
    failures: Failures,
    faults: RefCell<Vec<String>>,
}

impl Tellers {
    /// Must be called inside a `LocalSet`.
    pub fn start(count: usize, cluster: &Cluster, timeout: Duration, rng: &mut Rng) -> Tellers {
        let shared = Rc::new(Shared {
            addresses: cluster.addresses().into(),
            token: cluster.token.clone(),
            timeout: timeout.max(TIMEOUT_MIN),
            ..Shared::default()
        });
        let (mut tasks, began) = (JoinSet::new(), Instant::now());
        (0..count).for_each(|_| _ = tasks.spawn_local(Rc::clone(&shared).run(began, rng.fork())));
        Tellers { shared, tasks }
    }

    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        self.shared.addresses.replace(addresses);
    }

    /// Reads all accounts from this node, and checks the history.
    pub async fn stop(self, address: SocketAddr, report: &mut Report) {
        self.shared.stop.set(true);
        if self.tasks.join_all().await.is_empty() {
            return;
        }
        let (bank, mut node, mut values) =
            (self.shared.bank.take(), self.shared.client(address), BTreeMap::new());
        for key in bank.keys() {
            let read = async || {
                node.get(key.as_bytes())
                    .await
                    .map(|value| values.insert(key.clone(), value.unwrap_or_default().into()))
                    .is_ok()
            };
            if let Err(error) = wait_for("an account", RECOVERY_TIME_MAX, read).await {
                return report.faults.push(format!("{key}: {error}"));
            }
        }
        report.figure("time of transactions, ms", Summary::of(self.shared.times_ms.take()));
        report.figure("transactions that failed", self.shared.failures.counts());
        let verdict = format!("{} wrote, strictly serializable", bank.committed());
        report
            .case("transactions", bank.check(values).map(|()| verdict).map_err(anyhow::Error::msg));
        report.require(bank.committed() > 0, "no transaction was committed");
        report.add_faults(self.shared.faults.take());
    }
}

impl Shared {
    fn client(&self, address: SocketAddr) -> NodeClient {
        NodeClient::new(address, self.timeout).with_token(self.token.clone())
    }

    async fn run(self: Rc<Shared>, began: Instant, mut rng: Rng) {
        let now = || Moment(began.elapsed().as_nanos() as u64);
        let pick = |rng: &mut Rng| *rng.pick(&self.addresses.borrow()).expect("there are nodes");
        let mut address = pick(&mut rng);
        let (mut node, path) =
            (self.client(address), format!("/v1/txn?timeout={}ms", self.timeout.as_millis()));
        while !self.stop.get() {
            let (order, sent) =
                (self.bank.borrow_mut().choose_transaction(true, now(), &mut rng), Instant::now());
            let transaction = order.request.transaction().expect("it is one");
            let headers = transaction
                .request_id
                .map_or_else(String::new, |id| format!("idempotency-key: {id}\r\n"));
            let response = node
                .exchange_with("POST", &path, &headers, body_of(transaction).to_string().as_bytes())
                .await;
            self.failures.add_if_failed(&response);
            let reply = response.ok().map(|response| reply_of(&response));
            self.times_ms.borrow_mut().push(sent.elapsed().as_secs_f64() * 1e3);
            self.faults.borrow_mut().extend(
                self.bank
                    .borrow_mut()
                    .answer(order, reply.as_ref(), 1, now())
                    .err()
                    .map(|fault| fault.to_string()),
            );
            let has_failed = !matches!(reply, Some(Reply::Transaction(_)));
            if has_failed || rng.chance(1, 50) || !self.addresses.borrow().contains(&address) {
                address = pick(&mut rng);
                node.set_address(address);
            }
            tokio::time::sleep(THINK_TIME).await;
        }
    }
}

fn body_of(transaction: &Transaction) -> Value {
    let condition = |Check { key, expected }: &Check| match expected {
        Expected::AbsentSince(_) => unreachable!("the HTTP API has no such check"),
        Expected::Exists(exists) => json!({"key": key.to_string(), "exists": exists}),
        Expected::Version(version) => json!({"key": key.to_string(), "version": version.0}),
        Expected::Value(value) => {
            json!({"key": key.to_string(), "value": String::from_utf8_lossy(value)})
        }
    };
    let operation =
        |operation: &Operation| match operation.mutation().map(|mutation| &mutation.change) {
            Some(Change::Put { value, .. }) => {
                let value = String::from_utf8_lossy(value);
                json!({"put": {"key": operation.key().to_string(), "value": value}})
            }
            _ => json!({"get": {"key": operation.key().to_string()}}),
        };
    let branch = |succeeded| transaction.branch(succeeded).iter().map(operation).collect::<Value>();
    let conditions: Value = transaction.checks.iter().map(condition).collect();
    json!({"if": conditions, "then": branch(true), "else": branch(false)})
}

fn reply_of(response: &Response) -> Reply {
    let body: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let result = |result: &Value| match (
        result["version"].as_u64().map(Version),
        result["value"].as_str(),
    ) {
        (Some(version), Some(value)) => OperationResult::Value {
            version,
            tag: Tag::STRING,
            value: value.to_owned().into(),
            expires_at: None,
        },
        (Some(version), None) => OperationResult::Written(MutationResult::Put {
            version,
            created: result["status"] == 201,
        }),
        (None, _) => OperationResult::Absent,
    };
    match body["results"].as_array() {
        Some(results) => Reply::Transaction(TransactionResult {
            succeeded: body["succeeded"] == true,
            results: results.iter().map(result).collect(),
        }),
        None => Reply::Failed(Failure::new(
            FailureReason::Timeout,
            response.outcome().unwrap_or(Outcome::Unknown),
            "",
        )),
    }
}
