//! Runs calls one after another, and turns their effects into transactions (decision 45).
//!
//! Each call sees the writes of earlier ones. Calls that share a row form a group, which has one
//! [`Commit`]. The rows may be stale, so no reply is valid before the checks of its commit hold.

mod commit;
mod groups;
pub(crate) mod overlay;
#[cfg(test)]
mod tests;
mod wanted;
mod writes;

pub use commit::{Commit, Written};
pub use wanted::{Wanted, WantedHead, WantedPage};

use crate::context::Timer;
use crate::error_kind::LIMIT_OF;
use crate::{CallLimits, CallReply, CallRequest, Context, LocalStore, Scripts, Source, Stop};
use flotilla_api::redis::Value;
use flotilla_types::{Check, EventClasses, Expected, Instant, Key, Timestamp};
use groups::{Groups, Load};
use overlay::{Base, Overlay};
use std::time::Duration;
use writes::Writer;

/// The parts that all calls of a thread share.
#[derive(Clone, Copy)]
pub struct Environment<'a> {
    pub local_store: &'a dyn LocalStore,
    pub scripts: &'a Scripts,
    pub limits: &'a CallLimits,
    /// Of the cluster, as far as this node knows it.
    pub format_level: u32,
}

/// The input of one run of a call.
pub struct Attempt<'a> {
    pub request: &'a CallRequest,
    pub source: &'a dyn Source,
    /// Since the Unix epoch.
    pub now_micros: u64,
    /// Earlier than `now_micros` if the shard's clock is ahead.
    pub node_time: Timestamp,
    pub seed: u64,
    /// Below [`CallLimits::time_max`], a slow run ends with [`Delay::TimeUp`].
    pub time_max: Duration,
    /// Whether the call has run before.
    pub is_repeated: bool,
    /// Whether the rows that would be [`Commit::premises`] become keys of the call.
    pub locks_premises: bool,
}

/// Why a call has to run again. The run has left nothing in its pass.
#[derive(Debug)]
pub enum Delay {
    Missing(Box<Wanted>),
    /// It must wait for another call or commit with one of its keys.
    Busy,
    TimeUp,
    /// It needs more than [`Pass::limit_memory`] allows.
    TooLarge,
    NeedsScript([u8; 20]),
    NeedsSpace(u32),
    NeedsFirstKey,
}

pub struct Pass<'a> {
    environment: Environment<'a>,
    cpu_start: Option<Duration>,
    latest_end: Option<Instant>,
    memory_bytes_max: usize,
    runs: usize,
    overlay: Overlay,
    groups: Groups,
    keys: Vec<Key>,
    /// Each with the position of its call among the completed ones.
    premises: Vec<(usize, Check)>,
    completed: usize,
    bytes: usize,
}

/// The result of a pass.
#[derive(Debug)]
pub struct Commits {
    pub commits: Vec<Commit>,
    /// For each completed call, the position of its commit.
    pub positions: Vec<usize>,
}

impl<'a> Pass<'a> {
    pub fn new(environment: Environment<'a>) -> Pass<'a> {
        let mut overlay = Overlay::default();
        overlay.amended_bytes_min = environment.limits.page_bytes;
        Pass {
            environment,
            cpu_start: environment.local_store.cpu_time(),
            latest_end: None,
            memory_bytes_max: environment.limits.memory_bytes_max,
            runs: 0,
            overlay,
            groups: Groups::default(),
            keys: Vec::new(),
            premises: Vec::new(),
            completed: 0,
            bytes: 0,
        }
    }

    /// Gives each run less memory than a call may have.
    pub fn limit_memory(&mut self, bytes_max: usize) {
        self.memory_bytes_max = self.memory_bytes_max.min(bytes_max);
    }

    /// Adds the keyspace events of this setting to the commits.
    pub fn record_events(&mut self, setting: Option<EventClasses>) {
        self.overlay.recorded = EventClasses::recorded(setting);
    }

    /// Gives all calls one commit, also if they share no row.
    pub fn join_all(&mut self) {
        self.groups.joins_all = true;
    }

    /// Ends runs with [`Delay::TimeUp`] at this instant.
    pub fn stop_at(&mut self, instant: Instant) {
        self.latest_end = Some(instant);
    }

    pub fn run(&mut self, attempt: &Attempt) -> Result<CallReply, Delay> {
        Ok(self.run_with(attempt, |cx| cx.run_request())?.unwrap_or_else(CallReply::Refused))
    }

    /// Runs `body` in place of the commands of the call. After an error, only its reads remain.
    pub fn run_with<T>(
        &mut self,
        attempt: &Attempt,
        body: impl FnOnce(&mut Context) -> Result<T, Stop>,
    ) -> Result<Result<T, Value>, Delay> {
        let Environment { local_store, limits, .. } = self.environment;
        let time_max = attempt.time_max.min(limits.time_max);
        let timer = Timer::new(local_store.now(), self.cpu_start, time_max, self.latest_end);
        self.runs += 1;
        self.overlay.is_joined = !attempt.request.units.is_empty();
        let mut cx = Context::new(
            self.environment,
            attempt,
            &mut self.overlay,
            timer,
            self.memory_bytes_max,
        );
        let result = body(&mut cx);
        let time_given = cx.time_max();
        let wanted = cx.into_wanted();
        let premises = std::mem::take(&mut self.overlay.premises);
        let keys = self.overlay.touched().filter(|entry| !entry.is_page);
        self.keys.clear();
        self.keys.extend(keys.map(|entry| entry.key.clone()));
        let checked = |value| self.overlay.check_new_bytes(limits.new_bytes_max).map(|()| value);
        let result = match result.and_then(checked) {
            Ok(value) => Ok(Ok(value)),
            Err(stop) => self.handle_stop(stop, time_given, wanted).map(Err),
        };
        if result.is_ok() && self.try_join_group(attempt) {
            let request = attempt.request;
            self.overlay.keep_call(request.is_signed.then_some(request.caller.client));
            for (key, row) in premises {
                let expected =
                    row.map_or(Expected::Exists(false), |row| Expected::Version(row.head.version));
                self.premises.push((self.completed, Check { key, expected }));
            }
            self.completed += 1;
            return result;
        }
        self.overlay.undo_call();
        result.and(Err(Delay::Busy))
    }

    /// The keys that the last run has used, without pages.
    pub fn last_keys(&self) -> &[Key] {
        &self.keys
    }

    /// The memory of the rows and replies so far.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the error that refuses the call, unless it has to run again.
    fn handle_stop(
        &mut self,
        stop: Stop,
        time_given: Duration,
        mut wanted: Wanted,
    ) -> Result<Value, Delay> {
        self.overlay.undo_writes();
        let time_max = self.environment.limits.time_max;
        let now = self.environment.local_store.now();
        match stop {
            Stop::Error(error) => Ok(error),
            Stop::Limit(text) => Ok(Value::error(text)),
            Stop::TooLarge => Err(Delay::TooLarge),
            Stop::TimeUp if self.latest_end.is_some_and(|end| now >= end) => Err(Delay::TimeUp),
            // Earlier runs may have used the time. It goes first in the next pass.
            Stop::TimeUp if self.cpu_start.is_some() && self.runs > 1 => Err(Delay::Busy),
            Stop::TimeUp if time_given >= time_max => Ok(Value::error(format_args!(
                "the call has exceeded the time {LIMIT_OF} {time_max:?}: nothing was applied"
            ))),
            Stop::TimeUp => Err(Delay::TimeUp),
            Stop::Busy => Err(Delay::Busy),
            Stop::NeedsScript(sha) => Err(Delay::NeedsScript(sha)),
            Stop::NeedsSpace(bytes) => Err(Delay::NeedsSpace(bytes)),
            Stop::NeedsFirstKey => Err(Delay::NeedsFirstKey),
            Stop::Missing => {
                wanted.add_keys(&self.overlay);
                Err(Delay::Missing(Box::new(wanted)))
            }
        }
    }

    fn try_join_group(&mut self, attempt: &Attempt) -> bool {
        let touched = self.overlay.touched();
        let load = Load {
            calls: 1,
            bytes: self.overlay.added_bytes(),
            adds_data: self.overlay.usage().adds_data,
            adds_first: self.overlay.usage().adds_first,
            takes_data: self.overlay.usage().takes_data || self.overlay.usage().replaces_data,
            has_units: !attempt.request.units.is_empty(),
            has_guessed: !attempt.request.absent_since.is_empty()
                || touched.clone().any(|entry| matches!(entry.base, Base::Guessed)),
            is_repeated: attempt.is_repeated,
        };
        self.bytes += load.bytes + self.overlay.usage().read_bytes;
        self.groups.try_add(load, touched.filter_map(|entry| entry.user))
    }

    pub fn finish(self) -> Commits {
        let environment = self.environment;
        let Overlay { entries, messages, events, states, amendments, .. } = self.overlay;
        let (positions, loads) = self.groups.finish();
        let empty = |load: &Load| Commit {
            bytes: load.bytes,
            adds_data: load.adds_data,
            adds_first: load.adds_first,
            takes_data: load.takes_data,
            has_units: load.has_units,
            ..Commit::default()
        };
        let mut commits: Vec<Commit> = loads.iter().map(empty).collect();
        for (call, premise) in self.premises {
            commits[positions[call]].premises.push(premise);
        }
        for premises in commits.iter_mut().map(|commit| &mut commit.premises) {
            premises.sort_by_key(|premise| premise.key.clone());
            premises.dedup();
        }
        let mut writer = Writer {
            environment,
            commits: &mut commits,
            positions: &positions,
            amendments: &amendments,
        };
        for entry in entries.iter().filter(|entry| !entry.is_page) {
            writer.commit_of(entry).add_check(entry, environment.local_store);
        }
        for (id, value) in messages {
            writer.commit_of(&entries[id]).add_message(&entries[id].key, value);
        }
        writer.write(entries, states, events);
        Commits { commits, positions }
    }
}
