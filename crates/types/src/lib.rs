//! Ids, keys, mutations, log entries, memberships, time, sizes and the seeded random generator.
//! Plain values with their encodings, and the effect of a mutation on its key: no I/O or clocks.
//! `docs/reference/glossary.md` defines the terms.

mod bit_field;
mod chunks;
mod counter;
pub mod earth;
mod edit;
mod entry;
mod evaluate;
mod event_classes;
pub mod failure_detection;
mod fault;
mod feature;
mod field_times;
pub mod float;
mod id;
mod id_map;
pub mod index;
mod key;
mod key_head;
mod key_range;
mod limit_factor;
mod listed;
mod membership;
mod mutation;
mod outcome;
pub mod page;
mod pages;
mod patch;
mod pieces;
mod pool;
mod rights;
mod rng;
mod shard_clock;
mod size;
mod slots;
mod space;
mod tag;
mod ticket;
mod time;
mod transaction;
pub mod wire;

pub use bit_field::{BitAction, BitField, FieldBytes, Overflow};
pub use chunks::{Chunk, Chunks};
pub use counter::{Counter, Histogram};
pub use edit::{DeadlineRule, Edit, Lifetime, parse_integer};
pub use entry::{Entry, EntryKind, HardState, LogIndex, Term};
pub use evaluate::{KeyUpdate, LocalRow, Stored, evaluate};
pub use event_classes::EventClasses;
pub use fault::PlantedFault;
pub use feature::Feature;
pub use field_times::FieldTimes;
pub use id::{ClusterId, GroupId, NodeId, ReplicaId, ReplicaKey, ShardId};
pub use id_map::{Id, IdMap, IdSet};
pub use key::{
    Condition, KEY_BYTES_MAX, Key, KeyError, Match, SLOT_COUNT, Slot, VALUE_BYTES_CEILING,
    VALUE_BYTES_DEFAULT_MAX, VERSION_MARGIN, Version,
};
pub use key_head::{CHUNK_BYTES, INLINE_VALUE_BYTES_MAX, KeyHead};
pub use key_range::KeyRange;
pub use limit_factor::LimitFactor;
pub use membership::{Member, MemberStep, Membership, MembershipChange, Role};
pub use mutation::{Change, Mutation, MutationResult, RequestId, WriteRefusal};
pub use outcome::Outcome;
pub use pages::{Pages, Root};
pub use patch::Patch;
pub use pieces::Piece;
pub use pool::{Permit, Pool, PoolId, Pools, SMALL_BYTES_MAX};
pub use rights::{CommandRule, DatabaseSet, KeyAccess, Rights};
pub use rng::Rng;
pub use shard_clock::CLOCK_TOLERANCE_MS;
pub use size::ByteSize;
pub use slots::Slots;
pub use space::{Purpose, Space};
pub use tag::{Tag, ValueType};
pub use ticket::{KeptReply, WriteTicket};
pub use time::{Instant, Timestamp, Ttl};
pub use transaction::{
    ByteRange, Check, Expected, Head, Operation, OperationResult, Transaction, TransactionResult,
};
