//! The effect of a mutation on its key, as a pure function.

use crate::{
    BitField, Change, Chunks, Edit, FieldBytes, INLINE_VALUE_BYTES_MAX, Key, KeyHead, Lifetime,
    Mutation, MutationResult, Pages, Patch, Piece, Tag, Timestamp, Ttl, Version, WriteRefusal,
    float, parse_integer,
};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

/// An existing key. A value in chunks is empty until it is loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub head: KeyHead,
    pub value: Bytes,
    /// Only while entries are applied: a value that is loaded in this form stays empty.
    pub chunks: Option<Arc<Chunks>>,
}

impl Stored {
    #[inline]
    pub fn new(head: KeyHead, value: Bytes) -> Stored {
        Stored { head, value, chunks: None }
    }

    /// Appends a range of the value, which must be loaded in either form.
    #[inline]
    pub fn copy(&self, bytes: Range<usize>, out: &mut Vec<u8>) {
        match &self.chunks {
            Some(chunks) => chunks.copy(bytes, out),
            None => out.extend_from_slice(&self.value[bytes]),
        }
    }

    /// If the value is loaded as chunks, joins them.
    pub fn join_chunks(&mut self) {
        if let Some(chunks) = self.chunks.take() {
            self.value = chunks.join();
        }
    }

    /// Zero if the value is not loaded.
    fn loaded_bytes(&self) -> usize {
        if self.chunks.is_some() { self.head.value_bytes as usize } else { self.value.len() }
    }

    /// The bytes that count for its database, as in `MEMORY USAGE`. A head must be loaded.
    #[inline]
    pub fn usage(&self, key: &Key) -> u64 {
        key.as_bytes().len() as u64
            + u64::from(self.head.value_bytes)
            + Pages::bytes_below(self.head.tag, &self.value)
    }

    /// The value must be loaded.
    pub fn pages(&self) -> Option<Pages> {
        Pages::of(self.head.tag, &self.value)
    }
}

/// The effect of a mutation on its key.
#[derive(Debug)]
pub enum KeyUpdate {
    Keep,
    /// `None` deletes the key.
    Set(Option<Stored>),
}

type Evaluated = (MutationResult, KeyUpdate);

/// A key before a mutation.
struct KeyState<'a> {
    /// `None` if the key is missing or has expired.
    present: Option<&'a Stored>,
    /// An expired key has rows until they are deleted.
    before: Option<&'a Stored>,
    clock: Timestamp,
    /// The version that a write gets.
    version: Version,
}

/// A write gets `version`. The value of `before` must be loaded if the mutation
/// [needs](Mutation::needs_old_value) it.
#[inline]
pub fn evaluate(
    mutation: &Mutation,
    before: Option<&Stored>,
    clock: Timestamp,
    version: Version,
) -> Evaluated {
    let present = before.filter(|stored| !stored.head.is_expired(clock));
    let key = KeyState { present, before, clock, version };
    if !mutation.condition.holds(key.old_version()) {
        return key.fail_condition();
    }
    if present.is_some_and(|stored| !stored.head.tag.is_string()) && requires_string(mutation) {
        return refuse(WriteRefusal::WrongType);
    }
    match &mutation.change {
        Change::Put { value, ttl } => key.put_with_ttl(Tag::STRING, value, *ttl),
        Change::Delete => key.delete(),
        Change::Expire => key.expire(),
        Change::Increment { by } => key.increment(*by),
        Change::Edit(edit) => key.edit(edit),
    }
}

fn requires_string(mutation: &Mutation) -> bool {
    mutation.condition.requires_string()
        || matches!(mutation.change, Change::Increment { .. })
        || matches!(
            mutation.as_edit(),
            Some(Edit::AddFloat(_) | Edit::Splice { .. } | Edit::Amend(_) | Edit::Bits { .. })
        )
}

impl KeyState<'_> {
    fn put(&self, tag: Tag, value: Bytes, deadline: Option<Timestamp>) -> Evaluated {
        let result = MutationResult::Put { version: self.version, created: self.present.is_none() };
        (result, self.set(tag, value, deadline))
    }

    fn put_with_ttl(&self, tag: Tag, value: &Bytes, ttl: Option<Ttl>) -> Evaluated {
        match ttl {
            Some(Ttl::Until(deadline)) if deadline <= self.clock => self.delete(),
            ttl => self.put(tag, value.clone(), ttl.map(|ttl| ttl.deadline(self.clock))),
        }
    }

    fn delete(&self) -> Evaluated {
        let update = if self.before.is_some() { KeyUpdate::Set(None) } else { KeyUpdate::Keep };
        (MutationResult::Deleted { deleted: self.present.is_some() }, update)
    }

    fn expire(&self) -> Evaluated {
        // The key may have a new value since the leader found it.
        let is_expired = self.before.is_some() && self.present.is_none();
        let update = if is_expired { KeyUpdate::Set(None) } else { KeyUpdate::Keep };
        (MutationResult::Deleted { deleted: is_expired }, update)
    }

    fn increment(&self, by: i64) -> Evaluated {
        let Some(old) = parse_integer(self.old_number()) else {
            return refuse(WriteRefusal::NotAnInteger);
        };
        let Some(value) = old.checked_add(by) else { return refuse(WriteRefusal::Overflow) };
        let result = MutationResult::Incremented { value, version: self.version };
        (result, self.set(Tag::STRING, value.to_string().into(), self.old_deadline()))
    }

    fn edit(&self, edit: &Edit) -> Evaluated {
        let old_deadline = self.old_deadline();
        match edit {
            Edit::Replace(value) => self.put(Tag::STRING, value.clone(), old_deadline),
            Edit::AddFloat(by) => match float::add(self.old_number(), by) {
                Ok(sum) => self.put(Tag::STRING, sum.into(), old_deadline),
                Err(refusal) => refuse(refusal),
            },
            Edit::Splice { offset, bytes, value_bytes_max } => {
                let old_bytes = self.present.map_or(0, Stored::loaded_bytes);
                let start = offset.map_or(old_bytes, |offset| offset as usize);
                let end = start + bytes.len();
                if end > *value_bytes_max as usize {
                    return refuse(WriteRefusal::TooLong);
                }
                let pieces =
                    Piece::in_place(old_bytes, end.max(old_bytes), [(start, bytes.clone())]);
                self.build(Tag::STRING, self.present, &pieces, old_deadline)
            }
            Edit::Bits { fields, value_bytes_max } => self.edit_bits(fields, *value_bytes_max),
            Edit::Store { tag, prefix: 0, middle, suffix: 0, lifetime } => {
                self.put(*tag, middle.clone(), self.deadline_after(*lifetime))
            }
            Edit::Store { tag, prefix, middle, suffix, lifetime } => {
                let old_bytes = self.before.map_or(0, Stored::loaded_bytes);
                let (prefix, suffix) = (*prefix as usize, *suffix as usize);
                if prefix + suffix > old_bytes {
                    return self.fail_condition();
                }
                let end = Piece::old(old_bytes - suffix..old_bytes);
                let pieces = [Piece::old(0..prefix), Piece::New(middle.clone()), end];
                self.build(*tag, self.before, &pieces, self.deadline_after(*lifetime))
            }
            Edit::Pieces { tag, pieces, lifetime } => {
                self.build(*tag, self.before, pieces, self.deadline_after(*lifetime))
            }
            Edit::Patch { tag, patch, lifetime } => self.patch(*tag, patch, *lifetime),
            Edit::Amend(patch) => self.patch(Tag::STRING, patch, Lifetime::Keep),
            Edit::Detach => self.delete(),
            Edit::Touch => (MutationResult::Deleted { deleted: false }, KeyUpdate::Keep),
            Edit::SetDeadline { ttl, rules } => {
                let deadline = ttl.map(|ttl| ttl.deadline(self.clock));
                let is_allowed = rules.iter().all(|rule| rule.allows(old_deadline, deadline));
                match self.present {
                    Some(stored @ Stored { chunks: Some(_), .. })
                        if is_allowed
                            && !matches!(ttl, Some(Ttl::Until(at)) if *at <= self.clock) =>
                    {
                        let all = [Piece::old(0..stored.loaded_bytes())];
                        self.build(stored.head.tag, self.present, &all, deadline)
                    }
                    Some(stored) if is_allowed => {
                        self.put_with_ttl(stored.head.tag, &stored.value, *ttl)
                    }
                    _ => self.fail_condition(),
                }
            }
        }
    }

    fn edit_bits(&self, fields: &[BitField], value_bytes_max: u32) -> Evaluated {
        let old_bytes = self.present.map_or(0, Stored::loaded_bytes);
        let length = BitField::length_for(fields);
        if length > value_bytes_max as usize {
            return refuse(WriteRefusal::TooLong);
        }
        let mut old = FieldBytes::new();
        let mut buffer = Vec::new();
        for range in fields.iter().map(BitField::bytes) {
            if let Some(stored) = self.present.filter(|_| range.start < old_bytes) {
                stored.copy(range.start..range.end.min(old_bytes), &mut buffer);
                old.extend(range.zip(buffer.drain(..)));
            }
        }
        let new = BitField::changes(fields, &old);
        if new.is_empty() && length <= old_bytes {
            return self.fail_condition();
        }
        let ranges = new.into_iter().map(|(at, byte)| (at, Bytes::copy_from_slice(&[byte])));
        let pieces = Piece::in_place(old_bytes, length.max(old_bytes), ranges);
        self.build(Tag::STRING, self.present, &pieces, self.old_deadline())
    }

    fn patch(&self, tag: Tag, patch: &Patch, lifetime: Lifetime) -> Evaluated {
        let deadline = self.deadline_after(lifetime);
        let evaluated = match self.before {
            Some(old @ Stored { chunks: Some(_), .. }) => {
                let pieces = patch.pieces(old.loaded_bytes());
                pieces.map(|pieces| self.build(tag, self.before, &pieces, deadline))
            }
            old => {
                let value = patch.apply(old.map_or(&[], |stored| &stored.value));
                value.map(|value| self.put(tag, value, deadline))
            }
        };
        evaluated.unwrap_or_else(|| self.fail_condition())
    }

    /// If the old value is too short for the pieces, the condition counts as false.
    #[inline]
    fn build(
        &self,
        tag: Tag,
        old: Option<&Stored>,
        pieces: &[Piece],
        deadline: Option<Timestamp>,
    ) -> Evaluated {
        let Some(length) = Piece::length_of(pieces, old.map_or(0, Stored::loaded_bytes)) else {
            return self.fail_condition();
        };
        if let Some(chunks) = old.and_then(|old| old.chunks.as_ref())
            && length > INLINE_VALUE_BYTES_MAX
            && !tag.has_pages
        {
            return self.put_chunks(tag, chunks.edit(pieces, length, self.version), deadline);
        }
        let mut value = Vec::with_capacity(length);
        for piece in pieces {
            match (piece, old) {
                (Piece::Old { offset, length }, Some(old)) => {
                    old.copy(*offset as usize..(offset + length) as usize, &mut value)
                }
                (Piece::New(bytes), _) => value.extend_from_slice(bytes),
                (zeros, _) => value.resize(value.len() + zeros.bytes(), 0),
            }
        }
        self.put(tag, value.into(), deadline)
    }

    fn put_chunks(&self, tag: Tag, chunks: Chunks, deadline: Option<Timestamp>) -> Evaluated {
        let version = self.version;
        let head = KeyHead {
            tag,
            value_bytes: chunks.value_bytes() as u32,
            chunks: chunks.0.len() as u32,
            chunk_ages: Chunks::ages(chunks.0.iter().map(|chunk| chunk.version), version),
            ..KeyHead::of_value(version, Tag::STRING, &[], deadline)
        };
        let stored = Stored { head, value: Bytes::new(), chunks: Some(Arc::new(chunks)) };
        let result = MutationResult::Put { version, created: self.present.is_none() };
        (result, KeyUpdate::Set(Some(stored)))
    }

    fn deadline_after(&self, lifetime: Lifetime) -> Option<Timestamp> {
        match lifetime {
            Lifetime::Keep => self.before.and_then(|stored| stored.head.deadline),
            Lifetime::Clear => None,
            // The history of changes uses 0 for "no deadline".
            Lifetime::Set(ttl) => Some(ttl.deadline(self.clock).max(Timestamp(1))),
        }
    }

    fn fail_condition(&self) -> Evaluated {
        (MutationResult::ConditionFailed { present: self.old_version() }, KeyUpdate::Keep)
    }

    fn set(&self, tag: Tag, value: Bytes, deadline: Option<Timestamp>) -> KeyUpdate {
        let head = KeyHead::of_value(self.version, tag, &value, deadline);
        KeyUpdate::Set(Some(Stored::new(head, value)))
    }

    fn old_version(&self) -> Option<Version> {
        self.present.map(|stored| stored.head.version)
    }

    fn old_deadline(&self) -> Option<Timestamp> {
        self.present?.head.deadline
    }

    /// Chunks need not be loaded: such a value is not a number, and neither is an empty one.
    fn old_number(&self) -> &[u8] {
        self.present.map_or(b"0", |stored| &stored.value)
    }
}

fn refuse(refusal: WriteRefusal) -> Evaluated {
    (MutationResult::Refused(refusal), KeyUpdate::Keep)
}

/// A key in a local replica, which may be behind its leader.
#[derive(Clone, Debug)]
pub struct LocalRow {
    /// Has the whole value. It may have expired.
    pub stored: Option<Stored>,
    /// The shard's clock before the read.
    pub clock: Timestamp,
    /// The shard's last version before the read.
    pub version: Version,
}
