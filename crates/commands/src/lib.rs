//! The Redis commands (docs/reference/redis-commands.md). This crate has no I/O and no clock.
//!
//! [`Command::find`] looks words up in the table, and [`Command::parse`] returns a [`Parsed`]. For
//! strings, that is a [`Plan`]: operations of a transaction, and the reply to their results.
//! Scripts and collections read before they write. They travel in a [`CallRequest`], and run in a
//! [`Pass`].
//!
//! | Module | Content |
//! |---|---|
//! | `table`, `invocation`, `arguments`, `parsed`, `plan` | finds and parses commands |
//! | `acl` | the rules of users, as Redis spells them |
//! | `plain` | the gets and sets that need no parser |
//! | `families` | the commands |
//! | `collections`, `tree` | how collections are stored: their items; heads and pages |
//! | `blocking` | the keys and the timeout of a blocking command |
//! | `context`, `limits` | rows, rights, time and limits, as a command sees them |
//! | `pass`, `local_store` | runs calls, and turns their effects into transactions; its inputs |
//! | `events` | the keyspace events of a commit |
//! | `key_list` | the keys for `KEYS` and `SCAN` within a call |
//! | `request` | a call and its reply between nodes |
//! | `error_kind` | classifies error replies |
//! | `transfer` | collections as items, for HTTP, exports and imports |
//! | `memory_store`, `testing` | runs calls without a node, for tests |

pub mod acl;
mod arguments;
mod blocking;
pub mod collections;
mod context;
mod error_kind;
mod events;
mod families;
#[cfg(test)]
mod golden;
mod invocation;
mod key_list;
mod limits;
mod local_store;
mod memory_store;
mod parsed;
mod pass;
mod plain;
mod plan;
mod request;
mod table;
pub mod testing;
pub mod transfer;
mod tree;

pub use arguments::{Limits, ValueAccess};
pub use blocking::{Awaited, Blocking};
pub use context::{Context, Row, Stop, damage_text};
pub use error_kind::ErrorKind;
pub use events::{Event, EventRecord};
pub use families::operator::{
    AclCommand, ClientAction, ClientFilter, ClientQuery, ClientType, OperatorCommand,
};
pub use families::pubsub::{Message, PubSubCommand, SubscriptionKind};
pub use families::script::{Scripts, functions};
pub use families::script_cache::{ScriptId, ScriptUse};
pub use families::stream;
pub use families::tracking::{TrackingCommand, TrackingMode, TrackingOptions};
pub use flotilla_lua::{parse_sha1, sha1, sha1_hex};
pub use flotilla_types::{Lifetime, LocalRow};
pub use invocation::Invocation;
pub use key_list::{FIRST_SAVED_CURSOR, KeyList, KeyQuery, ScanStart, ScanStep};
pub use limits::{CallLimits, limit_text};
pub use local_store::{Found, LocalStore, NoReplicas, Source, Step};
pub use memory_store::MemoryStore;
pub use parsed::{
    ClientCommand, ConnectionCommand, Credentials, IndexAction, KeyspaceCommand, Parsed,
    ScriptCacheCommand, SearchCommand, ServerCommand,
};
pub use pass::{
    Attempt, Commit, Commits, Delay, Environment, Pass, Wanted, WantedHead, WantedPage, Written,
};
pub use plain::{Plain, PlainPut};
pub use plan::{Plan, Shape, reply_not_kept};
pub use request::{Answer, CallReply, CallRequest, Caller, Note, reply_bytes, unshare};
pub use table::{Command, Flags, LookupError, Module};
pub use tree::{DetachedPages, SweepStep};
