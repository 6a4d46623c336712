//! A command or a whole `MULTI` in a pipeline, and the commands that cannot be one.

use crate::Session;
use crate::commit::{Part, Queued};
use crate::dispatch::Accepted;
use crate::multi::Multi;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{
    ConnectionCommand, Flags, Invocation, Parsed, TrackingCommand, reply_bytes,
};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_types::{Operation, ShardId, Slot, Transaction};

/// A larger `MULTI`, or command on strings, runs alone.
const BYTES_MAX: usize = 2 << 20;

pub(super) struct Member {
    /// The command, or the `EXEC`. Its words are empty if it was rejected.
    pub(super) last: Queued,
    /// The commands of a `MULTI`.
    pub(super) queued: Option<Vec<Queued>>,
    /// `None` unless it is certain to use exactly one.
    pub(super) shard: Option<ShardId>,
    pub(super) writes: bool,
    /// Whether it only returns one whole value.
    pub(super) is_get: bool,
    /// Whether it follows a command without keys, such as `PING`.
    pub(super) follows_reply: bool,
    /// The reply and its size, held until the earlier commands have theirs.
    pub(super) reply: Option<(Value, usize)>,
}

impl Member {
    pub(super) fn new(
        Accepted { parsed, invocation }: Accepted,
        queued: Option<Vec<Queued>>,
        slots: &SlotMap,
    ) -> Member {
        let Invocation { command, words } = invocation;
        let last = Queued { command, words, parsed };
        let mut member = Member {
            last,
            queued,
            shard: None,
            writes: false,
            is_get: false,
            follows_reply: false,
            reply: None,
        };
        if let [operation] = member.last.parsed.operations() {
            member.shard = Some(slots.shard_of(operation.key()));
            member.writes = operation.mutation().is_some();
            member.is_get = operation.is_get() && !command.has(Flags::READS_PART);
            return member;
        }
        let writes = member.commands().any(Queued::writes);
        member.writes = writes;
        member.shard = member.only_shard(slots);
        if member.commands().next().is_none() {
            member.set_reply(member.reply_from(&mut std::iter::empty()));
        }
        member
    }

    pub(super) fn all_commands(&self) -> &[Queued] {
        self.queued.as_deref().unwrap_or(std::slice::from_ref(&self.last))
    }

    /// Those whose replies are not known beforehand.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Queued> + Clone {
        self.all_commands().iter().filter(|queued| !matches!(queued.parsed, Parsed::Reply(_)))
    }

    /// The names of its declared keys.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.commands().flat_map(|queued| queued.command.keys(&queued.words))
    }

    fn only_shard(&self, slots: &SlotMap) -> Option<ShardId> {
        let uses_other_keys =
            Flags::RUNS_SCRIPT | Flags::FUNCTIONS | Flags::PUBSUB | Flags::KEY_PATTERNS;
        if self.commands().any(|queued| queued.command.has(uses_other_keys)) {
            return None;
        }
        let mut shards = self.keys().map(|key| slots.find(Slot::of(key)).0);
        shards.next().filter(|first| shards.all(|shard| shard == *first))
    }

    /// Whether it is a transaction by itself: a `MULTI`, or a command on several strings that
    /// needs checks, space or several shards.
    pub(super) fn is_transaction(&self) -> bool {
        match &self.last.parsed {
            Parsed::Keys(plan) => {
                self.shard.is_none()
                    || matches!(plan.operations[..], [Operation::Get(_), Operation::Get(_), ..])
            }
            parsed => matches!(parsed, Parsed::Exec | Parsed::SetIfAbsent(_)),
        }
    }

    pub(super) fn as_part(&self) -> Part<'_> {
        Part {
            commands: self.all_commands(),
            shard: self.shard,
            writes: self.writes,
            is_transaction: self.is_transaction(),
        }
    }

    /// Whether it needs no batch when it is alone. Others begin as a transaction, and may become a
    /// call.
    pub(super) fn can_run_directly(&self) -> bool {
        match self.last.parsed {
            Parsed::Keys(_) => self.shard.is_some() && !self.last.command.has(Flags::READS_PART),
            _ => self.queued.is_none(),
        }
    }

    /// Takes one value for each of its [`Member::commands`].
    pub(super) fn reply_from(&self, values: &mut impl Iterator<Item = Value>) -> Value {
        let mut reply_of = |queued: &Queued| match &queued.parsed {
            Parsed::Reply(reply) => reply.clone(),
            _ => values.next().expect("each command has a reply"),
        };
        match &self.queued {
            Some(queued) => Value::Array(queued.iter().map(reply_of).collect()),
            None => reply_of(&self.last),
        }
    }

    pub(super) fn set_reply(&mut self, reply: Value) {
        assert!(self.is_open(), "a command runs once");
        let bytes = reply_bytes(&reply);
        self.reply = Some((reply, bytes));
    }

    /// Whether it has yet to run.
    pub(super) fn is_open(&self) -> bool {
        self.reply.is_none()
    }

    pub(super) fn reply_bytes(&self) -> usize {
        self.reply.as_ref().map_or(0, |(_, bytes)| *bytes)
    }
}

/// What a command adds to a transaction with others. An edit of bits joins them only in a call.
pub(super) fn joined_bytes(parsed: &Parsed) -> usize {
    if parsed.edits_bits() {
        0
    } else {
        parsed.operations().iter().map(Operation::data_bytes).sum()
    }
}

impl Session<'_> {
    /// Whether a command can wait in a pipeline. The others end a step, and run alone: they block,
    /// use a whole database, or concern the server or the connection.
    pub(super) fn may_join(&self, parsed: &Parsed) -> bool {
        let fits = |operations: &[Operation]| {
            (1..=Transaction::OPERATIONS_MAX).contains(&operations.len())
                && joined_bytes(parsed) <= BYTES_MAX
        };
        match parsed {
            Parsed::Reply(_) | Parsed::NeedsExecutor => true,
            Parsed::Keys(plan) => fits(&plan.operations),
            Parsed::SetIfAbsent(puts) => fits(puts),
            Parsed::Exec => self.may_join_whole(&self.multi),
            _ => false,
        }
    }

    fn may_join_whole(&self, multi: &Multi) -> bool {
        let parsed = || multi.queued().iter().map(|queued| &queued.parsed);
        let data_bytes = || parsed().map(joined_bytes).sum();
        // `MSETNX` joins as a call, which has lower limits than its transaction.
        let has_set_if_absent = parsed().any(|parsed| matches!(parsed, Parsed::SetIfAbsent(_)));
        let needs_executor = parsed().any(|parsed| *parsed == Parsed::NeedsExecutor);
        !multi.watches_keys()
            && !multi.has_failed()
            && (needs_executor || !has_set_if_absent)
            && multi.bytes().max(data_bytes()) <= BYTES_MAX
            && parsed().all(|parsed| self.may_join(parsed))
    }

    /// Runs a command that only prepares later ones, so that earlier ones need not run first.
    pub(super) fn prepare(&mut self, parsed: &Parsed) -> Option<Value> {
        use ConnectionCommand::{Discard, Multi, Unwatch};
        let result = match parsed {
            Parsed::Connection(call @ (Multi | Discard | Unwatch)) => self.change(call.clone()),
            Parsed::Tracking(TrackingCommand::Caching(mode)) => {
                self.tracking.reverse(*mode).map(|()| Value::OK)
            }
            _ => return None,
        };
        Some(result.unwrap_or_else(|error| error))
    }

    /// Ends a `MULTI` that [may join](Session::may_join). The error is the reply to its `EXEC`.
    pub(super) fn take_queued(&mut self) -> Result<Vec<Queued>, Value> {
        let has_untracked_reads = self.track_transaction();
        assert!(!has_untracked_reads, "a MULTI that changes the tracking runs alone");
        self.tracking.end_command();
        let multi = self.multi.end("EXEC")?;
        self.check_queued_rights(&multi)?;
        multi.into_queued()
    }
}
