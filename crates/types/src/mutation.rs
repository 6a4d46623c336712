//! A write of one key and its result.
//!
//! Listeners build a [`Mutation`]. Forwarded requests and log entries contain the same type in the
//! same encoding (docs/internals/formats.md, "Entries and mutations").

use crate::id::display_as;
use crate::wire::{DecodeError, Reader, Write};
use crate::{Condition, Edit, Key, Match, Patch, Timestamp, Ttl, Version};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{BufMut, Bytes, BytesMut};
use std::fmt;
use std::io;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_128, xxh3_128_with_seed};

/// A write of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation {
    pub key: Key,
    pub change: Change,
    /// If it is false, nothing changes.
    pub condition: Condition,
    /// Writes with the same id take effect once.
    pub request_id: Option<RequestId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Put {
        value: Bytes,
        /// `None`: the key does not expire.
        ttl: Option<Ttl>,
    },
    Delete,
    /// Adds `by` to a value that is an integer. An absent key counts as 0.
    Increment {
        by: i64,
    },
    /// Deletes the key if its deadline has passed. Only leaders write this.
    Expire,
    Edit(Box<Edit>),
}

/// The result of a [`Mutation`], the same on all replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum MutationResult {
    Put {
        version: Version,
        /// Whether the key was absent before.
        created: bool,
    },
    /// The key is absent: the result of a delete, and of a put whose [`Ttl::Until`] has passed.
    Deleted {
        /// Whether the key was present before.
        deleted: bool,
    },
    /// The condition was false, and nothing changed.
    ConditionFailed {
        /// The key's current version; `None`: the key is absent.
        present: Option<Version>,
    },
    Incremented {
        /// The sum.
        value: i64,
        version: Version,
    },
    /// The state of the shard does not allow the change, and nothing changed.
    Refused(WriteRefusal),
}

/// Why the state of a shard does not allow a write whose condition is true.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
pub enum WriteRefusal {
    /// The value to increment is not an integer.
    NotAnInteger = 1,
    /// The sum does not fit into 64 bits.
    Overflow = 2,
    /// Another request had the same [`RequestId`].
    IdReused = 3,
    /// The shard remembers as many request ids as it can, and none is old enough to be dropped.
    TableFull = 4,
    /// The value or the number to add is not a floating-point number.
    NotAFloat = 5,
    /// The sum is infinite, or not a number.
    NotFinite = 6,
    /// The value would exceed its limit.
    TooLong = 7,
    /// Earlier operations of the transaction have rewritten too many bytes.
    TooManyRewrites = 8,
    /// The write is for strings, and the key is a collection.
    WrongType = 9,
}

/// Identifies a write that a client may repeat: a hash of its `Idempotency-Key`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct RequestId(pub u128);

/// The first byte of an encoded mutation. In a log entry, 7 begins a step of a transaction.
mod kind {
    pub(super) const PUT: u8 = 1;
    pub(super) const DELETE: u8 = 2;
    pub(super) const INCREMENT: u8 = 3;
    pub(super) const PUT_FOR: u8 = 4;
    pub(super) const EXPIRE: u8 = 5;
    /// A request id. The kind of the mutation follows.
    pub(super) const REQUEST_ID: u8 = 6;
    pub(super) const PUT_UNTIL: u8 = 18;
    pub(super) const EDIT: u8 = 19;
}

impl Mutation {
    /// A mutation without condition and request id.
    pub fn new(key: Key, change: Change) -> Mutation {
        Mutation { key, change, condition: Condition::ALWAYS, request_id: None }
    }

    pub fn put(key: Key, value: impl Into<Bytes>) -> Mutation {
        Mutation::new(key, Change::Put { value: value.into(), ttl: None })
    }

    pub fn put_with_ttl(key: Key, value: impl Into<Bytes>, ttl: Ttl) -> Mutation {
        Mutation::new(key, Change::Put { value: value.into(), ttl: Some(ttl) })
    }

    pub fn edit(key: Key, edit: Edit) -> Mutation {
        Mutation::new(key, Change::Edit(Box::new(edit)))
    }

    pub fn is_touch(&self) -> bool {
        matches!(self.as_edit(), Some(Edit::Touch))
    }

    /// The patch of an [`Edit::Amend`].
    pub fn amendment(&self) -> Option<&Patch> {
        if let Edit::Amend(patch) = self.as_edit()? { Some(patch) } else { None }
    }

    /// Whether a few bytes of it need the whole old value, however large that is.
    pub fn rewrites_value(&self) -> bool {
        let Change::Edit(edit) = &self.change else { return false };
        matches!(**edit, Edit::Splice { .. } | Edit::SetDeadline { .. } | Edit::Bits { .. })
    }

    /// Whether its new value contains bytes of the old one.
    pub fn needs_old_value(&self) -> bool {
        match self.as_edit() {
            Some(Edit::Store { prefix, suffix, .. }) => *prefix > 0 || *suffix > 0,
            Some(Edit::Patch { patch, .. } | Edit::Amend(patch)) => patch.kept > 0,
            Some(Edit::Pieces { .. }) => true,
            _ => self.rewrites_value(),
        }
    }

    pub fn as_edit(&self) -> Option<&Edit> {
        if let Change::Edit(edit) = &self.change { Some(edit) } else { None }
    }

    pub fn stores_document(&self) -> bool {
        matches!(self.as_edit(), Some(Edit::Store { tag, .. }) if tag.is_document())
    }

    /// Whether it changes only the deadline.
    pub fn keeps_value(&self) -> bool {
        match self.as_edit() {
            Some(Edit::Patch { patch, .. }) => patch.keeps_value(),
            edit => matches!(edit, Some(Edit::SetDeadline { .. })),
        }
    }

    /// The length of its value if it is applied to one of the length `old`. `None` stands for an
    /// absent key. A number counts with its old length, because it can hardly grow.
    pub fn length_after(&self, old: Option<u64>) -> Option<u64> {
        let edit = match &self.change {
            Change::Put { value, .. } => return Some(value.len() as u64),
            Change::Delete => return None,
            Change::Increment { .. } => return old.or(Some(1)),
            Change::Expire => return old,
            Change::Edit(edit) => &**edit,
        };
        match edit {
            Edit::Replace(value) => Some(value.len() as u64),
            Edit::AddFloat(_) => old.or(Some(1)),
            Edit::Splice { offset, bytes, .. } => {
                let start = offset.map(u64::from).or(old).unwrap_or(0);
                old.max(Some(start + bytes.len() as u64))
            }
            Edit::Store { prefix, middle, suffix, .. } => {
                Some(u64::from(*prefix) + middle.len() as u64 + u64::from(*suffix))
            }
            Edit::Patch { patch, .. } | Edit::Amend(patch) => Some(patch.length.into()),
            Edit::Pieces { .. } => Some(edit.data_bytes() as u64),
            Edit::Bits { .. } => old.max(Some(edit.data_bytes() as u64)),
            Edit::SetDeadline { .. } | Edit::Touch => old,
            Edit::Detach => None,
        }
    }

    /// Bytes of the key and the value.
    pub fn data_bytes(&self) -> usize {
        let value_bytes = match &self.change {
            Change::Put { value, .. } => value.len(),
            Change::Edit(edit) => edit.data_bytes(),
            _ => 0,
        };
        self.key.as_bytes().len() + value_bytes
    }

    pub fn encoded_bytes(&self) -> usize {
        let change = match &self.change {
            Change::Put { value, ttl } => 4 + value.len() + ttl.map_or(0, |_| 8),
            Change::Increment { .. } => 8,
            Change::Edit(edit) => borsh::object_length(edit).expect("lengths are below 4 GiB"),
            Change::Delete | Change::Expire => 0,
        };
        let request_id = self.request_id.map_or(0, |_| 1 + 16);
        request_id + 1 + condition_bytes(&self.condition) + 4 + self.key.as_bytes().len() + change
    }

    pub fn encode(&self, out: &mut BytesMut) {
        if let Some(RequestId(id)) = self.request_id {
            out.write_u8(kind::REQUEST_ID);
            out.put_u128_le(id);
        }
        out.write_u8(match &self.change {
            Change::Put { ttl: None, .. } => kind::PUT,
            Change::Put { ttl: Some(Ttl::For(_)), .. } => kind::PUT_FOR,
            Change::Put { ttl: Some(Ttl::Until(_)), .. } => kind::PUT_UNTIL,
            Change::Delete => kind::DELETE,
            Change::Increment { .. } => kind::INCREMENT,
            Change::Expire => kind::EXPIRE,
            Change::Edit(_) => kind::EDIT,
        });
        encode_condition(&self.condition, out);
        out.write_key(&self.key);
        match &self.change {
            Change::Put { value, ttl } => {
                out.write_bytes(value);
                match ttl {
                    None => {}
                    Some(Ttl::For(time)) => out.write_u64(time.as_millis() as u64),
                    Some(Ttl::Until(deadline)) => out.write_u64(deadline.0),
                }
            }
            Change::Increment { by } => out.put_i64_le(*by),
            Change::Edit(edit) => out.write_value(edit),
            Change::Delete | Change::Expire => {}
        }
    }

    /// Key and value are slices of the reader's memory.
    pub fn decode(reader: &mut Reader) -> Result<Mutation, DecodeError> {
        let mut kind = reader.u8("mutation kind")?;
        let mut request_id = None;
        if kind == kind::REQUEST_ID {
            request_id = Some(RequestId(reader.u128("request id")?));
            kind = reader.u8("mutation kind")?;
        }
        if !matches!(kind, kind::PUT..=kind::EXPIRE | kind::PUT_UNTIL | kind::EDIT) {
            return Err(DecodeError::Invalid("mutation kind", u64::from(kind)));
        }
        let condition = decode_condition(reader)?;
        let key = reader.key()?;
        let change = match kind {
            kind::PUT => Change::Put { value: reader.bytes("value")?, ttl: None },
            kind::PUT_FOR => {
                let value = reader.bytes("value")?;
                Change::Put {
                    value,
                    ttl: Some(Ttl::For(Duration::from_millis(reader.u64("time to live")?))),
                }
            }
            kind::PUT_UNTIL => {
                let value = reader.bytes("value")?;
                Change::Put { value, ttl: Some(Ttl::Until(Timestamp(reader.u64("deadline")?))) }
            }
            kind::INCREMENT => Change::Increment { by: reader.u64("increment")? as i64 },
            kind::EDIT => Change::Edit(reader.value("edit")?),
            kind::EXPIRE if condition.is_always() && request_id.is_none() => Change::Expire,
            kind::EXPIRE => return Err(DecodeError::Invalid("condition of an expiry", 1)),
            _ => Change::Delete,
        };
        Ok(Mutation { key, change, condition, request_id })
    }
}

/// Inside a derived encoding, a mutation is a byte string.
impl BorshSerialize for Mutation {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        let mut bytes = BytesMut::with_capacity(self.encoded_bytes());
        self.encode(&mut bytes);
        bytes[..].serialize(writer)
    }
}

impl BorshDeserialize for Mutation {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Mutation> {
        let mut reader = Reader::new(Bytes::deserialize_reader(reader)?);
        Mutation::decode(&mut reader)
            .and_then(|mutation| reader.finish().map(|()| mutation))
            .map_err(io::Error::other)
    }
}

impl MutationResult {
    pub fn encode(&self, out: &mut BytesMut) {
        match *self {
            MutationResult::Put { version, created } => {
                out.write_u8(1);
                out.write_u64(version.0);
                out.write_bool(created);
            }
            MutationResult::Deleted { deleted } => {
                out.write_u8(2);
                out.write_bool(deleted);
            }
            MutationResult::ConditionFailed { present } => {
                out.write_u8(3);
                out.write_u64(present.map_or(0, |version| version.0));
            }
            MutationResult::Incremented { value, version } => {
                out.write_u8(4);
                out.put_i64_le(value);
                out.write_u64(version.0);
            }
            MutationResult::Refused(refusal) => {
                out.write_u8(5);
                out.write_u8(refusal as u8);
            }
        }
    }

    pub fn decode(reader: &mut Reader) -> Result<MutationResult, DecodeError> {
        let version = |reader: &mut Reader| reader.u64("version").map(Version);
        Ok(match reader.u8("result kind")? {
            1 => {
                MutationResult::Put { version: version(reader)?, created: reader.bool("created")? }
            }
            2 => MutationResult::Deleted { deleted: reader.bool("deleted")? },
            3 => MutationResult::ConditionFailed {
                present: Some(version(reader)?).filter(|version| version.0 != 0),
            },
            4 => MutationResult::Incremented {
                value: reader.u64("sum")? as i64,
                version: version(reader)?,
            },
            5 => MutationResult::Refused(reader.value("refusal")?),
            other => return Err(DecodeError::Invalid("result kind", u64::from(other))),
        })
    }
}

impl RequestId {
    pub fn of(idempotency_key: &[u8]) -> RequestId {
        RequestId(xxh3_128(idempotency_key))
    }

    /// The id of one of several writes with the same `Idempotency-Key`.
    pub fn of_part(idempotency_key: &[u8], place: u64) -> RequestId {
        // Seed 0 gives the id of a request with a single write.
        RequestId(xxh3_128_with_seed(idempotency_key, place + 1))
    }
}

display_as!(RequestId, "{:032x}");

const MATCH_NONE: u8 = 0;
const MATCH_ANY: u8 = 1;
const MATCH_VERSIONS: u8 = 2;
const MATCH_COLLECTION: u8 = 3;

fn match_code(m: &Option<Match>) -> u8 {
    match m {
        None => MATCH_NONE,
        Some(Match::Any) => MATCH_ANY,
        Some(Match::Versions(_)) => MATCH_VERSIONS,
        Some(Match::NotString) => MATCH_COLLECTION,
    }
}

fn condition_bytes(condition: &Condition) -> usize {
    let versions = |m: &Option<Match>| {
        if let Some(Match::Versions(versions)) = m { 4 + versions.len() * 8 } else { 0 }
    };
    1 + versions(&condition.if_match) + versions(&condition.if_none_match)
}

/// One byte with `If-Match` in the low half and `If-None-Match` in the high half, then versions.
fn encode_condition(condition: &Condition, out: &mut BytesMut) {
    out.write_u8(match_code(&condition.if_match) | match_code(&condition.if_none_match) << 4);
    for m in [&condition.if_match, &condition.if_none_match] {
        if let Some(Match::Versions(versions)) = m {
            out.write_u32(versions.len() as u32);
            for version in versions {
                out.write_u64(version.0);
            }
        }
    }
}

fn decode_condition(reader: &mut Reader) -> Result<Condition, DecodeError> {
    let codes = reader.u8("condition")?;
    if codes == 0 {
        return Ok(Condition::ALWAYS);
    }
    Ok(Condition {
        if_match: decode_match(codes & 0x0F, reader)?,
        if_none_match: decode_match(codes >> 4, reader)?,
    })
}

fn decode_match(code: u8, reader: &mut Reader) -> Result<Option<Match>, DecodeError> {
    match code {
        MATCH_NONE => Ok(None),
        MATCH_COLLECTION => Ok(Some(Match::NotString)),
        MATCH_ANY => Ok(Some(Match::Any)),
        MATCH_VERSIONS => {
            let count = reader.count(8, "versions")?;
            let versions =
                (0..count).map(|_| reader.u64("version").map(Version)).collect::<Result<_, _>>()?;
            Ok(Some(Match::Versions(versions)))
        }
        other => Err(DecodeError::Invalid("condition", u64::from(other))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn any_match() -> impl Strategy<Value = Option<Match>> {
        prop_oneof![
            Just(None),
            Just(Some(Match::Any)),
            Just(Some(Match::NotString)),
            proptest::collection::vec(any::<u64>().prop_map(Version), 0..4)
                .prop_map(|v| Some(Match::Versions(v))),
        ]
    }

    prop_compose! {
        fn any_mutation()(
            key in proptest::collection::vec(any::<u8>(), 1..20),
            kind in 0..6,
            value in proptest::collection::vec(any::<u8>(), 0..40),
            number: i64,
            condition in (any_match(), any_match())
                .prop_map(|(if_match, if_none_match)| Condition { if_match, if_none_match }),
            request_id: Option<u128>,
        ) -> Mutation {
            let key = Key::new(key).expect("1 to 20 bytes");
            let ttl = match kind {
                1 => Some(Ttl::For(Duration::from_millis(number as u64))),
                2 => Some(Ttl::Until(Timestamp(number as u64))),
                _ => None,
            };
            let change = match kind {
                0..=2 => Change::Put { value: value.into(), ttl },
                3 => Change::Delete,
                4 => Change::Increment { by: number },
                _ => return Mutation::new(key, Change::Expire),
            };
            Mutation { key, change, condition, request_id: request_id.map(RequestId) }
        }
    }

    proptest! {
        #[test]
        fn mutation_round_trips(mutation in any_mutation()) {
            let mut out = BytesMut::new();
            mutation.encode(&mut out);
            prop_assert_eq!(out.len(), mutation.encoded_bytes());
            let mut reader = Reader::new(out.freeze());
            prop_assert_eq!(Mutation::decode(&mut reader), Ok(mutation));
            prop_assert_eq!(reader.remaining(), 0);
        }

        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(
            bytes in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            let _ = Mutation::decode(&mut Reader::new(bytes.into()));
        }
    }

    #[test]
    fn result_round_trips() {
        let refusals = (1..=9)
            .map(|byte| MutationResult::Refused(borsh::from_slice(&[byte]).expect("a refusal")));
        let results = [
            MutationResult::Put { version: Version(9), created: true },
            MutationResult::Deleted { deleted: true },
            MutationResult::ConditionFailed { present: None },
            MutationResult::ConditionFailed { present: Some(Version(3)) },
            MutationResult::Incremented { value: -5, version: Version(4) },
        ];
        for result in refusals.chain(results) {
            let mut out = BytesMut::new();
            result.encode(&mut out);
            let mut reader = Reader::new(out.freeze());
            assert_eq!((MutationResult::decode(&mut reader), reader.remaining()), (Ok(result), 0));
        }
    }

    #[test]
    fn unknown_and_nested_kinds_are_rejected() {
        let decode =
            |bytes: &'static [u8]| Mutation::decode(&mut Reader::new(Bytes::from_static(bytes)));
        assert_eq!(decode(b"\xC8"), Err(DecodeError::Invalid("mutation kind", 200)));
        let id = b"\x06\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x06";
        assert_eq!(
            decode(id),
            Err(DecodeError::Invalid("mutation kind", 6)),
            "a request id within another"
        );
        // Found by fuzzing: the condition was read and dropped.
        assert_eq!(
            decode(b"\x05\x01\x01\0\0\0f"),
            Err(DecodeError::Invalid("condition of an expiry", 1))
        );
    }
}
