//! The world of a command within a call: rows, rights, time, random numbers and limits.

mod dispatch;
mod events;
mod field_expiry;
mod internal_rows;
mod listing;
mod memory;
mod operations;
mod rows;
mod stop;
#[cfg(test)]
mod tests;
mod timer;

pub use rows::Row;
pub use stop::{Stop, damage_text};
pub(crate) use timer::Timer;

use crate::events::EventRule;
use crate::pass::overlay::Overlay;
use crate::tree::RemovalWork;
use crate::{
    Attempt, CallLimits, CallRequest, Caller, Command, Environment, Message, Note, Scripts, Source,
    Wanted,
};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_types::{Feature, Key, KeyAccess, PlantedFault, Rng, Space, Timestamp};
use memory::Memory;

/// Further notes of the same kind are dropped.
const NOTES_MAX: usize = 64;
const LOG_BYTES_MAX: usize = 1 << 10;

/// One run of one call.
pub struct Context<'a> {
    environment: Environment<'a>,
    request: &'a CallRequest,
    source: &'a dyn Source,
    overlay: &'a mut Overlay,
    timer: Timer,
    memory: Memory,
    now: Timestamp,
    now_micros: u64,
    node_time: Timestamp,
    rng: Rng,
    space: Space,
    protocol: Protocol,
    /// The innermost running command.
    command: &'static Command,
    event_rule: Option<EventRule>,
    /// The number of running commands: 2 in a command of a script.
    depth: u32,
    started_commands: u64,
    notes: Vec<Note>,
    wanted: Wanted,
    removal_work: RemovalWork,
    /// See [`Context::expiring`].
    is_expiring: bool,
    /// Whether a command has written anything else.
    has_own_writes: bool,
    /// Whether the current command of the client has written a key. A script is one command.
    has_command_written: bool,
    /// Whether that command alone is one of the [`CallRequest::units`].
    is_own_unit: bool,
    /// See [`Attempt::locks_premises`].
    locks_premises: bool,
}

impl<'a> Context<'a> {
    pub(crate) fn new(
        environment: Environment<'a>,
        attempt: &Attempt<'a>,
        overlay: &'a mut Overlay,
        timer: Timer,
        memory_bytes_max: usize,
    ) -> Context<'a> {
        Context {
            environment,
            request: attempt.request,
            source: attempt.source,
            overlay,
            timer,
            memory: Memory::new(memory_bytes_max),
            now: Timestamp(attempt.now_micros / 1000),
            now_micros: attempt.now_micros,
            node_time: attempt.node_time,
            rng: Rng::new(attempt.seed),
            space: attempt.request.space,
            protocol: attempt.request.protocol,
            command: &Command::BLANK,
            event_rule: None,
            depth: 0,
            started_commands: 0,
            notes: Vec::new(),
            wanted: Wanted::default(),
            removal_work: RemovalWork::default(),
            is_expiring: false,
            has_own_writes: false,
            has_command_written: false,
            is_own_unit: false,
            locks_premises: attempt.locks_premises,
        }
    }

    pub(crate) fn into_wanted(self) -> Wanted {
        self.wanted
    }

    /// The time is fixed during a call.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// It rises by 1 with each command of the request, because rate limiters use it as a member.
    pub fn now_micros(&self) -> u64 {
        self.now_micros
    }

    /// Each run of a call gets the same numbers, so it asks for the same rows.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// The selected database.
    pub fn space(&self) -> Space {
        self.space
    }

    pub fn set_space(&mut self, space: Space) {
        self.space = space;
    }

    pub fn caller(&self) -> &'a Caller {
        &self.request.caller
    }

    pub fn limits(&self) -> &'a CallLimits {
        self.environment.limits
    }

    pub(crate) fn allows(&self, feature: Feature) -> bool {
        feature.is_allowed_at(self.environment.format_level)
    }

    pub(crate) fn removal_work(&mut self) -> &mut RemovalWork {
        &mut self.removal_work
    }

    pub fn scripts(&self) -> &'a Scripts {
        self.environment.scripts
    }

    /// The text of a script, if it was sent with the call.
    pub fn script_text(&self, sha: &[u8; 20]) -> Option<&'a Bytes> {
        self.request.scripts.iter().find(|(own, _)| own == sha).map(|(_, text)| text)
    }

    /// Whether a script runs the current command.
    pub fn is_nested(&self) -> bool {
        self.depth > 1
    }

    /// See [`crate::LocalStore::subscribers`].
    pub fn subscribers(&self, message: &Message) -> u64 {
        self.environment.local_store.subscribers(message)
    }

    pub fn has_fault(&self, fault: PlantedFault) -> bool {
        self.environment.local_store.has_fault(fault)
    }

    /// Counts work, and fails if the time is up. A unit takes about 10 ns: one instruction of Lua,
    /// or 64 bytes.
    #[inline]
    pub fn charge(&mut self, units: usize) -> Result<(), Stop> {
        self.timer.charge(units, self.environment.local_store).or_else(|_| self.continue_run())
    }

    /// Counts work that is done, and never fails: a run must not be repeated because it has ended.
    pub(crate) fn note_work(&mut self, units: usize) {
        self.timer.note(units);
    }

    /// Moves a call to the second thread before it begins work for which this run has no time.
    pub(crate) fn expect_work(&self, units: usize) -> Result<(), Stop> {
        if self.timer.is_too_short_for(units) { self.require_large_run() } else { Ok(()) }
    }

    /// The time of this run, which may have been extended.
    pub(crate) fn time_max(&self) -> std::time::Duration {
        self.timer.time_max()
    }

    /// A new run would only repeat this one, unless it is looping on rows that never existed
    /// together.
    #[cold]
    fn continue_run(&mut self) -> Result<(), Stop> {
        let Environment { local_store, limits, .. } = self.environment;
        while self.source.has_spare_time()
            && self.overlay.touched().all(|entry| entry.is_current_in(local_store))
            && self.timer.extend(limits.time_max)
        {
            if self.timer.charge(0, local_store).is_ok() {
                return Ok(());
            }
        }
        Err(Stop::TimeUp)
    }

    /// Fails unless the caller has this right.
    pub fn require(&mut self, access: KeyAccess, key: &Key) -> Result<(), Stop> {
        let is_allowed = self.is_expiring || self.caller().rights.allows_key(access, key);
        if is_allowed { Ok(()) } else { Err(self.deny("a key")) }
    }

    /// The error for a missing right. The audit log gets a line.
    pub fn deny(&mut self, subject: &str) -> Stop {
        self.note(Note::Denied(self.command.name.to_owned()));
        Stop::Error(Value::Error(format!("NOPERM No permissions to access {subject}")))
    }

    /// The note leaves with the reply, so a run whose checks fail leaves no trace.
    pub fn note(&mut self, mut note: Note) {
        let kind = std::mem::discriminant(&note);
        let similar = self.notes.iter().filter(|other| std::mem::discriminant(*other) == kind);
        if similar.count() >= NOTES_MAX {
            return;
        }
        if let Note::Log { text, .. } = &mut note {
            text.truncate(text.floor_char_boundary(LOG_BYTES_MAX));
            text.shrink_to_fit();
        }
        self.notes.push(note);
    }
}
