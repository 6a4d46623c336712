//! A transaction and its result, as clients see them.

use crate::wire::{DecodeError, Reader, Write};
use crate::{KeptReply, Key, Mutation, MutationResult, RequestId, Tag, Timestamp, Version};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Bytes, BytesMut};
use std::ops::Range;

/// The number of [`Operation::Write`] in the derived encoding.
const WRITE: u8 = 2;

/// Runs `then` if all checks hold, else `otherwise`. All of it takes effect at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Transaction {
    pub checks: Vec<Check>,
    pub then: Vec<Operation>,
    pub otherwise: Vec<Operation>,
    /// Transactions with the same id take effect once.
    pub request_id: Option<RequestId>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Check {
    pub key: Key,
    pub expected: Expected,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Expected {
    Exists(bool),
    Version(Version),
    /// False for a collection.
    Value(Bytes),
    /// The key is absent, and was not written after this version of its shard.
    AbsentSince(Version),
}

/// An operation sees the effects of earlier ones. If it fails, the others still take effect.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Operation {
    Get(Key),
    /// Reads everything but the value.
    Head(Key),
    Write(Mutation),
    /// Adds a reply to a session. If the shard refuses its ticket, it refuses the whole
    /// transaction.
    Keep(Box<KeptReply>),
    /// Like `Head`, but an absent key yields [`OperationResult::AbsentAt`].
    Watch(Key),
    /// Like `Get`, but the result has only these bytes of the value.
    Range(Box<ByteRange>),
}

/// From the first to the last position. Negative ones count from the end.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ByteRange {
    pub key: Key,
    pub first: i64,
    pub last: i64,
}

impl ByteRange {
    /// Positions outside of the value move to its ends.
    pub fn within(&self, length: usize) -> Range<usize> {
        let position = |at: i64| if at < 0 { (length as i64 + at).max(0) } else { at } as usize;
        let end = (position(self.last) + 1).min(length);
        position(self.first).min(end)..end
    }

    pub fn of(&self, value: &Bytes) -> Bytes {
        let range = self.within(value.len());
        // A short slice would keep the whole value in memory, and count only as its own length.
        let is_short = range.len() < value.len() / 2;
        if is_short { Bytes::copy_from_slice(&value[range]) } else { value.slice(range) }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct TransactionResult {
    /// Whether all checks held.
    pub succeeded: bool,
    /// One for each operation of the branch that ran.
    pub results: Vec<OperationResult>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum OperationResult {
    Absent,
    Value {
        #[borsh(serialize_with = "Version::write_short", deserialize_with = "Version::read_short")]
        version: Version,
        tag: Tag,
        value: Bytes,
        expires_at: Option<Timestamp>,
    },
    Head(Head),
    Written(MutationResult),
    /// The key is absent at this version of its shard.
    AbsentAt(Version),
    /// The reply was lost, and its session has not kept this large value.
    NotKept,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Head {
    #[borsh(serialize_with = "Version::write_short", deserialize_with = "Version::read_short")]
    pub version: Version,
    pub tag: Tag,
    pub value_bytes: u32,
    pub expires_at: Option<Timestamp>,
    /// The time of the read, by the shard's leader.
    pub read_at: Timestamp,
}

impl Transaction {
    /// The most checks and operations together over HTTP. Redis commands may have more.
    pub const OPERATIONS_MAX: usize = 10_000;

    /// The memory of a running operation besides its key and value: its copies in the coordinator
    /// and the shard, its lock, and its result.
    pub const OPERATION_BYTES: usize = 1 << 10;

    /// Bytes of values in the results. The shards and branches with gets share them equally.
    pub const RESULT_BYTES_MAX: usize = 64 << 20;

    /// The limit for [`Transaction::data_bytes`]. It has space for a key with the largest value.
    pub fn data_bytes_max(value_bytes_max: usize) -> usize {
        (value_bytes_max + (1 << 20)).max(16 << 20)
    }

    /// A transaction without checks.
    pub fn of(then: Vec<Operation>) -> Transaction {
        Transaction { then, ..Transaction::default() }
    }

    pub fn branch(&self, succeeded: bool) -> &[Operation] {
        if succeeded { &self.then } else { &self.otherwise }
    }

    /// The operations of both branches.
    pub fn operations(&self) -> impl Iterator<Item = &Operation> + Clone {
        self.then.iter().chain(&self.otherwise)
    }

    pub fn mutations(&self) -> impl Iterator<Item = &Mutation> {
        self.operations().filter_map(Operation::mutation)
    }

    /// The replies of the calls that it commits.
    pub fn kept_replies(&self) -> impl Iterator<Item = &KeptReply> {
        self.then.iter().filter_map(|operation| match operation {
            Operation::Keep(kept) => Some(&**kept),
            _ => None,
        })
    }

    /// The key of each check and operation.
    pub fn keys(&self) -> impl Iterator<Item = &Key> + Clone {
        self.checks.iter().map(|check| &check.key).chain(self.operations().map(Operation::key))
    }

    pub fn has_gets(&self) -> bool {
        self.operations().any(Operation::is_get)
    }

    /// Whether it needs no log entry.
    pub fn is_read_only(&self) -> bool {
        self.request_id.is_none() && self.mutations().next().is_none()
    }

    /// Bytes of keys and values.
    pub fn data_bytes(&self) -> usize {
        let of_check = |Check { key, expected }: &Check| {
            key.as_bytes().len()
                + if let Expected::Value(value) = expected { value.len() } else { 0 }
        };
        self.checks.iter().map(of_check).chain(self.operations().map(Operation::data_bytes)).sum()
    }

    pub fn memory_bytes(&self) -> usize {
        self.data_bytes() + self.keys().count() * size_of::<Operation>()
    }

    /// Writes its derived encoding without a buffer for each mutation.
    pub fn encode(&self, out: &mut BytesMut) {
        out.write_value(&self.checks);
        out.write_u32(self.then.len() as u32);
        for operation in &self.then {
            let Operation::Write(mutation) = operation else {
                out.write_value(operation);
                continue;
            };
            out.write_u8(WRITE);
            out.write_u32(mutation.encoded_bytes() as u32);
            mutation.encode(out);
        }
        out.write_value(&(&self.otherwise, self.request_id));
    }

    /// Reads its derived encoding. The mutations of `then` are slices of the reader's memory.
    pub fn decode(reader: &mut Reader) -> Result<Transaction, DecodeError> {
        let checks = reader.value("checks")?;
        let count = reader.count(1, "operations")?;
        let mut then = Vec::with_capacity(count.min(32));
        for _ in 0..count {
            if !reader.skip_if(WRITE) {
                then.push(reader.value("operation")?);
                continue;
            }
            let length = reader.count(1, "mutation")?;
            let rest = reader.remaining() - length;
            then.push(Operation::Write(Mutation::decode(reader)?));
            if reader.remaining() != rest {
                return Err(DecodeError::Invalid("length of a mutation", length as u64));
            }
        }
        let (otherwise, request_id) = reader.value("transaction")?;
        Ok(Transaction { checks, then, otherwise, request_id })
    }
}

impl Operation {
    pub fn key(&self) -> &Key {
        match self {
            Operation::Get(key) | Operation::Head(key) | Operation::Watch(key) => key,
            Operation::Write(mutation) => &mutation.key,
            Operation::Keep(kept) => &kept.key,
            Operation::Range(range) => &range.key,
        }
    }

    /// Whether its result has bytes of the value.
    pub fn is_get(&self) -> bool {
        matches!(self, Operation::Get(_) | Operation::Range(_))
    }

    pub fn mutation(&self) -> Option<&Mutation> {
        if let Operation::Write(mutation) = self { Some(mutation) } else { None }
    }

    pub fn data_bytes(&self) -> usize {
        let key_bytes = self.key().as_bytes().len();
        match self {
            Operation::Write(mutation) => mutation.data_bytes(),
            Operation::Keep(kept) => key_bytes + kept.body.as_ref().map_or(0, Bytes::len),
            Operation::Get(_) | Operation::Head(_) | Operation::Watch(_) | Operation::Range(_) => {
                key_bytes
            }
        }
    }
}

impl OperationResult {
    /// At least the length of its encoding.
    pub fn bytes(&self) -> usize {
        32 + if let OperationResult::Value { value, .. } = self { value.len() } else { 0 }
    }
}

impl TransactionResult {
    /// See [`OperationResult::NotKept`].
    pub fn lacks_values(&self) -> bool {
        self.results.iter().any(|result| matches!(result, OperationResult::NotKept))
    }
}
