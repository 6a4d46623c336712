//! Runs the commands of a call.

use super::{Context, LOG_BYTES_MAX, Stop};
use crate::arguments::Arguments;
use crate::limits::check_bytes;
use crate::request::{reply_bytes, unshare};
use crate::table::Action;
use crate::{
    Answer, CallReply, CallRequest, Command, ConnectionCommand, Invocation, KeyspaceCommand,
    Limits, Parsed, ServerCommand, Step,
};
use bytes::Bytes;
use flotilla_api::redis::Value;

/// The work of finding and parsing a command.
const COMMAND_UNITS: usize = 20;
/// The memory for what a command builds from one argument, such as an operation or a reply.
const WORD_BYTES: usize = 64;
/// Each command may leave its own copy of a head or a page behind, which a slice in its reply keeps
/// in memory. So a reply that is smaller than such a row gets its own strings.
const COPIED_REPLY_BYTES_MAX: usize = 8 << 10;

impl Context<'_> {
    /// Runs a command. An error reply is a result, so each [`Stop`] is final.
    pub fn run(&mut self, words: &[Bytes]) -> Result<Value, Stop> {
        match Command::find(words) {
            Ok(command) => self.run_command(command, words),
            Err(error) => Ok(error),
        }
    }

    /// Like [`Context::run`], with the result of [`Command::find`].
    pub fn run_command(
        &mut self,
        command: &'static Command,
        words: &[Bytes],
    ) -> Result<Value, Stop> {
        self.charge(COMMAND_UNITS + words.len())?;
        let arguments = command.arguments(words, self.argument_limits(), self.space);
        let outer = std::mem::replace(&mut self.command, command);
        self.depth += 1;
        self.overlay.keep_command();
        self.started_commands += 1;
        let result = self.repeat_for_pages(Step::Command, |cx| {
            cx.hold(words.len() * WORD_BYTES)?;
            cx.event_rule = command.event;
            cx.act(command, &arguments).inspect_err(|_| cx.overlay.undo_command())
        });
        self.source.end_command();
        self.depth -= 1;
        self.command = outer;
        if let Err(Stop::Error(error)) = result {
            return Ok(error);
        }
        self.overlay.keep_command();
        result
    }

    pub(crate) fn argument_limits(&self) -> Limits {
        Limits {
            value_bytes_max: self.limits().value_bytes_max,
            now: self.now(),
            access: crate::ValueAccess::WholeInCall,
        }
    }

    fn run_invocation(&mut self, invocation: &Invocation) -> Result<Value, Stop> {
        if !invocation.is_resolved() {
            // The lookup fails again, which produces the reply.
            return self.run(&invocation.words);
        }
        self.run_command(invocation.command, &invocation.words)
    }

    fn act(&mut self, command: &Command, arguments: &Arguments) -> Result<Value, Stop> {
        let call = match command.action {
            Action::Run(runner) | Action::Both(_, runner) => return runner(self, arguments),
            Action::Parse(parser) => parser(arguments)?,
        };
        match call {
            Parsed::Reply(reply) => Ok(reply),
            Parsed::Keys(plan) => self.run_plan(plan),
            Parsed::SetIfAbsent(puts) => self.set_if_absent(&puts),
            Parsed::Keyspace(KeyspaceCommand::Keys(pattern)) => self.keys(pattern),
            Parsed::Keyspace(KeyspaceCommand::Scan { cursor, pattern, count, value_type }) => {
                self.scan(cursor, pattern, count, |found| value_type.is_none_or(|own| own == found))
            }
            Parsed::Server(ServerCommand::Time) if self.request.is_away() => {
                Err(Stop::NeedsFirstKey)
            }
            Parsed::Server(ServerCommand::Time) => {
                let parts = [self.now_micros / 1_000_000, self.now_micros % 1_000_000];
                Ok(Value::Array(parts.map(Value::bulk).into()))
            }
            // No replica has the writes of a running script.
            Parsed::Server(ServerCommand::Wait) if self.is_nested() => Ok(Value::Integer(0)),
            Parsed::Server(ServerCommand::WaitForSync) if self.is_nested() => {
                Ok(Value::Array(vec![Value::Integer(0); 2]))
            }
            // The connection runs it too, and has the real reply.
            Parsed::Connection(ConnectionCommand::Hello { protocol, .. }) if !self.is_nested() => {
                self.protocol = protocol.unwrap_or(self.protocol);
                Ok(Value::OK)
            }
            _ => Err(Stop::error("This Redis command is not allowed from script")),
        }
    }

    /// Runs the whole call. After [`Stop::Error`], the pass undoes all of it.
    pub(crate) fn run_request(&mut self) -> Result<CallReply, Stop> {
        let request = self.request;
        for (key, version) in &request.watched {
            let id = self.read(key)?;
            if !self.overlay.entry(id).has_version(*version) {
                return Ok(CallReply::WatchFailed);
            }
        }
        let mut values = Vec::with_capacity(request.commands.len());
        let mut bytes = 0;
        let read_space = request.reply_space.filter(|_| request.is_read_only());
        let mut begins_unit = !request.units.is_empty();
        let mut unit_start = 0;
        for (at, invocation) in request.commands.iter().enumerate() {
            self.is_own_unit = begins_unit && request.ends_unit(at);
            self.has_command_written = false;
            let mut value = self.run_invocation(invocation)?;
            if request.is_all_or_nothing && matches!(value, Value::Error(_)) {
                return Err(value.into());
            }
            let value_bytes = reply_bytes(&value);
            let is_kept = request.commands.len() > 1 || self.overlay.has_written();
            if is_kept && value_bytes <= COPIED_REPLY_BYTES_MAX {
                unshare(&mut value);
                self.hold(value_bytes)?;
            } else if values.len() + 1 < request.commands.len() {
                self.hold(value_bytes.max(self.last_step_bytes()))?;
            }
            bytes += value_bytes;
            check_bytes("returns", bytes, self.limits().reply_bytes_max)?;
            if read_space.is_some_and(|space| bytes > space as usize) {
                return Err(Stop::NeedsSpace(bytes as u32));
            }
            values.push(value);
            begins_unit = request.ends_unit(at);
            if begins_unit {
                self.overlay.end_unit(self.limits().new_bytes_max)?;
                self.overlay.note_replies_of_unit(values[unit_start..].iter().any(may_have_data));
                unit_start = values.len();
            }
            self.now_micros += 1;
        }
        self.overlay.add_reply(bytes + self.notes.len() * LOG_BYTES_MAX);
        let has_written = self.has_own_writes && self.overlay.has_written();
        let notes = std::mem::take(&mut self.notes);
        let reply = CallReply::Done(Answer { values, has_written, version: None, notes });
        if has_written {
            self.check_reply_of_write(&reply, bytes)?;
        }
        Ok(reply)
    }

    /// After the commit, a reply that cannot be delivered would lose the items in it. `bytes` is
    /// the memory of its values.
    fn check_reply_of_write(&self, reply: &CallReply, bytes: usize) -> Result<(), Stop> {
        let Some(space) = self.request.reply_space else { return Ok(()) };
        if space == CallRequest::NO_READER && !self.overlay.usage().takes_data {
            return Ok(());
        }
        let logged_bytes_max = self.limits().new_bytes_max;
        if bytes > logged_bytes_max && self.request.has_pop() {
            check_bytes("writes", reply.encode().len(), logged_bytes_max)?;
        }
        if bytes.max(1) > space as usize { Err(Stop::NeedsSpace(bytes as u32)) } else { Ok(()) }
    }
}

fn may_have_data(reply: &Value) -> bool {
    !matches!(
        reply,
        Value::Status(_)
            | Value::Line(_)
            | Value::Integer(_)
            | Value::Boolean(_)
            | Value::Null
            | Value::NullArray
    )
}
