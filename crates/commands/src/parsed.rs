//! A parsed command.

use crate::{Blocking, OperatorCommand, Plan, PubSubCommand, ScriptId, TrackingCommand};
use bytes::Bytes;
use flotilla_api::redis::{Pattern, Protocol, Value};
use flotilla_types::{Operation, Slot, Space, ValueType};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Parsed {
    /// The reply is known already.
    Reply(Value),
    Keys(Plan),
    /// Puts that happen only if all their keys are absent.
    SetIfAbsent(Vec<Operation>),
    /// Reads the heads of the keys to watch.
    Watch(Vec<Operation>),
    Exec,
    /// The command runs within a [`crate::CallRequest`].
    NeedsExecutor,
    /// Like [`Parsed::NeedsExecutor`], but it is repeated until it finds something.
    Block(Box<Blocking>),
    Keyspace(KeyspaceCommand),
    Search(Box<SearchCommand>),
    PubSub(PubSubCommand),
    Connection(ConnectionCommand),
    Tracking(TrackingCommand),
    Server(ServerCommand),
    Operator(OperatorCommand),
    ScriptCache(ScriptCacheCommand),
}

/// It concerns many shards, and is not atomic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyspaceCommand {
    Keys(Pattern),
    Scan { cursor: u64, pattern: Pattern, count: u64, value_type: Option<ValueType> },
    RandomKey,
    Count,
    CountInSlot(Slot),
    FlushDatabase,
    FlushAll,
}

/// It concerns the indexes of a database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchCommand {
    List,
    OnIndex { name: Bytes, action: IndexAction },
}

/// With the arguments after the name of the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IndexAction {
    Create(Vec<Bytes>),
    /// With the words after `ADD`.
    Alter(Vec<Bytes>),
    /// For these three, the name is that of an alias. Two have the name of its index.
    AddAlias(Bytes),
    UpdateAlias(Bytes),
    DeleteAlias,
    ListAliases,
    Search(Vec<Bytes>),
    Aggregate(Vec<Bytes>),
    Hybrid(Vec<Bytes>),
    /// With the name of a field.
    TagValues(Bytes),
    /// With the id of the cursor, and the words after it.
    ReadCursor(u64, Vec<Bytes>),
    DeleteCursor(u64),
    Info,
    Drop,
    DropWithDocuments,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScriptCacheCommand {
    /// `None` stands for a word that is not a SHA-1.
    Exists(Vec<Option<ScriptId>>),
    Flush,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionCommand {
    Hello {
        protocol: Option<Protocol>,
        credentials: Option<Box<Credentials>>,
        /// An invalid name is reported only if the credentials are right.
        name: Option<Box<Result<String, Value>>>,
    },
    Auth(Box<Credentials>),
    Select(Space),
    Quit,
    Reset,
    Multi,
    Discard,
    Unwatch,
    Client(ClientCommand),
}

/// It reads or changes the entry of the connection in `CLIENT LIST`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClientCommand {
    Id,
    Info,
    GetName,
    SetName(String),
    SetLibrary(String),
    SetLibraryVersion(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub user: Option<Bytes>,
    pub token: Bytes,
}

/// It describes the node or the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerCommand {
    /// With the names of sections.
    Info(Vec<Bytes>),
    Config(Vec<Pattern>),
    Role,
    Time,
    LastSave,
    Wait,
    WaitForSync,
    Slots,
    Shards,
    Nodes,
    ClusterInfo,
    MyId,
}

// A pipeline moves each command several times, so rare variants keep large fields in a box.
const _: () = assert!(size_of::<Parsed>() <= 56);

impl Parsed {
    #[inline]
    pub fn operations(&self) -> &[Operation] {
        match self {
            Parsed::Keys(Plan { operations, .. })
            | Parsed::SetIfAbsent(operations)
            | Parsed::Watch(operations) => operations,
            _ => &[],
        }
    }

    /// Whether it is a `SETBIT`, or a `BITFIELD` that writes.
    #[inline]
    pub fn edits_bits(&self) -> bool {
        let Parsed::Keys(Plan { operations, shape: crate::Shape::Bits(_) }) = self else {
            return false;
        };
        operations.iter().any(|operation| operation.mutation().is_some())
    }

    /// The most bytes that a command on bits fetches for its short reply.
    #[inline]
    pub fn bytes_of_bits(&self) -> u64 {
        let Parsed::Keys(Plan { operations, shape: crate::Shape::Bits(_) }) = self else {
            return 0;
        };
        let bytes_of = |operation: &Operation| match operation {
            Operation::Range(range) => range.first.abs_diff(range.last).saturating_add(1),
            _ => 0,
        };
        operations.iter().map(bytes_of).fold(0, u64::saturating_add)
    }
}
