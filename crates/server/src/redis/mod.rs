//! The Redis listener: one task per connection, on the node's thread. It sends the node the same
//! requests as the HTTP server, and has the same users, certificates and limits.
//! `flotilla_api::redis` has the formats and the table of commands.
//!
//! | Module | Content |
//! |---|---|
//! | `connection`, `stream` | reads commands and writes replies |
//! | `replies`, `backlog` | unsent replies; commands that wait until the client reads them |
//! | `session`, `access` | the state of a connection; users and rights |
//! | `pipeline` | runs consecutive commands together |
//! | `multi` | `MULTI`, `EXEC` and `WATCH` |
//! | `keyspace` | `SCAN`, `KEYS`, `DBSIZE`, `FLUSHALL` |
//! | `info` | `INFO`, `CONFIG`, `CLUSTER` |

mod access;
mod backlog;
mod connection;
mod info;
mod keyspace;
mod metrics;
mod multi;
mod pipeline;
mod replies;
mod session;
mod stream;

pub use metrics::RedisMetrics;

use crate::http::{HttpOptions, set_socket_options};
use crate::listener::bind::Listener;
use crate::metrics::increment;
use crate::runtime::handle::NodeHandle;
use crate::runtime::unread_replies::{Budget, too_many_unread};
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::redis::Value;
use flotilla_node::protocol::keyspace::SlotMap;
use flotilla_node::protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_types::{Operation, OperationResult, Outcome, Rng, Transaction, TransactionResult};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{AbortHandle, JoinSet};

const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// A client that reads none of its replies for this long is disconnected. The shorter time applies
/// if memory for replies is short.
const UNREAD_TIME_MAX: Duration = Duration::from_secs(60);
const CROWDED_UNREAD_TIME_MAX: Duration = Duration::from_secs(1);
/// While memory for replies is short, commands with larger ones are refused.
const CROWDED_REPLY_BYTES_MAX: usize = 16 << 10;
/// Connections over the limit that get a reply at the same time. Further ones are only closed.
const REFUSALS_MAX: usize = 64;
/// The error code of Redis for a disk that it cannot write to.
const DISK_FULL: &str = "MISCONF";

/// The state that all connections share.
struct RedisServer {
    node: NodeHandle,
    /// HOST:PORT.
    advertised: String,
    options: HttpOptions,
    /// Encoded replies that sockets have not taken yet.
    unread: Budget,
    /// Received commands that wait until their clients read.
    backlogs: Budget,
    open: RefCell<BTreeMap<u64, (Rc<Activity>, AbortHandle)>>,
    /// Connections that have yet to authenticate.
    strangers: RefCell<BTreeSet<u64>>,
    /// The number of sweeps so far: a cheap clock.
    sweeps: Cell<u32>,
    is_draining: Cell<bool>,
    /// The number of keys for `INFO`, and the sweep that asked for it.
    keys: Cell<Option<(Option<u64>, u32)>>,
    rng: RefCell<Rng>,
}

/// What a connection waits for, and since which sweep.
type Activity = Cell<(Wait, u32)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Wait {
    /// The node, which has its own timeout.
    Node,
    NextCommand,
    RestOfCommand,
    ClientToRead,
}

enum Submission<F> {
    Sent(Result<F, Failure>),
    /// It writes, so its reply cannot be refused later. Its size is checked first.
    Held(Box<Transaction>),
}

/// Serves until `shutdown` resolves and all commands in flight have ended. Runs inside a
/// `LocalSet`.
pub(crate) async fn serve(
    listener: impl Into<Listener>,
    advertised: String,
    node: NodeHandle,
    options: HttpOptions,
    rng: Rng,
    shutdown: impl Future<Output = ()>,
) {
    let (open, strangers, sweeps, is_draining, keys) = Default::default();
    let unread = Budget::new(options.unread_bytes_max);
    let backlogs = Budget::new(options.unread_bytes_max);
    let server = Rc::new(RedisServer {
        node,
        advertised,
        options,
        unread,
        backlogs,
        open,
        strangers,
        sweeps,
        is_draining,
        keys,
        rng: rng.into(),
    });
    let (mut connections, mut refusals, mut last_id) = (JoinSet::new(), JoinSet::new(), 0);
    let (mut listener, mut shutdown) = (Some(listener.into()), pin!(shutdown));
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    sweeps.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    while listener.is_some() || !connections.is_empty() {
        tokio::select! {
            _ = sweeps.tick() => server.sweep(),
            () = &mut shutdown, if listener.is_some() => {
                listener = None;
                server.is_draining.set(true);
                server.sweep();
            }
            Some(accepted) = async { Some(listener.as_ref()?.accept().await) } => match accepted {
                Ok((socket, _)) if let Some(place) = server.node.admission().connect(server.options.connections_max) => {
                    set_socket_options(&socket);
                    last_id += 1;
                    server.options.redis.accepted.set(last_id);
                    let activity = Rc::new(Cell::new((Wait::NextCommand, 0)));
                    let task = connections.spawn_local(connection::serve(Rc::clone(&server), socket, last_id, Rc::clone(&activity), place));
                    server.register(last_id, activity, task);
                }
                Ok((socket, _)) if refusals.len() < REFUSALS_MAX => _ = refusals.spawn_local(connection::refuse(Rc::clone(&server), socket)),
                Ok(_) => {}
                Err(error) => {
                    // Usually, the process has run out of file descriptors.
                    tracing::warn!(%error, "cannot accept a Redis connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(_) = connections.join_next() => {}
            Some(_) = refusals.join_next() => {}
        }
        server.options.redis.connections.set(connections.len() as u64);
    }
}

impl RedisServer {
    /// Connections without credentials get a quarter of all places. Beyond that, the oldest one is
    /// closed.
    fn register(&self, id: u64, activity: Rc<Activity>, task: AbortHandle) {
        let (mut open, mut strangers) = (self.open.borrow_mut(), self.strangers.borrow_mut());
        if strangers.len() > self.options.connections_max / 4
            && let Some((_, oldest)) = strangers.pop_first().and_then(|id| open.remove(&id))
        {
            oldest.abort();
        }
        strangers.extend(self.options.require_credentials.then_some(id));
        open.insert(id, (activity, task));
    }

    /// Closes stalled connections, so that a command needs no timer.
    fn sweep(&self) {
        self.sweeps.set(self.sweeps.get() + 1);
        let unread_time_max =
            if self.unread.is_crowded() { CROWDED_UNREAD_TIME_MAX } else { UNREAD_TIME_MAX };
        let must_close = |_: &u64, (activity, task): &mut (Rc<Activity>, AbortHandle)| {
            let (wait, since) = activity.get();
            let waited = SWEEP_INTERVAL * (self.sweeps.get() - since);
            task.is_finished()
                || match wait {
                    Wait::Node => false,
                    Wait::NextCommand => self.is_draining.get(),
                    Wait::RestOfCommand => {
                        self.is_draining.get() || waited > self.options.body_timeout
                    }
                    Wait::ClientToRead => waited > unread_time_max,
                }
        };
        for (id, (activity, task)) in self.open.borrow_mut().extract_if(.., must_close) {
            if activity.get().0 == Wait::ClientToRead && !task.is_finished() {
                let seconds = unread_time_max.as_secs();
                tracing::warn!(id, "closing a Redis connection: it read no reply for {seconds} s");
            }
            task.abort();
            self.strangers.borrow_mut().remove(&id);
        }
    }

    fn slots(&self) -> Arc<SlotMap> {
        self.node.with_node(|node| Arc::clone(node.slots()))
    }

    /// Passes a request to the node at once, not when the future is polled, unless it is
    /// [`Submission::Held`]. A failure becomes an error reply.
    fn request(&self, request: Request) -> impl Future<Output = Result<Reply, Value>> {
        let is_read = !request.may_change_something();
        let submission = match request {
            Request::Transaction(transaction)
                if !is_read && self.unread.is_crowded() && transaction.has_gets() =>
            {
                Submission::Held(transaction)
            }
            request => Submission::Sent(self.submit(request)),
        };
        async move {
            let reply = match submission {
                Submission::Sent(reply) => reply,
                Submission::Held(transaction) => Box::pin(self.check_reply_size(&transaction))
                    .await
                    .and_then(|()| self.submit(Request::Transaction(transaction))),
            };
            match reply.map_err(|failure| self.failure_reply(failure))?.await {
                Reply::Failed(failure) => Err(self.failure_reply(failure)),
                reply
                    if is_read
                        && self.unread.is_crowded()
                        && reply.value_bytes() > CROWDED_REPLY_BYTES_MAX =>
                {
                    Err(self.failure_reply(too_many_unread()))
                }
                reply => Ok(reply),
            }
        }
    }

    fn submit(&self, request: Request) -> Result<impl Future<Output = Reply> + use<>, Failure> {
        let permit = self.node.0.admission.admit_bytes(request.bytes())?;
        Ok(self.node.request(request, Some(permit), TIMEOUT_DEFAULT))
    }

    /// Refuses a transaction whose gets would return large values.
    async fn check_reply_size(&self, transaction: &Transaction) -> Result<(), Failure> {
        let gets = transaction.operations().filter(|operation| operation.is_get());
        let heads = gets.map(|get| Operation::Head(get.key().clone())).collect();
        let results = match self.submit(pipeline::request_of(heads))?.await {
            Reply::Transaction(result) => result.results,
            Reply::Failed(failure) => return Err(failure),
            _ => return Err(too_many_unread()),
        };
        let length = |result: &OperationResult| match result {
            OperationResult::Head(head) => head.value_bytes as usize,
            _ => 0,
        };
        let bytes: usize = results.iter().map(length).sum();
        if bytes > CROWDED_REPLY_BYTES_MAX { Err(too_many_unread()) } else { Ok(()) }
    }

    async fn transact(&self, transaction: Transaction) -> Result<TransactionResult, Value> {
        let (bytes, limit) = (transaction.data_bytes(), self.data_bytes_max());
        if bytes > limit {
            return Err(Value::error(format_args!(
                "the keys and values have {bytes} bytes: the limit is {limit}"
            )));
        }
        self.request(Request::Transaction(Box::new(transaction))).await.and_then(result_of)
    }

    fn data_bytes_max(&self) -> usize {
        Transaction::data_bytes_max(self.options.value_bytes_max)
    }

    /// Clients repeat commands after `CLUSTERDOWN` and `TRYAGAIN`, so these mean that nothing was
    /// applied.
    fn failure_reply(&self, Failure { reason, outcome, detail }: Failure) -> Value {
        increment(&self.options.redis.failures);
        let code = match reason {
            _ if outcome == Outcome::Unknown => "ERR outcome unknown:",
            FailureReason::NoQuorum
            | FailureReason::NotLeader
            | FailureReason::Moved(_)
            | FailureReason::ShuttingDown => "CLUSTERDOWN",
            FailureReason::Overloaded | FailureReason::Locked | FailureReason::Timeout => {
                "TRYAGAIN"
            }
            FailureReason::Restoring | FailureReason::Restored(_) => "LOADING",
            FailureReason::DiskFull => DISK_FULL,
            FailureReason::Damaged | FailureReason::TooLarge | FailureReason::Forbidden => "ERR",
        };
        Value::Error(format!("{code} {detail}"))
    }
}

/// The reply to a get, a write or a transaction.
fn result_of(reply: Reply) -> Result<TransactionResult, Value> {
    let result = match reply {
        Reply::Transaction(result) => return Ok(result),
        Reply::Value { version, value, expires_at } => {
            OperationResult::Value { version, value, expires_at }
        }
        Reply::Absent => OperationResult::Absent,
        Reply::Written(result) => OperationResult::Written(result),
        _ => return Err(unexpected()),
    };
    Ok(TransactionResult { succeeded: true, results: vec![result] })
}

fn unexpected() -> Value {
    Value::error("outcome unknown: the node answered a different request, which is a bug")
}
