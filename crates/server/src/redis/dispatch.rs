//! Checks each command of a connection, and passes it to the module that runs it.

use super::multi::{Multi, set_if_absent};
use super::requests::unexpected;
use super::session::Session;
use super::transport::Transport;
use super::{info, keyspace, operator, pubsub, script_cache};
use bytes::Bytes;
use flotilla_api::redis::{Frame, Protocol, Value};
use flotilla_commands::{
    Blocking, Command, Flags, Invocation, KeyspaceCall, Limits, Parsed, Plan, PubSubCall,
    ServerCall,
};
use flotilla_types::Transaction;
use std::time::Instant;

/// A checked command.
pub(super) struct Accepted {
    pub(super) call: Parsed,
    /// Executors get its words, and parse them again. It is empty if the command was refused.
    pub(super) invocation: Invocation,
}

impl Session<'_> {
    /// Checks and parses a command. After `MULTI`, it queues the command.
    pub(super) fn accept(&mut self, frame: Frame, limits: Limits) -> Accepted {
        self.server.metrics.commands.increment();
        let (name, mut error) = match frame {
            Frame::Command(mut words) => match self.resolve(&words, limits) {
                Ok((command, call)) => {
                    return Accepted { call, invocation: Invocation { command, words } };
                }
                Err(error) => (words.swap_remove(0), error),
            },
            Frame::Discarded(name, error) => (name, error),
            Frame::Invalid(error) => {
                self.has_ended = true;
                (Bytes::new(), error)
            }
        };
        match Command::named(&name) {
            Some(command) if command.has(Flags::EXEC) => {
                self.multi = Multi::default();
                error = exec_abort(error);
            }
            Some(command) if command.has(Flags::WATCH) => self.multi.note_failed_watch(),
            None if is_http(&name) => self.has_ended = true,
            _ => {}
        }
        if self.multi.is_open() {
            self.multi.abandon(Value::Error(
                "EXECABORT Transaction discarded because of previous errors.".to_owned(),
            ));
        }
        Accepted { call: Parsed::Reply(error), invocation: Invocation::default() }
    }

    fn resolve(
        &mut self,
        words: &[Bytes],
        limits: Limits,
    ) -> Result<(&'static Command, Parsed), Value> {
        let command = Command::find(words)?;
        Ok((command, self.parse(command, words, limits)?))
    }

    fn parse(
        &mut self,
        command: &'static Command,
        words: &[Bytes],
        limits: Limits,
    ) -> Result<Parsed, Value> {
        if !command.has(Flags::NO_AUTH) {
            self.access.check_user(command.name)?;
        }
        let database = self.multi.database().unwrap_or(self.database);
        let mut call = command.parse(words, limits, database);
        if command.has(Flags::WATCH) && matches!(call, Parsed::Reply(_)) {
            self.multi.note_failed_watch();
        }
        self.access.check_call(command.name, command, words, &call)?;
        self.server.check_format_level(&call)?;
        if self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty() {
            call = pubsub::restrict(command, words, call)?;
        }
        self.count(command, &call);
        self.observer.accept(command, words, database);
        if !self.multi.is_open() || command.has(Flags::SKIPS_QUEUE) {
            if matches!(call, Parsed::NeedsExecutor)
                && let Some(blocking) = Blocking::parse(command, words, limits, self.database)
            {
                return Ok(Parsed::Block(Box::new(blocking)));
            }
            return Ok(call);
        }
        self.multi.queue(command, words, call, self.server)?;
        Ok(Parsed::Reply(Value::Status("QUEUED")))
    }

    fn count(&self, command: &Command, call: &Parsed) {
        let is_read = match call.operations() {
            [] if matches!(call, Parsed::NeedsExecutor) => command.is_read_only(),
            [] => return,
            operations => operations.iter().all(|operation| operation.mutation().is_none()),
        };
        let metrics = &self.server.metrics;
        if is_read { metrics.reads.increment() } else { metrics.writes.increment() }
    }

    /// Runs a command that is not part of a pipeline, and appends its reply.
    pub(super) async fn answer(&mut self, call: Parsed, transport: &mut Transport<'_>) {
        let calls = match call {
            Parsed::Exec => match self.exec().await {
                Ok(Some(calls)) => {
                    transport.replies.begin_array(calls.len());
                    calls
                }
                Ok(None) => vec![Parsed::Reply(Value::NullArray)],
                Err(error) => vec![Parsed::Reply(error)],
            },
            Parsed::PubSub(PubSubCall::Unsubscribe(..)) => {
                self.push_arrived(&mut transport.replies);
                vec![call]
            }
            call => vec![call],
        };
        for call in calls {
            let reply = match call {
                Parsed::PubSub(call) => match self.run_pubsub(call, &mut transport.replies).await {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                call => self.run(call).await.unwrap_or_else(|error| error),
            };
            transport.replies.push(reply, self.protocol);
        }
    }

    async fn run(&mut self, call: Parsed) -> Result<Value, Value> {
        let server = self.server;
        let began = Instant::now();
        let reply = match call {
            Parsed::Keys(Plan { operations, shape }) => server
                .transact(Transaction::of(operations))
                .await
                .map(|result| server.reply(shape, &result.results)),
            Parsed::SetIfAbsent(puts) => set_if_absent(puts, server).await,
            Parsed::Watch(heads) => self
                .multi
                .watch(heads, server)
                .await
                .inspect_err(|_| self.multi.note_failed_watch()),
            Parsed::Keyspace(call) => {
                let is_flush = matches!(call, KeyspaceCall::FlushAll | KeyspaceCall::FlushDatabase);
                let reply = keyspace::run(call, self.database, server).await;
                if is_flush {
                    // Alerts on the audit log know both commands by this name.
                    self.access.audit("flushall", if reply.is_ok() { 200 } else { 503 });
                }
                reply
            }
            Parsed::ScriptCache(call) => script_cache::run(call, &self.access, server).await,
            Parsed::Operator(call) => return operator::run(call, self).await,
            Parsed::Server(ServerCall::Info(ref sections)) if self.access.may_count_keys() => {
                operator::statistics::count_keys(sections, server).await;
                return self.run_here(call);
            }
            call => return self.run_here(call),
        };
        server.metrics.durations.record(began.elapsed());
        reply
    }

    /// See [`Multi::exec`].
    async fn exec(&mut self) -> Result<Option<Vec<Parsed>>, Value> {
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
    fn run_here(&mut self, call: Parsed) -> Result<Value, Value> {
        match call {
            Parsed::Reply(reply) => Ok(reply),
            Parsed::Server(call) => Ok(info::run(call, self.access.may_count_keys(), self.server)),
            Parsed::Connection(_) if self.access.has_failed_too_often() => {
                Err(Value::error("too many wrong passwords"))
            }
            Parsed::Connection(call) => self
                .change(call)
                .inspect_err(|_| self.has_ended = self.access.has_failed_too_often()),
            _ => Err(unexpected()),
        }
    }
}

/// A website can make a browser send HTTP to this port. The lines of its body must not run.
fn is_http(first_word: &[u8]) -> bool {
    first_word.eq_ignore_ascii_case(b"post") || first_word.eq_ignore_ascii_case(b"host:")
}

fn exec_abort(error: Value) -> Value {
    let Value::Error(text) = error else { return error };
    Value::Error(format!(
        "EXECABORT Transaction discarded because of: {}",
        text.trim_start_matches("ERR ")
    ))
}
