//! A call as it travels to its executor, and the reply (docs/internals/formats.md, "Calls").

mod encoding;
#[cfg(test)]
mod tests;
mod values;

pub use values::{reply_bytes, unshare};

use crate::arguments::database;
use crate::{Command, Flags, Invocation};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_types::{Key, Rights, Space, Timestamp, Version};
use std::sync::Arc;

/// Commands that take effect at one moment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallRequest {
    pub caller: Arc<Caller>,
    /// The database of the first command. `SELECT` changes it for the later ones.
    pub space: Space,
    /// Likewise, with `HELLO`.
    pub protocol: Protocol,
    pub commands: Vec<Invocation>,
    /// For each command, the number of its *unit*: a command or a `MULTI` that a pipeline has
    /// joined with others. Watches get the changes of each unit, and all replies survive a
    /// failover. If it is empty, the call is one unit.
    pub units: Vec<u32>,
    /// The commands run only if these keys have these versions. `None` stands for an absent key.
    pub watched: Vec<(Key, Option<Version>)>,
    /// These absent watched keys must also not have been written after these versions of their
    /// shards.
    pub absent_since: Vec<(Key, Version)>,
    /// A call with a larger reply must not write, and a read-only one is refused.
    pub reply_space: Option<u32>,
    /// Texts of scripts, by their SHA-1.
    pub scripts: Vec<([u8; 20], Bytes)>,
    /// How long its client has been blocked. The longest waiting client is served first.
    pub waited_ms: Option<u32>,
    /// Whether the error of one command refuses the whole call.
    pub is_all_or_nothing: bool,
    /// Whether its commit names the connection, for `NOLOOP`.
    pub is_signed: bool,
    /// Replaces the usual routing key, and need not be one of its keys.
    pub route: Option<Key>,
    /// A worker stores a job that it has taken, which counts as a move.
    pub returns_job: bool,
    pub hints: Hints,
    /// Whether an earlier attempt has met a failover or a full executor. It is not encoded.
    pub was_held_up: bool,
}

/// What the client's node knows about the rivals of a call. Only speed depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Hints {
    /// The route is a home with this end.
    pub home_until: Option<Timestamp>,
    /// Its commands have lost their try as a transaction.
    pub has_lost: bool,
    /// An earlier attempt has waited so long in vain. The call stays ahead of newer work.
    pub overdue_ms: u16,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    pub user: Bytes,
    pub rights: Rights,
    /// Identifies the connection in the cluster.
    pub client: u64,
}

/// Only [`CallReply::Done`] has had an effect.
#[derive(Clone, Debug, PartialEq)]
pub enum CallReply {
    Done(Answer),
    WatchFailed,
    /// The error for the whole call, such as a limit.
    Refused(Value),
    /// The call must be sent again with the texts of all its scripts.
    NeedsScript([u8; 20]),
    /// The call must be sent again with space for a reply of this size.
    NeedsSpace(u32),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Answer {
    /// One for each command.
    pub values: Vec<Value>,
    pub has_written: bool,
    /// With [`CallRequest::is_all_or_nothing`], the version that the call has given its first key.
    /// `None` if a later call of the same commit has replaced it.
    pub version: Option<Version>,
    pub notes: Vec<Note>,
}

/// Something for the client's node, usually a line of a log.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Note {
    /// From `redis.log`.
    Log { level: u8, text: String },
    /// The user lacked a right for the command with this name.
    Denied(String),
    /// The keys at these positions of [`CallRequest::keys`] have this home.
    Home { key: Key, until: Timestamp, positions: Vec<u8> },
}

impl Caller {
    pub fn admin() -> Arc<Caller> {
        Arc::new(Caller { user: Bytes::new(), rights: Rights::ADMIN, client: 0 })
    }
}

impl CallRequest {
    /// The `reply_space` of a call whose client has left. It may write, but not take data.
    pub const NO_READER: u32 = 0;

    pub fn new(
        caller: Arc<Caller>,
        space: Space,
        protocol: Protocol,
        commands: Vec<Invocation>,
    ) -> CallRequest {
        CallRequest {
            caller,
            space,
            protocol,
            commands,
            units: Vec::new(),
            watched: Vec::new(),
            absent_since: Vec::new(),
            reply_space: None,
            scripts: Vec::new(),
            waited_ms: None,
            is_all_or_nothing: false,
            is_signed: false,
            route: None,
            returns_job: false,
            hints: Hints::default(),
            was_held_up: false,
        }
    }

    /// Resolves each command with [`Invocation::resolve_or_defer`].
    pub fn from_words(
        caller: Arc<Caller>,
        space: Space,
        protocol: Protocol,
        commands: Vec<Vec<Bytes>>,
    ) -> CallRequest {
        let commands = commands.into_iter().map(Invocation::resolve_or_defer).collect();
        CallRequest::new(caller, space, protocol, commands)
    }

    /// The words of all commands.
    pub fn words(&self) -> impl Iterator<Item = &Bytes> {
        self.commands.iter().flat_map(|invocation| &invocation.words)
    }

    /// The declared keys, then the watched ones. A key may occur several times.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        let mut selected = self.space;
        let declared = self.commands.iter().flat_map(move |Invocation { command, words }| {
            if command.has(Flags::SELECT) {
                selected = database(&words[1]).unwrap_or(selected);
            }
            let space = selected;
            command.keys(words).filter_map(move |word| Key::in_space(space, word.clone()).ok())
        });
        declared.chain(self.watched.iter().map(|(key, _)| key.clone()))
    }

    /// The key whose leader runs it.
    pub fn routing_key(&self) -> Option<Key> {
        self.route.clone().or_else(|| self.waking_key()).or_else(|| self.keys().next())
    }

    /// The key that has woken its blocked client. The tries of all rivals for that key are put in
    /// order. A pop ends by asking for its length, and any other command counts by its first key.
    pub fn waking_key(&self) -> Option<Key> {
        self.waited_ms?;
        if self.commands.len() > 1 { self.keys().last() } else { self.keys().next() }
    }

    /// Whether the command with this index is the last of its unit.
    pub(crate) fn ends_unit(&self, at: usize) -> bool {
        at + 1 == self.commands.len() || self.units.get(at) != self.units.get(at + 1)
    }

    /// Whether its route is not its first key.
    pub fn is_away(&self) -> bool {
        self.route.is_some() && self.route != self.keys().next()
    }

    /// Whether it runs at a home that is not its first key.
    pub fn is_guest(&self) -> bool {
        self.hints.home_until.is_some() && self.is_away()
    }

    /// The shard of this key has its ticket. No outcome depends on the shard of a home.
    pub fn ticket_key(&self) -> Option<Key> {
        if self.is_guest() { self.keys().next() } else { self.routing_key() }
    }

    /// Whether its reply may be the only copy of an item.
    pub fn may_take_items(&self) -> bool {
        self.takes_items() || self.has_script()
    }

    /// Whether it only reads, and has no script. It can then run on the client's node.
    pub fn is_read_only(&self) -> bool {
        self.rows().all(|command| command.is_read_only() && !command.has(Flags::RUNS_SCRIPT))
    }

    pub fn has_script(&self) -> bool {
        self.rows().any(|command| command.has(Flags::RUNS_SCRIPT | Flags::FUNCTIONS))
    }

    pub fn calls_function(&self) -> bool {
        self.rows().any(|command| command.has(Flags::FUNCTIONS) && command.has(Flags::RUNS_SCRIPT))
    }

    /// Whether it pops or moves items outside of a script.
    pub fn takes_items(&self) -> bool {
        self.rows().any(|command| command.has(Flags::TAKES_ITEMS))
    }

    /// Whether it pops items outside of a script.
    pub fn has_pop(&self) -> bool {
        self.rows().any(|command| command.has(Flags::POP))
    }

    fn rows(&self) -> impl Iterator<Item = &'static Command> {
        self.commands.iter().map(|invocation| invocation.command)
    }
}
