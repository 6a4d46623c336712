//! Gives a script the commands, the time and the seed of its call.

use crate::families::pubsub::may_publish_here;
use crate::{Command, Context, Flags, LookupError, Note, Parsed, Stop};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_lua::{Failure, Host, Mode, Stopped};
use flotilla_types::KeyAccess;

const LOG_BYTES_MAX: usize = 1 << 10;

pub(super) struct CallHost<'c, 'a> {
    pub(super) cx: &'c mut Context<'a>,
    is_read_only: bool,
    /// The reason for [`Stopped`].
    stop: Option<Stop>,
    /// The reply of the last command, while the script copies it.
    reply_bytes: usize,
}

impl<'c, 'a> CallHost<'c, 'a> {
    pub(super) fn new(cx: &'c mut Context<'a>) -> Self {
        CallHost { cx, is_read_only: false, stop: None, reply_bytes: 0 }
    }

    /// Decides whether the run may write. `command` is the name of `EVAL`, `FCALL` or a variant.
    pub(super) fn set_mode(&mut self, mode: Mode, command: &str) -> Result<(), Failure> {
        self.is_read_only = command.ends_with("_ro") || mode == Mode::NoWrites;
        if self.is_read_only && mode == Mode::Writes {
            let text = "Can not execute a script with write flag using *_ro command.";
            return Err(Failure::Invalid(Value::error(text)));
        }
        Ok(())
    }

    pub(super) fn explain(&mut self, failure: Failure) -> Stop {
        match failure {
            Failure::Invalid(error) => Stop::Error(error),
            Failure::Stopped => self.stop.take().expect("only this host stops its script"),
            Failure::OutOfMemory => self.cx.out_of_memory(),
        }
    }

    fn stop(&mut self, stop: Stop) -> Stopped {
        self.stop = Some(stop);
        Stopped
    }

    fn find_allowed(&self, words: &[Bytes]) -> Result<&'static Command, &'static str> {
        let command = Command::lookup(words).map_err(|error| match error {
            LookupError::WrongArity(_) => "Wrong number of args calling command from script",
            _ => "Unknown command called from script",
        })?;
        if command.has(Flags::SCRIPTING | Flags::NO_SCRIPT) {
            return Err("This Redis command is not allowed from script");
        }
        if self.is_read_only && command.has(Flags::WRITE | Flags::PUBLISH) {
            return Err("Write commands are not allowed from read-only scripts.");
        }
        Ok(command)
    }
}

impl Host for CallHost<'_, '_> {
    fn charge(&mut self, units: usize) -> Result<(), Stopped> {
        self.cx.charge(units).map_err(|stop| self.stop(stop))
    }

    fn call(&mut self, words: &[Bytes], protocol: Protocol) -> Result<Value, Stopped> {
        let command = match self.find_allowed(words) {
            Ok(command) => command,
            Err(message) => return Ok(Value::error(message)),
        };
        if let Err(denial) = command.check_rules(&self.cx.caller().rights, words) {
            self.cx.note(Note::Denied(command.name.to_owned()));
            return Ok(denial.reply(&self.cx.caller().user, command));
        }
        self.cx.set_protocol(protocol);
        let reply = self.cx.run_command(command, words).map_err(|stop| self.stop(stop))?;
        self.reply_bytes = self.cx.last_step_bytes();
        Ok(reply)
    }

    fn resize(&mut self, bytes: usize) -> usize {
        self.cx.resize_script(bytes).saturating_sub(std::mem::take(&mut self.reply_bytes))
    }

    /// A command that reads some keys and writes others is reported to need both rights for all.
    fn may_call(&mut self, words: &[Bytes]) -> Option<bool> {
        let Ok(command) = Command::find(words) else {
            return Command::named(&words[0]).map(|_| false);
        };
        let rights = &self.cx.caller().rights;
        if command.check_rules(rights, words).is_err() {
            return Some(false);
        }
        if command.has(Flags::PUBLISH) {
            let may_write = rights.allows_channel(KeyAccess::Write, &words[1]);
            return Some(may_write && may_publish_here(self.cx));
        }
        Some(match command.parse(words, self.cx.argument_limits(), self.cx.space()) {
            Parsed::Keys(plan) => plan.operations.iter().all(|each| rights.allows_operation(each)),
            _ if command.has(Flags::ADMIN | Flags::FLUSH) => rights.is_admin,
            _ => command.keys(words).all(|key| {
                rights.databases.contains(self.cx.space())
                    && rights.allows_name(KeyAccess::Read, key)
                    && (command.is_read_only() || rights.allows_name(KeyAccess::Write, key))
            }),
        })
    }

    fn log(&mut self, level: u8, text: &[u8]) {
        let text = String::from_utf8_lossy(&text[..text.len().min(LOG_BYTES_MAX)]).into();
        self.cx.note(Note::Log { level, text });
    }

    fn seed(&mut self) -> u64 {
        self.cx.rng().next_u64()
    }
}
