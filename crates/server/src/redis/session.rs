//! The state of a connection, and the commands that change it. It exists only in this listener.

use super::access::Access;
use super::multi::{Multi, set_if_absent};
use super::requests::unexpected;
use super::{RedisServer, info, keyspace};
use crate::listener::clients::Client;
use bytes::Bytes;
use flotilla_api::redis::{Frame, Protocol, Value};
use flotilla_commands::{Call, Command, ConnectionCall, KeyspaceCall, Limits, Plan, ServerCall};
use flotilla_node::protocol::access::TokenHash;
use flotilla_types::Transaction;
use std::net::SocketAddr;
use std::time::Instant;

pub(super) struct Session<'a> {
    pub(super) access: Access<'a>,
    pub(super) multi: Multi,
    pub(super) protocol: Protocol,
    /// The connection closes after the replies so far.
    pub(super) has_ended: bool,
    server: &'a RedisServer,
    id: u64,
    addresses: Addresses,
    since: Instant,
    name: String,
    library: String,
    library_version: String,
}

#[derive(Clone, Copy)]
pub(super) struct Addresses {
    pub(super) client: SocketAddr,
    pub(super) listener: SocketAddr,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        server: &'a RedisServer,
        client: &'a Client,
        addresses: Addresses,
        client_key: Option<TokenHash>,
    ) -> Session<'a> {
        Session {
            access: Access::new(server, client, addresses.client.ip(), client_key),
            multi: Multi::default(),
            protocol: Protocol::default(),
            has_ended: false,
            server,
            id: client.id(),
            addresses,
            since: Instant::now(),
            name: String::new(),
            library: String::new(),
            library_version: String::new(),
        }
    }

    /// Checks and parses a command. After `MULTI`, it queues the command.
    pub(super) fn accept(&mut self, frame: Frame, limits: Limits) -> Call {
        self.server.metrics.commands.increment();
        let (name, mut error) = match frame {
            Frame::Command(mut words) => match self.parse(&words, limits) {
                Ok(call) => return call,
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
        Call::Reply(error)
    }

    fn parse(&mut self, words: &[Bytes], limits: Limits) -> Result<Call, Value> {
        let command = Command::find(words)?;
        if !command.is_public() {
            self.access.check_user(command.name)?;
        }
        let call = command.parse(words, limits, flotilla_types::Space::DEFAULT);
        if command.name == "watch" && matches!(call, Call::Reply(_)) {
            self.multi.note_failed_watch();
        }
        self.access.check_call(command.name, &call)?;
        let operations = call.operations();
        if operations.iter().any(|operation| operation.mutation().is_some()) {
            self.server.metrics.writes.increment();
        } else if !operations.is_empty() {
            self.server.metrics.reads.increment();
        }
        if !self.multi.is_open() || command.skips_queue() {
            return Ok(call);
        }
        self.multi.queue(command, words, call, self.server)?;
        Ok(Call::Reply(Value::Status("QUEUED")))
    }

    pub(super) async fn run(&mut self, call: Call) -> Result<Value, Value> {
        let server = self.server;
        let began = Instant::now();
        let reply = match call {
            Call::Keys(Plan { operations, shape }) => server
                .transact(Transaction::of(operations))
                .await
                .map(|result| shape.reply(&result.results)),
            Call::SetIfAbsent(puts) => set_if_absent(puts, server).await,
            Call::Watch(heads) => self
                .multi
                .watch(heads, server)
                .await
                .inspect_err(|_| self.multi.note_failed_watch()),
            Call::Exec => self.exec().await,
            Call::Keyspace(KeyspaceCall::Flush) => {
                let reply = keyspace::run(KeyspaceCall::Flush, server).await;
                self.access.audit("flushall", if reply.is_ok() { 200 } else { 503 });
                reply
            }
            Call::Keyspace(call) => keyspace::run(call, server).await,
            Call::Server(ServerCall::Info(_)) => {
                server.shared.key_count.refresh(server).await;
                return self.run_here(call);
            }
            call => return self.run_here(call),
        };
        server.metrics.durations.record(began.elapsed());
        reply
    }

    async fn exec(&mut self) -> Result<Value, Value> {
        let multi = self.multi.end("EXEC")?;
        // The rights may have changed since the commands were queued.
        for call in multi.calls() {
            self.access.check_call("exec", call).map_err(exec_abort)?;
        }
        let Some(rest) = multi.exec(self.server).await? else { return Ok(Value::NullArray) };
        Ok(Value::Array(
            rest.into_iter()
                .map(|call| self.run_here(call).unwrap_or_else(|error| error))
                .collect(),
        ))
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
                    self.name = name;
                }
                return Ok(info::hello(self.protocol, self.id));
            }
            ConnectionCall::Auth(credentials) => self.access.log_in(&credentials)?,
            ConnectionCall::Quit => self.has_ended = true,
            ConnectionCall::Reset => {
                self.multi = Multi::default();
                self.protocol = Protocol::default();
                self.name.clear();
                self.access.log_out();
                return Ok(Value::Status("RESET"));
            }
            ConnectionCall::Multi => self.multi.begin()?,
            ConnectionCall::Discard => drop(self.multi.end("DISCARD")?),
            ConnectionCall::Unwatch => self.multi = Multi::default(),
            ConnectionCall::Id => return Ok(Value::Integer(self.id as i64)),
            ConnectionCall::Info => return Ok(self.info()),
            ConnectionCall::GetName if self.name.is_empty() => return Ok(Value::Null),
            ConnectionCall::GetName => return Ok(Value::bulk(&self.name)),
            ConnectionCall::SetName(name) => self.name = name,
            ConnectionCall::SetLibrary(name) => self.library = name,
            ConnectionCall::SetLibraryVersion(version) => self.library_version = version,
        }
        Ok(Value::OK)
    }

    /// Some clients need all fields of Redis. Those for its buffers are 0.
    fn info(&self) -> Value {
        let Session { id, addresses, name, library, library_version, .. } = self;
        let Addresses { client, listener } = addresses;
        let age = self.since.elapsed().as_secs();
        let user = self.access.name();
        let protocol = self.protocol as u8;
        Value::Text(format!(
            "id={id} addr={client} laddr={listener} fd=-1 name={name} age={age} idle=0 flags=N \
             db=0 sub=0 psub=0 ssub=0 multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 \
             rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r cmd=client|info user={user} redir=-1 \
             resp={protocol} lib-name={library} lib-ver={library_version}\n"
        ))
    }
}

fn exec_abort(error: Value) -> Value {
    let Value::Error(text) = error else { return error };
    Value::Error(format!(
        "EXECABORT Transaction discarded because of: {}",
        text.trim_start_matches("ERR ")
    ))
}
