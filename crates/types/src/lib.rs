//! Ids, keys, mutations, log entries, memberships, time, sizes and the seeded random generator.
//! Plain values with their encodings: no decisions, I/O or clocks. `docs/glossary.md` defines the
//! terms.

mod edit;
mod entry;
mod fault;
mod id;
mod key;
mod key_range;
mod listed;
mod membership;
mod mutation;
mod outcome;
mod rng;
mod size;
mod slots;
mod time;
mod transaction;
pub mod wire;

pub use edit::{DeadlineRule, Edit, parse_integer};
pub use entry::{Entry, EntryKind, HardState, LogIndex, Term};
pub use fault::PlantedFault;
pub use id::{ClusterId, GroupId, NodeId, ReplicaId, ReplicaKey, ShardId};
pub use key::{
    Condition, KEY_BYTES_MAX, Key, KeyError, Match, SLOT_COUNT, Slot, VALUE_BYTES_DEFAULT_MAX,
    Version,
};
pub use key_range::KeyRange;
pub use membership::{Member, MemberStep, Membership, MembershipChange, Role};
pub use mutation::{Change, Mutation, MutationResult, RequestId, WriteRefusal};
pub use outcome::Outcome;
pub use rng::Rng;
pub use size::ByteSize;
pub use slots::Slots;
pub use time::{Instant, Timestamp, Ttl};
pub use transaction::{
    Check, Expected, Head, Operation, OperationResult, Transaction, TransactionResult,
};
