//! The properties of a command. Code outside of its family tests these, never its name or group.

bitflags::bitflags! {
    /// Clients see only the flags that Redis has too.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Flags: u64 {
        /// It may change keys.
        const WRITE = 1 << 0;
        /// It reads keys, and changes none.
        const READ_ONLY = 1 << 1;
        /// Only `COMMAND` uses it.
        const DENY_OOM = 1 << 2;
        /// Only `COMMAND` uses it.
        const FAST = 1 << 3;
        /// It may wait for data. The `wait` of its row has the details.
        const BLOCKING = 1 << 4;
        /// It is for administrators, and `MONITOR` does not show it.
        const ADMIN = 1 << 5;
        /// It uses channels instead of keys.
        const PUBSUB = 1 << 6;
        /// A script may not run it.
        const NO_SCRIPT = 1 << 7;
        /// It runs without credentials.
        const NO_AUTH = 1 << 8;
        /// It is refused after `MULTI`.
        const NO_MULTI = 1 << 9;
        /// Only `COMMAND` uses it.
        const STALE = 1 << 10;
        /// Only `COMMAND` uses it.
        const MAY_REPLICATE = 1 << 11;
        /// Only `COMMAND` uses it.
        const NO_MANDATORY_KEYS = 1 << 12;
        /// It has subcommands.
        const CONTAINER = 1 << 13;
        /// It lists the subcommands of its container.
        const HELP = 1 << 14;
        /// Its reply is the only record of the items that a client has taken.
        const POP = 1 << 15;
        /// It returns items, which stay in a second list or pending.
        const MOVE = 1 << 16;
        /// It only removes or moves items, and a client that misses its reply loses none.
        const REMOVE = 1 << 17;
        /// It writes only with `STORE`, and then to a second key.
        const OPTIONAL_STORE = 1 << 18;
        /// Its patterns name keys that it does not declare.
        const KEY_PATTERNS = 1 << 19;
        /// It deletes whole databases.
        const FLUSH = 1 << 20;
        /// Its argument is the database of the later commands.
        const SELECT = 1 << 21;
        /// It writes to the channel in its first argument.
        const PUBLISH = 1 << 22;
        /// It runs at once after `MULTI`.
        const SKIPS_QUEUE = 1 << 23;
        /// It ends the transaction, even if it is refused.
        const EXEC = 1 << 24;
        /// If it is refused, the next transaction must not run.
        const WATCH = 1 << 25;
        /// A subscriber may run it in RESP2.
        const WHILE_SUBSCRIBED = 1 << 26;
        /// A subscriber in RESP2 gets its reply in the shape of a message.
        const PING = 1 << 27;
        /// A small request has a large reply, or a large [`crate::Parsed`].
        const VERBOSE = 1 << 28;
        /// It runs or manages scripts. A script may not run it.
        const SCRIPTING = 1 << 29;
        /// It runs or manages functions.
        const FUNCTIONS = 1 << 33;
        /// It runs the script or function in its first argument.
        const RUNS_SCRIPT = 1 << 30;
        /// It names its script by the SHA-1 instead of bringing the text.
        const BY_SHA = 1 << 31;
        /// It stores the script in its argument.
        const LOADS_SCRIPT = 1 << 32;
        /// It returns only a part of a string, or a fact about it.
        const READS_PART = 1 << 35;
        /// It deletes its keys, and writes nothing else.
        const DELETES = 1 << 36;
        /// It reads, sets or enforces the deadlines of the fields of a hash.
        const FIELD_DEADLINES = 1 << 34;
    }
}

impl Flags {
    /// A command with one of these must not run for a client that has left.
    pub const TAKES_ITEMS: Flags = Flags::POP.union(Flags::MOVE);

    /// A command with one of these works while a disk is full (decision 53). Moves and claims may
    /// add a few bytes, but a worker needs them before it can remove its job.
    pub const REMOVES_ITEMS: Flags = Flags::TAKES_ITEMS.union(Flags::REMOVE);

    /// The name of a single flag in the reply to `COMMAND`.
    pub(super) fn redis_name(self) -> Option<&'static str> {
        Some(match self {
            Flags::WRITE => "write",
            Flags::READ_ONLY => "readonly",
            Flags::DENY_OOM => "denyoom",
            Flags::FAST => "fast",
            Flags::BLOCKING => "blocking",
            Flags::ADMIN => "admin",
            Flags::PUBSUB => "pubsub",
            Flags::NO_SCRIPT => "noscript",
            Flags::NO_AUTH => "no_auth",
            Flags::NO_MULTI => "no_multi",
            Flags::STALE => "stale",
            Flags::MAY_REPLICATE => "may_replicate",
            Flags::NO_MANDATORY_KEYS => "no_mandatory_keys",
            _ => return None,
        })
    }
}
