//! What a connection needs from the server, or from the simulation.

use crate::known_clients::Need;
use crate::{Interruption, Outage, Replies, Session, TrackingStatus, UnreadProbe};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{
    Caller, ClientCommand, Command, Credentials, LocalStore, OperatorCommand, ServerCommand,
};
use flotilla_gateway::{Gateway, Pending};
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::recipient::Ending;
use flotilla_types::{Rights, Space};
use futures_util::future::LocalBoxFuture;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

pub use flotilla_commands::acl::DEFAULT_USER;

/// The error for a connection over the limit. The connection ends with it.
pub const NO_PLACE: &str = "ERR max number of clients reached";

/// The node, on the thread of a connection.
pub trait Node: Gateway {
    /// The local rows that are in memory.
    fn cached_store(&self) -> Box<dyn LocalStore + '_>;
    /// Lets the other tasks of the thread run.
    fn yield_now(&self) -> Pending<()>;
}

/// The wait of a blocked command for its next try.
pub type Turn<'a> = Pin<&'a mut dyn Future<Output = Result<(), Interruption>>>;

/// The socket of a connection.
pub trait Transport {
    fn replies(&mut self) -> &mut Replies;
    /// Waits while too many replies are unsent.
    fn wait_for_room(&mut self) -> LocalBoxFuture<'_, Result<(), TransportError>>;
    /// Waits until all replies are sent.
    fn flush(&mut self) -> LocalBoxFuture<'_, Result<(), TransportError>>;
    /// Sends replies and pushes until the turn comes. `None` if the connection ends first, or is
    /// dismissed.
    fn wait_for<'a>(
        &'a mut self,
        turn: Turn<'a>,
        session: &'a mut Session<'_>,
    ) -> LocalBoxFuture<'a, Result<Option<Result<(), Interruption>>, TransportError>>;
    /// Ready once the client has closed its side.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<()>;
    /// What is known about that close, apart from the time at which it was noticed.
    fn ending(&self) -> Option<Ending> {
        None
    }

    /// Whether bytes have arrived that the connection has not been given yet.
    fn has_input(&mut self) -> bool {
        false
    }

    /// Whether no further command may begin, because of a [`crate::Dismissal`].
    fn is_dismissed(&self) -> bool;

    /// Follows each run of commands. Pending if the connection has run for so long that others must
    /// go first.
    fn poll_proceed(&mut self, _cx: &mut Context<'_>) -> Poll<()> {
        Poll::Ready(())
    }

    /// Reports the input that is not parsed yet, and the memory of an incomplete command.
    fn note_parsed(&mut self, _rest: &[u8], _command_bytes: usize) {}
}

#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    #[error(
        "the pipeline is too long, so this command and all later ones were not run: read replies \
         while sending, or raise --request-bytes-max"
    )]
    BacklogFull,
    #[error("unread replies exceed twice --request-bytes-max")]
    RepliesFull,
    #[error(transparent)]
    Socket(#[from] io::Error),
}

impl dyn Transport + '_ {
    /// Call this after adding replies. While they are small, it allocates nothing.
    pub(crate) async fn make_room(&mut self) -> Result<(), TransportError> {
        if self.replies().counted_bytes() == 0 { Ok(()) } else { self.wait_for_room().await }
    }
}

/// The user of a connection. An error is the reply to the command.
pub trait User {
    /// `None`: the client must authenticate.
    fn rights(&mut self) -> Option<&Rights>;
    /// The user as calls carry it. One who was deleted meanwhile has no rights.
    fn caller(&mut self) -> Arc<Caller>;
    /// `None` before the client authenticates.
    fn known_name(&self) -> Option<&str>;
    fn log_in(&mut self, credentials: &Credentials) -> Result<(), Value>;
    fn log_out(&mut self);
    fn has_failed_too_often(&self) -> bool;
    /// Refuses the command if the client must authenticate.
    fn check_login(&mut self, command: &str) -> Result<(), Value>;
    /// Refuses the command if the user may not run scripts.
    fn check_scripts(&mut self, command: &str) -> Result<(), Value>;
    /// `status` is the one that the HTTP API would log.
    fn audit_with(&self, command: &str, detail: Option<String>, status: u16);

    /// The slow part of a login with a password, if it has one. [`User::log_in`] follows.
    fn check_password(
        &self,
        _credentials: &Credentials,
    ) -> Option<LocalBoxFuture<'_, Result<(), Value>>> {
        None
    }

    fn audit(&self, command: &str, status: u16) {
        self.audit_with(command, None, status);
    }

    /// Whether the client has got [`NO_PLACE`].
    fn is_turned_away(&self) -> bool {
        false
    }

    /// The token or the key that the connection has logged in with.
    fn token(&self) -> Option<TokenHash> {
        None
    }

    fn name(&self) -> &str {
        self.known_name().unwrap_or(DEFAULT_USER)
    }

    /// Audits a refusal, and returns its reply.
    fn refuse(&self, command: &str, status: u16, error: &str) -> Value {
        self.audit(command, status);
        Value::Error(error.to_owned())
    }
}

/// The tools of operators: they answer the commands about the server, and observe all others.
pub trait Tools {
    fn run_client(&mut self, call: ClientCommand) -> Value;
    fn run_server<'a>(
        &'a mut self,
        call: ServerCommand,
        user: &'a mut dyn User,
    ) -> LocalBoxFuture<'a, Value>;
    /// The user has the rights for the call.
    fn run_operator<'a>(
        &'a mut self,
        call: OperatorCommand,
        user: &'a mut dyn User,
    ) -> LocalBoxFuture<'a, Result<Value, Value>>;

    /// Whether the connection has matched its own `CLIENT KILL`.
    fn is_killed(&self) -> bool {
        false
    }

    /// Whether `CLUSTER` describes the nodes. Otherwise it fails, as on a single Redis server.
    fn has_cluster_commands(&self) -> bool {
        true
    }

    /// Whether the library that the client has named has this need.
    fn library_has(&self, _need: Need) -> bool {
        false
    }

    /// Why `PING` must fail. `None` unless the node has `--strict-ping`.
    fn reported_outage(&self) -> Option<Outage> {
        None
    }

    /// The bytes that have arrived behind a command that is about to run alone.
    fn preview(&mut self, _input: &[u8]) {}

    /// For `HELLO`.
    fn is_replica(&self) -> bool {
        false
    }

    /// A command was refused before it ran. `words` may be incomplete.
    fn note_rejection(&self, _words: &[Bytes]) {}

    /// A command has run, and its reply has so many errors.
    fn note_failure(&self, _command: &Command, _errors: u64) {}

    /// A command has passed its checks.
    fn accept(&mut self, _command: &'static Command, _words: &[Bytes], _database: Space) {}

    /// The same for a packed command.
    fn accept_plain(&mut self, _command: &'static Command, _words: &[&[u8]], _database: Space) {}

    /// Begins a run of the oldest accepted commands, with the words of the first one.
    fn begin(&mut self, _first: &[Bytes]) {}

    /// The same for packed commands.
    fn begin_plain(&mut self, _first: &[&[u8]]) {}

    /// Ends a run of so many commands, and returns its time.
    fn end(&mut self, _count: usize) -> Duration {
        Duration::ZERO
    }

    /// Whether the status must be published even if it has not changed.
    fn is_status_old(&self) -> bool {
        false
    }

    /// Updates the line of `CLIENT LIST`.
    fn publish(&self, _status: Status, _user: Option<&str>) {}

    /// The connection has subscribed, and the probe shows its unread messages.
    fn note_subscriber(&mut self, _probe: UnreadProbe) {}

    /// For `RESET`.
    fn reset(&mut self) {}

    /// The next line of `MONITOR`. `None` ends the connection.
    fn poll_push(&mut self, _cx: &mut Context<'_>, _user: &mut dyn User) -> Poll<Option<Value>> {
        Poll::Pending
    }
}

/// A copy of the state of a session.
#[derive(Clone, Copy, Default)]
pub struct Status {
    pub database: u8,
    pub protocol: Protocol,
    /// The commands after `MULTI`.
    pub queued: Option<usize>,
    pub multi_bytes: usize,
    /// Channels, patterns and shard channels.
    pub subscriptions: [usize; 3],
    pub is_blocked: bool,
    pub token: Option<TokenHash>,
    pub tracking: Option<TrackingStatus>,
}
