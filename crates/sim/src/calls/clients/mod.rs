//! The clients of a process. They use the executor's crate as the Redis listener does.

pub(super) mod documents;
pub(super) mod jobs;
pub(super) mod ledger;
pub(super) mod messages;
pub(super) mod rush;

use super::port::Port;
use super::{Calls, PAGES, SCRIPTS};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{CallReply, CallRequest, Caller, ErrorKind, NoReplicas};
use flotilla_executor::{Host, call, call_with_receipt, read};
use flotilla_gateway::Pending;
use flotilla_node::Failure;
use flotilla_redis::Blocked;
use flotilla_types::{Key, Outcome, Rights, Space};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

const THINK_MS_MAX: u64 = 650;

/// The state that the clients of a process share.
pub(super) struct Listener {
    port: Rc<Port>,
    blocked: Blocked,
    /// The keys on which a client is blocked without a timeout.
    pub(super) awaited: RefCell<BTreeSet<Key>>,
}

pub(super) struct Client {
    port: Rc<Port>,
    calls: Rc<Calls>,
    listener: Rc<Listener>,
    caller: Arc<Caller>,
}

type Words = Vec<Bytes>;

fn words(line: &str) -> Words {
    line.split_whitespace().map(|word| word.to_owned().into()).collect()
}

/// `arguments` begins with the number of keys.
fn eval(script: &'static str, arguments: &str) -> Words {
    [vec!["EVAL".into(), script.into()], words(arguments)].concat()
}

fn key(name: &str) -> Key {
    Key::new(name.to_owned()).expect("a key")
}

/// All strings in a reply, in order.
fn strings(value: &Value) -> Vec<&Bytes> {
    match value {
        Value::Bulk(string) => vec![string],
        Value::Array(values) | Value::Set(values) => values.iter().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

/// Whether the writes of a call happened, as far as its client knows.
fn has_happened<T>(result: &Result<T, Outcome>) -> Option<bool> {
    match result {
        Ok(_) => Some(true),
        Err(Outcome::NotApplied) => Some(false),
        Err(Outcome::Unknown) => None,
    }
}

impl Listener {
    pub(super) fn start(port: &Rc<Port>) -> Rc<Listener> {
        let blocked = Blocked::default();
        port.spawn(blocked.clone().watch_keys(port.clone()));
        let listener =
            Rc::new(Listener { port: Rc::clone(port), blocked, awaited: RefCell::default() });
        messages::start(&listener.connect());
        listener
    }

    pub(super) fn connect(self: &Rc<Self>) -> Client {
        let client = self.port.below(u64::MAX);
        Client {
            port: Rc::clone(&self.port),
            calls: Rc::clone(&self.port.calls),
            listener: Rc::clone(self),
            caller: Arc::new(Caller { user: Bytes::new(), rights: Rights::ADMIN, client }),
        }
    }

    pub(super) fn usual_clients(self: &Rc<Self>) -> [Pending<()>; 4] {
        [
            Box::pin(self.connect().repeat(ledger::step)),
            Box::pin(self.connect().repeat(documents::step)),
            Box::pin(self.connect().repeat(jobs::produce)),
            Box::pin(self.connect().repeat(jobs::work)),
        ]
    }
}

impl Client {
    async fn repeat(self, step: impl AsyncFn(&Client)) {
        self.port.sleep_up_to(1_000).await;
        while !self.calls.is_ending.get() {
            step(&self).await;
            self.port.sleep_up_to(THINK_MS_MAX).await;
        }
    }

    fn request(&self, commands: Vec<Words>) -> CallRequest {
        self.calls.sent.update(|count| count + 1);
        CallRequest::from_words(Arc::clone(&self.caller), Space::DEFAULT, Protocol::Resp2, commands)
    }

    /// Runs the commands as one call.
    async fn run(&self, commands: Vec<Words>) -> Result<Vec<Value>, Outcome> {
        let request = self.request(commands);
        let port = &*self.port;
        let reply = if request.is_read_only() {
            let local_store =
                if port.below(2) == 0 { port.local_store() } else { Box::new(NoReplicas) };
            read(port, &*local_store, &port.options.limits, &request, 0).await
        } else {
            call(port, &request).await
        };
        self.values_of(reply)
    }

    /// Runs a pop, or the commands of a `MULTI` that writes.
    async fn run_with_receipt(&self, commands: Vec<Words>) -> Result<Vec<Value>, Outcome> {
        let mut request = self.request(commands);
        self.values_of(call_with_receipt(&*self.port, &mut request, self.receipt_id()).await)
    }

    fn receipt_id(&self) -> u128 {
        self.port.below(u64::MAX).into()
    }

    /// Repeats the call until it is acknowledged.
    async fn insist(&self, commands: Vec<Words>) -> Vec<Value> {
        loop {
            if let Ok(values) = self.run(commands.clone()).await {
                return values;
            }
            self.port.sleep_up_to(THINK_MS_MAX).await;
        }
    }

    fn values_of(&self, reply: Result<CallReply, Failure>) -> Result<Vec<Value>, Outcome> {
        let values = match reply.map_err(|failure| self.outcome_of(&failure))? {
            CallReply::Done(answer) => answer.values,
            refusal => {
                self.calls.fail(SCRIPTS, format!("a call ended with {refusal:?}"));
                return Err(Outcome::NotApplied);
            }
        };
        self.calls.acknowledged.update(|count| count + 1);
        for value in &values {
            if let Value::Error(text) = value
                && !documents::is_expected(value)
            {
                let property = if is_damage(value) { PAGES } else { SCRIPTS };
                self.calls.fail(property, format!("a command failed: {text}"));
                return Err(Outcome::Unknown);
            }
        }
        Ok(values)
    }

    fn outcome_of(&self, failure: &Failure) -> Outcome {
        if is_damage(&Value::error(&failure.detail)) {
            self.calls.fail(PAGES, failure.detail.clone());
        }
        failure.outcome
    }
}

/// Whether an error reports a page that does not match its head.
fn is_damage(error: &Value) -> bool {
    ErrorKind::of(error) == Some(ErrorKind::Damaged)
}
