//! Checks each command of a connection, and passes it to the module that runs it.

use crate::multi::Multi;
use crate::{Session, Transport, commit, keyspace, pubsub, script_cache, tracking};
use bytes::Bytes;
use flotilla_api::redis::{Frame, Protocol, Value};
use flotilla_commands::{
    Blocking, Command, ConnectionCommand, Flags, Invocation, KeyspaceCommand, Parsed, Plain,
    PubSubCommand,
};
use flotilla_protocol::terms::Relief;
use flotilla_types::{KeyAccess, planted_bug};
use std::pin::pin;
use std::rc::Rc;

/// The cause follows.
pub(crate) const EXEC_ABORT: &str = "EXECABORT Transaction discarded because of: ";

/// A checked command.
pub(crate) struct Accepted {
    pub(crate) parsed: Parsed,
    /// Executors get its words, and parse them again. It is empty if the command was refused.
    pub(crate) invocation: Invocation,
}

impl Session<'_> {
    /// Checks and parses a command. After `MULTI`, it queues the command.
    pub(crate) fn accept(&mut self, frame: Frame) -> Accepted {
        self.service.stats.commands.increment();
        let (name, mut error) = match frame {
            Frame::Command(mut words) => match self.resolve(&words) {
                Ok((command, parsed)) => {
                    if !matches!(parsed, Parsed::PubSub(PubSubCommand::Subscribe(..))) {
                        self.subscriptions.end_series();
                    }
                    return Accepted { parsed, invocation: Invocation { command, words } };
                }
                Err(error) => {
                    if self.user.is_turned_away() {
                        self.has_ended = true;
                    } else {
                        self.tools.note_rejection(&words);
                    }
                    (words.swap_remove(0), error)
                }
            },
            Frame::Discarded(name, error) => {
                self.tools.note_rejection(std::slice::from_ref(&name));
                if let Some(command) = Command::named(&name) {
                    self.note_reply(command, &error);
                }
                (name, error)
            }
            Frame::Invalid(error) => {
                self.tools.note_rejection(&[]);
                self.has_ended = true;
                (Bytes::new(), error)
            }
        };
        match Command::named(&name) {
            Some(command) if command.has(Flags::EXEC) => {
                self.multi = Multi::default();
                error = exec_abort(error);
            }
            Some(command) if command.has(Flags::WATCH) => self.multi.note_failed_watch(&error),
            None if is_http(&name) => self.has_ended = true,
            _ => {}
        }
        if self.multi.is_open() {
            self.multi.abandon(Value::Error(
                "EXECABORT Transaction discarded because of previous errors.".to_owned(),
            ));
        }
        Accepted { parsed: Parsed::Reply(error), invocation: Invocation::default() }
    }

    /// Whether [`Session::accept`] would only parse and count this command. If not, it must see it.
    #[inline]
    pub(crate) fn allows_plain(&mut self, plain: &Plain, key: &[u8]) -> bool {
        if self.multi.is_open() || self.tracking.is_on() || !self.subscriptions.is_empty() {
            return false;
        }
        let Some(rights) = self.user.rights() else { return false };
        let access = if plain.put.is_some() { KeyAccess::Write } else { KeyAccess::Read };
        self.relief = Relief::of_user(rights);
        rights.databases.contains(self.database)
            && rights.allows_name(access, key)
            && plain.command.is_allowed_by(rights)
    }

    /// Counts an [allowed](Session::allows_plain) command. False if its connection has no place.
    #[inline]
    pub(crate) fn accept_plain(&mut self, plain: &Plain, words: &[&[u8]]) -> bool {
        if self.user.check_login(plain.command.name).is_err() {
            return false;
        }
        let stats = &self.service.stats;
        stats.commands.increment();
        if plain.put.is_some() {
            stats.writes.increment()
        } else {
            stats.reads.increment()
        }
        self.subscriptions.end_series();
        self.tools.accept_plain(plain.command, words, self.database);
        true
    }

    fn resolve(&mut self, words: &[Bytes]) -> Result<(&'static Command, Parsed), Value> {
        let command = Command::find(words)
            .map_err(|error| self.refusal_of_cluster(words).unwrap_or(error))?;
        Ok((command, self.parse(command, words)?))
    }

    fn parse(&mut self, command: &'static Command, words: &[Bytes]) -> Result<Parsed, Value> {
        if !command.has(Flags::NO_AUTH) {
            self.user.check_login(command.name)?;
        }
        let database = self.multi.database().unwrap_or(self.database);
        let mut parsed = match self.refusal_of_cluster(words) {
            Some(error) => Parsed::Reply(error),
            None => command.parse(words, self.limits, database),
        };
        if command.has(Flags::WATCH)
            && let Parsed::Reply(error) = &parsed
        {
            self.multi.note_failed_watch(error);
        }
        let node = &*self.service.node;
        self.user.check_rights(command.name, command, words, &parsed, database, node)?;
        self.relief = self.user.rights().map_or(Relief::None, Relief::of_user);
        if self.protocol == Protocol::Resp2 && !self.subscriptions.is_empty() {
            parsed = pubsub::restrict(command, words, parsed)?;
        }
        if command.has(Flags::PING) {
            self.check_ping(&parsed)?;
        }
        self.count(command, &parsed);
        if self.needs_record(&parsed) {
            parsed = Parsed::NeedsExecutor;
        }
        self.tools.accept(command, words, database);
        if !self.multi.is_open() || command.has(Flags::SKIPS_QUEUE) {
            if matches!(parsed, Parsed::NeedsExecutor)
                && let Some(blocking) = Blocking::parse(command, words, self.limits, self.database)
            {
                return Ok(Parsed::Block(Box::new(blocking)));
            }
            if self.tracking.is_on() {
                self.track(command, words, &parsed);
            }
            return Ok(parsed);
        }
        self.multi.queue(command, words, parsed, self.service)?;
        Ok(Parsed::Reply(Value::Status("QUEUED")))
    }

    fn track(&mut self, command: &Command, words: &[Bytes], parsed: &Parsed) {
        self.tracking.begin_command(command, words, &mut *self.user);
        // As in Redis, `CLIENT CACHING` outlasts these commands.
        let is_preparation = matches!(
            parsed,
            Parsed::Tracking(_)
                | Parsed::Connection(ConnectionCommand::Multi | ConnectionCommand::Client(_))
                | Parsed::Exec
        );
        if !is_preparation {
            self.tracking.end_command();
        }
    }

    fn count(&self, command: &Command, parsed: &Parsed) {
        let is_read = match parsed.operations() {
            [] if matches!(parsed, Parsed::NeedsExecutor) => command.is_read_only(),
            [] => return,
            operations => operations.iter().all(|operation| operation.mutation().is_none()),
        };
        let stats = &self.service.stats;
        if is_read { stats.reads.increment() } else { stats.writes.increment() }
    }

    /// Runs a command that is not part of a pipeline, and appends its reply.
    pub(crate) async fn answer(
        &mut self,
        command: &Command,
        parsed: Parsed,
        transport: &mut dyn Transport,
    ) {
        let is_exec = matches!(parsed, Parsed::Exec);
        let has_untracked_reads = is_exec && self.track_transaction();
        let mut is_in_array = false;
        let commands = match parsed {
            Parsed::Exec => match self.exec(transport).await {
                Ok(commands) => {
                    transport.replies().begin_array(commands.len());
                    is_in_array = true;
                    commands
                }
                Err(reply) => vec![Parsed::Reply(reply)],
            },
            Parsed::PubSub(PubSubCommand::Unsubscribe(..)) => {
                self.push_arrived(transport.replies());
                vec![parsed]
            }
            parsed => vec![parsed],
        };
        let presence = Rc::clone(&self.presence);
        for parsed in commands {
            let reply = match parsed {
                Parsed::PubSub(call) => match self.run_pubsub(call, transport.replies()).await {
                    Ok(()) => continue,
                    Err(error) => error,
                },
                parsed => {
                    let result = presence.poll_during(pin!(self.run(parsed)), transport).await;
                    result
                        .inspect_err(|error| self.note_reply(command, error))
                        .unwrap_or_else(|error| error)
                }
            };
            if is_in_array {
                transport.replies().push_item(reply, self.protocol);
            } else {
                transport.replies().push(reply, self.protocol);
            }
        }
        if is_exec {
            self.tracking.end_command();
        }
        if has_untracked_reads {
            self.tracking.invalidate_all();
        }
    }

    pub(crate) fn track_transaction(&mut self) -> bool {
        planted_bug!(self.service.node, MultiNotTracked, return false);
        self.tracking.begin_transaction(self.multi.queued(), &mut *self.user)
    }

    async fn run(&mut self, parsed: Parsed) -> Result<Value, Value> {
        let service = self.service;
        let began = self.service.node.now();
        let reply = match parsed {
            Parsed::Keys(_) | Parsed::SetIfAbsent(_) => {
                Ok(commit::run_large_command(parsed, self).await)
            }
            Parsed::Watch(heads) => self
                .multi
                .watch(heads, service)
                .await
                .inspect_err(|error| self.multi.note_failed_watch(error)),
            Parsed::Keyspace(call) => {
                let is_flush =
                    matches!(call, KeyspaceCommand::FlushAll | KeyspaceCommand::FlushDatabase);
                let database =
                    matches!(call, KeyspaceCommand::FlushDatabase).then_some(self.database);
                if is_flush {
                    tracking::announce_flush(database, service).await;
                }
                let reply = keyspace::run(call, self.database, service).await;
                if is_flush {
                    let detail = database.map_or("all databases".to_owned(), |one| {
                        format!("database {}", one.number())
                    });
                    // Alerts on the audit log know both commands by this name.
                    self.user.audit_with(
                        "flushall",
                        Some(detail),
                        if reply.is_ok() { 200 } else { 503 },
                    );
                }
                reply
            }
            Parsed::Search(command) => Box::pin(self.run_search(*command)).await,
            Parsed::ScriptCache(call) => script_cache::run(call, &*self.user, service).await,
            Parsed::Operator(call) => {
                self.publish_status();
                let reply = self.tools.run_operator(call, &mut *self.user).await;
                self.has_ended |= self.tools.is_killed();
                return reply;
            }
            Parsed::Server(call) => {
                let reply = self.tools.run_server(call, &mut *self.user).await;
                self.has_ended |= self.tools.is_killed();
                return Ok(reply);
            }
            Parsed::Tracking(call) => return self.run_tracking(call).await,
            Parsed::Reply(reply) => return Ok(reply),
            Parsed::Connection(_) if self.user.has_failed_too_often() => {
                return Err(Value::error("too many wrong passwords"));
            }
            Parsed::Connection(call) => {
                let shows_id_or_user = matches!(
                    call,
                    ConnectionCommand::Hello { .. }
                        | ConnectionCommand::Auth(_)
                        | ConnectionCommand::Client(_)
                );
                if let ConnectionCommand::Auth(credentials)
                | ConnectionCommand::Hello { credentials: Some(credentials), .. } = &call
                    && let Some(check) = self.user.check_password(credentials)
                {
                    check.await?;
                }
                let reply = self.change(call);
                if shows_id_or_user && reply.is_ok() {
                    self.offer_as_redirect_target();
                }
                self.has_ended |= self.user.has_failed_too_often() || self.user.is_turned_away();
                return reply;
            }
            Parsed::Exec | Parsed::NeedsExecutor | Parsed::Block(_) | Parsed::PubSub(_) => {
                unreachable!("the callers run these")
            }
        };
        service.stats.durations.record(self.service.node.now() - began);
        reply
    }

    /// The rights may have changed since the commands were queued.
    pub(crate) fn check_queued_rights(&mut self, multi: &Multi) -> Result<(), Value> {
        let node = &*self.service.node;
        let mut database = self.database;
        for queued in multi.queued() {
            if let Parsed::Connection(ConnectionCommand::Select(selected)) = queued.parsed {
                database = selected;
            }
            self.user
                .check_rights("exec", queued.command, &queued.words, &queued.parsed, database, node)
                .map_err(exec_abort)?;
        }
        Ok(())
    }

    /// See [`Multi::exec`]. The error is the reply: null if a watched key has changed.
    async fn exec(&mut self, transport: &mut dyn Transport) -> Result<Vec<Parsed>, Value> {
        let began = self.service.node.now();
        let multi = self.multi.end("EXEC")?;
        self.check_queued_rights(&multi)?;
        let presence = Rc::clone(&self.presence);
        let commands = presence.poll_during(pin!(multi.exec(self)), transport).await;
        self.service.stats.durations.record(self.service.node.now() - began);
        commands.map_err(|error| error.reply(self.service))
    }
}

/// A website can make a browser send HTTP to this port. The lines of its body must not run.
fn is_http(first_word: &[u8]) -> bool {
    first_word.eq_ignore_ascii_case(b"post") || first_word.eq_ignore_ascii_case(b"host:")
}

fn exec_abort(error: Value) -> Value {
    let Value::Error(text) = error else { return error };
    Value::Error(format!("{EXEC_ABORT}{}", text.trim_start_matches("ERR ")))
}
