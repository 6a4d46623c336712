//! The state of a connection, and the commands that change it. It exists only in this listener.

use super::access::Access;
use super::multi::{Multi, set_if_absent};
use super::operator::{self, Listed, Observer, Status};
use super::pubsub::Subscriptions;
use super::requests::unexpected;
use super::transport::Transport;
use super::{RedisServer, info, keyspace, pubsub, script_cache};
use crate::listener::clients::Client;
use bytes::Bytes;
use flotilla_api::redis::{Frame, Protocol, Value};
use flotilla_commands::{
    Blocking, Call, CallRequest, Command, ConnectionCall, KeyspaceCall, Limits, Plan, PubSubCall,
    ServerCall, SubscriptionKind,
};
use flotilla_node::protocol::access::TokenHash;
use flotilla_types::{Space, Transaction};
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::task::{Context, Poll};
use std::time::Instant;

pub(super) struct Session<'a> {
    pub(super) access: Access<'a>,
    pub(super) multi: Multi,
    pub(super) subscriptions: Subscriptions,
    pub(super) protocol: Protocol,
    pub(super) database: Space,
    /// The connection closes after the replies so far.
    pub(super) has_ended: bool,
    pub(super) server: &'a RedisServer,
    pub(super) id: u64,
    pub(super) observer: Observer<'a>,
}

/// A checked command.
pub(super) struct Accepted {
    pub(super) call: Call,
    /// Executors get these, and parse them again.
    pub(super) words: Vec<Bytes>,
}

#[derive(Clone, Copy)]
pub(super) struct Addresses {
    pub(super) client: SocketAddr,
    pub(super) listener: SocketAddr,
    pub(super) descriptor: RawFd,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        server: &'a RedisServer,
        client: &'a Client,
        listed: Listed<'a>,
        client_key: Option<TokenHash>,
    ) -> Session<'a> {
        Session {
            access: Access::new(server, client, listed.address().ip(), client_key),
            multi: Multi::default(),
            subscriptions: Subscriptions::default(),
            protocol: Protocol::default(),
            database: Space::DEFAULT,
            has_ended: false,
            server,
            id: listed.id(),
            observer: Observer::new(server, listed),
        }
    }

    /// Checks and parses a command. After `MULTI`, it queues the command.
    pub(super) fn accept(&mut self, frame: Frame, limits: Limits) -> Accepted {
        self.server.metrics.commands.increment();
        let (name, mut error) = match frame {
            Frame::Command(mut words) => match self.parse(&words, limits) {
                Ok(call) => return Accepted { call, words },
                Err(error) => (words.swap_remove(0), error),
            },
            Frame::Discarded(name, error) => (name, error),
            Frame::Invalid(error) => {
                self.has_ended = true;
                (Bytes::new(), error)
            }
        };
        match &name.to_ascii_lowercase()[..] {
            b"exec" => {
                self.multi = Multi::default();
                error = exec_abort(error);
            }
            b"watch" => self.multi.note_failed_watch(),
            // A website can make a browser send HTTP to this port. The lines of its body must not
            // run.
            b"post" | b"host:" => self.has_ended = true,
            _ => {}
        }
        if self.multi.is_open() {
            self.multi.abandon(Value::Error(
                "EXECABORT Transaction discarded because of previous errors.".to_owned(),
            ));
        }
        Accepted { call: Call::Reply(error), words: Vec::new() }
    }

    fn parse(&mut self, words: &[Bytes], limits: Limits) -> Result<Call, Value> {
        let command = Command::find(words)?;
        if !command.is_public() {
            self.access.check_user(command.name)?;
        }
        let database = self.multi.database().unwrap_or(self.database);
        let mut call = command.parse(words, limits, database);
        if command.name == "watch" && matches!(call, Call::Reply(_)) {
            self.multi.note_failed_watch();
        }
        self.access.check_call(command.name, command, words, &call)?;
        self.server.check_format_level(&call)?;
        if self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty() {
            call = pubsub::restrict(command, words, call)?;
        }
        self.count(command, &call);
        self.observer.accept(command, words, database);
        if !self.multi.is_open() || command.skips_queue() {
            if matches!(call, Call::Execute)
                && let Some(blocking) = Blocking::parse(command, words, limits, self.database)
            {
                return Ok(Call::Block(Box::new(blocking)));
            }
            return Ok(call);
        }
        self.multi.queue(command, words, call, self.server)?;
        Ok(Call::Reply(Value::Status("QUEUED")))
    }

    fn count(&self, command: &Command, call: &Call) {
        let is_read = match call.operations() {
            [] if matches!(call, Call::Execute) => command.is_read_only(),
            [] => return,
            operations => operations.iter().all(|operation| operation.mutation().is_none()),
        };
        let metrics = &self.server.metrics;
        if is_read { metrics.reads.increment() } else { metrics.writes.increment() }
    }

    /// A call with the user, the database and the protocol of this connection.
    pub(super) fn call_of(&mut self, commands: Vec<Vec<Bytes>>) -> CallRequest {
        CallRequest::new(self.access.caller(), self.database, self.protocol, commands)
    }

    /// The next message that is not a reply. `None` ends the connection.
    pub(super) fn poll_push(&mut self, cx: &mut Context<'_>) -> Poll<Option<Value>> {
        if let Poll::Ready(line) = self.observer.poll_push(cx, &mut self.access) {
            return Poll::Ready(line);
        }
        self.subscriptions.poll_push(cx, &mut self.access, &self.server.unread)
    }

    /// Runs a command that is not part of a pipeline, and appends its reply.
    pub(super) async fn answer(&mut self, call: Call, transport: &mut Transport<'_>) {
        let calls = match call {
            Call::Exec => match self.exec().await {
                Ok(Some(calls)) => {
                    transport.replies.begin_array(calls.len());
                    calls
                }
                Ok(None) => vec![Call::Reply(Value::NullArray)],
                Err(error) => vec![Call::Reply(error)],
            },
            Call::PubSub(PubSubCall::Unsubscribe(..)) => {
                self.push_arrived(&mut transport.replies);
                vec![call]
            }
            call => vec![call],
        };
        for call in calls {
            let reply = match call {
                Call::PubSub(call) => match self.run_pubsub(call, &mut transport.replies).await {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                call => self.run(call).await.unwrap_or_else(|error| error),
            };
            transport.replies.push(reply, self.protocol);
        }
    }

    async fn run(&mut self, call: Call) -> Result<Value, Value> {
        let server = self.server;
        let began = Instant::now();
        let reply = match call {
            Call::Keys(Plan { operations, shape }) => server
                .transact(Transaction::of(operations))
                .await
                .map(|result| server.reply(shape, &result.results)),
            Call::SetIfAbsent(puts) => set_if_absent(puts, server).await,
            Call::Watch(heads) => self
                .multi
                .watch(heads, server)
                .await
                .inspect_err(|_| self.multi.note_failed_watch()),
            Call::Keyspace(call) => {
                let is_flush = matches!(call, KeyspaceCall::FlushAll | KeyspaceCall::FlushDatabase);
                let reply = keyspace::run(call, self.database, server).await;
                if is_flush {
                    // Alerts on the audit log know both commands by this name.
                    self.access.audit("flushall", if reply.is_ok() { 200 } else { 503 });
                }
                reply
            }
            Call::ScriptCache(call) => script_cache::run(call, &self.access, server).await,
            Call::Operator(call) => return operator::run(call, self).await,
            Call::Server(ServerCall::Info(ref sections)) if self.access.may_count_keys() => {
                operator::statistics::count_keys(sections, server).await;
                return self.run_here(call);
            }
            call => return self.run_here(call),
        };
        server.metrics.durations.record(began.elapsed());
        reply
    }

    /// See [`Multi::exec`].
    async fn exec(&mut self) -> Result<Option<Vec<Call>>, Value> {
        let began = Instant::now();
        let multi = self.multi.end("EXEC")?;
        // The rights may have changed since the commands were queued.
        for queued in multi.queued() {
            self.access
                .check_call("exec", queued.command, &queued.words, &queued.call)
                .map_err(exec_abort)?;
        }
        let calls = multi.exec(self).await;
        self.server.metrics.durations.record(began.elapsed());
        calls
    }

    /// Runs a call without keys.
    fn run_here(&mut self, call: Call) -> Result<Value, Value> {
        match call {
            Call::Reply(reply) => Ok(reply),
            Call::Server(call) => Ok(info::run(call, self.access.may_count_keys(), self.server)),
            Call::Connection(_) if self.access.has_failed_too_often() => {
                Err(Value::error("too many wrong passwords"))
            }
            Call::Connection(call) => self
                .change(call)
                .inspect_err(|_| self.has_ended = self.access.has_failed_too_often()),
            _ => Err(unexpected()),
        }
    }

    fn change(&mut self, call: ConnectionCall) -> Result<Value, Value> {
        match call {
            ConnectionCall::Hello { protocol, credentials, name } => {
                if let Some(credentials) = &credentials {
                    self.access.log_in(credentials)?;
                }
                self.access.check_user("hello")?;
                self.protocol = protocol.unwrap_or(self.protocol);
                if let Some(name) = name {
                    self.observer.listed.details().name = name;
                }
                return Ok(info::hello(self.protocol, self.id));
            }
            ConnectionCall::Auth(credentials) => self.access.log_in(&credentials)?,
            ConnectionCall::Select(database) => self.database = database,
            ConnectionCall::Quit => self.has_ended = true,
            ConnectionCall::Reset => {
                self.reset();
                return Ok(Value::Status("RESET"));
            }
            ConnectionCall::Multi => self.multi.begin()?,
            ConnectionCall::Discard => drop(self.multi.end("DISCARD")?),
            ConnectionCall::Unwatch => self.multi = Multi::default(),
            ConnectionCall::Id => return Ok(Value::Integer(self.id as i64)),
            ConnectionCall::Info => {
                self.publish_status();
                return Ok(Value::Text(self.observer.listed.line()));
            }
            ConnectionCall::GetName => {
                let name = &self.observer.listed.details().name;
                return Ok(if name.is_empty() { Value::Null } else { Value::bulk(name) });
            }
            ConnectionCall::SetName(name) => self.observer.listed.details().name = name,
            ConnectionCall::SetLibrary(name) => self.observer.listed.details().library = name,
            ConnectionCall::SetLibraryVersion(version) => {
                self.observer.listed.details().library_version = version
            }
        }
        Ok(Value::OK)
    }

    fn reset(&mut self) {
        self.subscriptions = Subscriptions::default();
        self.multi = Multi::default();
        self.protocol = Protocol::default();
        self.database = Space::DEFAULT;
        self.observer.reset();
        self.access.log_out();
    }

    /// Shows the present state in `CLIENT LIST`.
    pub(super) fn publish_status(&self) {
        self.observer.publish(self.status(), self.access.user());
    }

    /// After commands that do not change the state. It takes a lock only once per sweep.
    pub(super) fn publish_activity(&self) {
        if self.observer.is_status_old() {
            self.publish_status();
        }
    }

    pub(super) fn publish_blocked(&self) {
        self.observer.publish(Status { is_blocked: true, ..self.status() }, self.access.user());
    }

    fn status(&self) -> Status {
        use SubscriptionKind::{Channel, Pattern, ShardChannel};
        Status {
            database: self.database.number(),
            protocol: self.protocol,
            queued: self.multi.is_open().then(|| self.multi.queued().len()),
            multi_bytes: self.multi.bytes(),
            subscriptions: [Channel, Pattern, ShardChannel]
                .map(|kind| self.subscriptions.count(kind)),
            is_blocked: false,
        }
    }
}

fn exec_abort(error: Value) -> Value {
    let Value::Error(text) = error else { return error };
    Value::Error(format!(
        "EXECABORT Transaction discarded because of: {}",
        text.trim_start_matches("ERR ")
    ))
}
