//! Reports the commands of one connection to the statistics, the slow log and the monitors.
//!
//! Every command passes here. Unless it is slow or a monitor runs, it touches no memory that other
//! threads write.

use super::Listed;
use super::monitor::Monitor;
use super::slow_log::{Run, Sample};
use crate::role::Greeting;
use crate::{RedisServer, health, info, role};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{
    ClientCommand, Command, Flags, LookupError, OperatorCommand, ServerCommand,
};
use flotilla_redis::known_clients::{Need, is_direct_greeting};
use flotilla_redis::sentinel::Role;
use flotilla_redis::{Outage, Status, Tools, UnreadProbe, User};
use flotilla_types::{DatabaseSet, Space};
use futures_util::future::LocalBoxFuture;
use std::cell::Cell;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// Between two runs, a connection keeps the memory for this many commands.
const KEPT_COMMANDS_MAX: usize = 16;

pub(crate) struct Observer<'a> {
    pub(super) listed: Listed<'a>,
    pub(super) server: &'a RedisServer,
    pub(super) is_killed: bool,
    /// Whether its details have a known role. Reading this needs no lock.
    greeting: Cell<Greeting>,
    /// The accepted commands that have not ended.
    pending: Vec<&'static Command>,
    /// The sweep in which the status was last published.
    published: Cell<Option<u32>>,
    /// The start of the latest run, and its first command.
    began: Instant,
    sample: Sample,
    monitor: Option<Monitor<'a>>,
}

impl<'a> Observer<'a> {
    pub(crate) fn new(server: &'a RedisServer, listed: Listed<'a>) -> Observer<'a> {
        Observer {
            listed,
            server,
            is_killed: false,
            greeting: Cell::default(),
            pending: Vec::new(),
            published: Cell::new(None),
            began: Instant::now(),
            sample: Sample::default(),
            monitor: None,
        }
    }

    fn note_need_of_one_master(&self) {
        if self.greeting.get() == Greeting::Other {
            self.greeting.set(Greeting::OneMaster);
            self.listed.details().known_role.get_or_insert_default();
        }
    }

    fn look_for_direct_greeting(&self, bytes: &[u8]) {
        if self.greeting.get() == Greeting::OneMaster && is_direct_greeting(bytes) {
            self.greeting.set(Greeting::DirectOneMaster);
            let known = self.listed.details().known_role.take();
            // Its greeting came in pieces. It would not write for a minute, so it must greet again.
            if known.is_some_and(|known| known.is_replica()) {
                self.listed.dismiss();
            }
        }
    }

    /// Health checks also look for the role of master. A client that needs one master remembers
    /// the role from its greeting, so it would not write for a minute after the outage.
    fn denies_master_role(&self, call: &ServerCommand) -> bool {
        matches!(call, ServerCommand::Role | ServerCommand::Info(_))
            && self.greeting.get() == Greeting::Other
            && self.reported_outage().is_some()
    }

    fn note_accepted(
        &mut self,
        command: &'static Command,
        words: &[impl AsRef<[u8]>],
        database: Space,
    ) {
        if let [_, key] = words {
            self.look_for_direct_greeting(key.as_ref());
        }
        self.pending.push(command);
        self.listed.note_command(command);
        let monitors = &self.server.shared.tools.monitors;
        if monitors.is_active() && !command.has(Flags::ADMIN) {
            monitors.add(command, words, database, self.listed.address());
        }
    }

    fn note_begun(&mut self, first: &[impl AsRef<[u8]>]) {
        self.began = Instant::now();
        self.sample.set(first);
    }

    pub(super) fn start_monitor(&mut self) {
        let monitors = &self.server.shared.tools.monitors;
        self.monitor.get_or_insert_with(|| monitors.join(self.listed.id()));
    }
}

impl Tools for Observer<'_> {
    fn run_client(&mut self, call: ClientCommand) -> Value {
        if let ClientCommand::SetName(name) | ClientCommand::SetLibrary(name) = &call
            && Need::OneMaster.applies_to(name)
        {
            self.note_need_of_one_master();
        }
        match call {
            ClientCommand::Id => return Value::Integer(self.listed.id() as i64),
            ClientCommand::Info => return Value::Text(self.listed.line()),
            ClientCommand::GetName => {
                let name = &self.listed.details().name;
                return if name.is_empty() { Value::Null } else { Value::bulk(name) };
            }
            ClientCommand::SetName(name) => self.listed.details().name = name,
            ClientCommand::SetLibrary(name) => self.listed.details().library = name,
            ClientCommand::SetLibraryVersion(version) => {
                self.listed.details().library_version = version
            }
        }
        Value::OK
    }

    fn run_server<'a>(
        &'a mut self,
        call: ServerCommand,
        user: &'a mut dyn User,
    ) -> LocalBoxFuture<'a, Value> {
        let visible = user.rights().map_or(DatabaseSet::of(&[]), |rights| rights.databases);
        Box::pin(async move {
            let role = if self.denies_master_role(&call) {
                Role::ReplicaOf(None)
            } else {
                role::role_in(&call, &self.listed, self.server).await
            };
            // It ignores the flags of replicas, and reads from each that completes its greeting.
            if self.listed.details().uses_all_nodes() {
                let sentinel = self.server.shared.sentinel.get();
                self.is_killed |= sentinel.is_some_and(|sentinel| sentinel.strands_clients());
            }
            info::run(call, role, visible, self.server).await
        })
    }

    fn run_operator<'a>(
        &'a mut self,
        call: OperatorCommand,
        user: &'a mut dyn User,
    ) -> LocalBoxFuture<'a, Result<Value, Value>> {
        Box::pin(super::run(call, self, user))
    }

    fn is_killed(&self) -> bool {
        self.is_killed
    }

    fn is_replica(&self) -> bool {
        let Some(sentinel) = self.server.shared.sentinel.get() else { return false };
        let Some(known) = &mut self.listed.details().known_role else { return false };
        let now = self.server.node.clock().instant();
        known.present(self.listed.address().ip(), sentinel, now) != Role::Master
    }

    fn has_cluster_commands(&self) -> bool {
        // StackExchange.Redis would connect to all nodes, and send its commands to them in turns.
        self.server.options.has_cluster_commands && self.greeting.get() == Greeting::Other
    }

    fn library_has(&self, need: Need) -> bool {
        need.applies_to(&self.listed.details().library)
    }

    fn reported_outage(&self) -> Option<Outage> {
        health::reported_outage(self.server)
    }

    /// The greeting asks for the role before it reads the tie-breaker.
    fn preview(&mut self, input: &[u8]) {
        self.look_for_direct_greeting(input);
    }

    fn note_rejection(&self, words: &[Bytes]) {
        if let [name, word] = words {
            // Its names can be changed, but it always tests whether this is a Sentinel.
            if name == "SENTINEL" && word == "MASTERS" {
                self.note_need_of_one_master();
            }
            self.look_for_direct_greeting(word);
        }
        self.server.metrics.error_replies.increment();
        if let Ok(command) | Err(LookupError::WrongArity(command)) = Command::lookup(words) {
            self.server.metrics.by_command.of(command).rejected.increment();
        }
    }

    fn note_failure(&self, command: &Command, errors: u64) {
        self.server.metrics.error_replies.add(errors);
        self.server.metrics.by_command.of(command).failed.increment();
    }

    fn note_subscriber(&mut self, probe: UnreadProbe) {
        self.listed.details().messages = Some(probe);
    }

    fn accept(&mut self, command: &'static Command, words: &[Bytes], database: Space) {
        self.note_accepted(command, words, database);
    }

    fn accept_plain(&mut self, command: &'static Command, words: &[&[u8]], database: Space) {
        self.note_accepted(command, words, database);
    }

    fn begin(&mut self, first: &[Bytes]) {
        self.note_begun(first);
    }

    fn begin_plain(&mut self, first: &[&[u8]]) {
        self.note_begun(first);
    }

    /// The commands share the time equally.
    fn end(&mut self, count: usize) -> Duration {
        let time = self.began.elapsed();
        // A refused command is not pending.
        let count = count.min(self.pending.len());
        let slow_log = &self.server.shared.tools.slow_log;
        if count > 0 && slow_log.is_slow(time) {
            let run = Run { first: self.pending[0], count, time, client: self.listed.address() };
            slow_log.add(run, &mut self.sample, &self.listed.details().name);
        }
        let nanos = time.as_nanos() as u64 / count.max(1) as u64;
        for command in self.pending.drain(..count) {
            self.server.metrics.by_command.record(command, nanos);
        }
        self.pending.shrink_to(KEPT_COMMANDS_MAX);
        self.sample.clear();
        time
    }

    fn is_status_old(&self) -> bool {
        self.published.get() != Some(self.server.sweeps.get())
    }

    fn publish(&self, status: Status, user: Option<&str>) {
        self.published.set(Some(self.server.sweeps.get()));
        let mut details = self.listed.details();
        details.status = status;
        details.is_monitor = self.monitor.is_some();
        details.last_active = Some(self.began);
        if details.user.as_deref() != user {
            details.user = user.map(str::to_owned);
        }
    }

    fn reset(&mut self) {
        self.monitor = None;
        self.listed.details().name.clear();
    }

    /// `None`: the client is too slow, or no longer an administrator.
    fn poll_push(&mut self, cx: &mut Context<'_>, user: &mut dyn User) -> Poll<Option<Value>> {
        let Some(monitor) = &mut self.monitor else { return Poll::Pending };
        let line = ready!(monitor.poll_line(cx));
        let is_admin = user.rights().is_some_and(|rights| rights.is_admin);
        Poll::Ready(if is_admin { line.map(Value::Line) } else { None })
    }
}
