//! The effect of a mutation on its key, as a pure function.

use crate::{
    Change, Edit, Key, KeyHead, Lifetime, Mutation, MutationResult, Pages, Tag, Timestamp, Ttl,
    Version, WriteRefusal, float, parse_integer,
};
use bytes::Bytes;

/// An existing key. A value in chunks is empty until it is loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub head: KeyHead,
    pub value: Bytes,
}

impl Stored {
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
            Some(Edit::AddFloat(_) | Edit::Splice { .. } | Edit::Amend(_))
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
                let old = self.present.map_or(&[][..], |stored| &stored.value);
                let start = offset.map_or(old.len(), |offset| offset as usize);
                let end = start + bytes.len();
                if end > *value_bytes_max as usize {
                    return refuse(WriteRefusal::TooLong);
                }
                let mut value = vec![0; end.max(old.len())];
                value[..old.len()].copy_from_slice(old);
                value[start..end].copy_from_slice(bytes);
                self.put(Tag::STRING, value.into(), old_deadline)
            }
            Edit::Store { tag, prefix, middle, suffix, lifetime } => {
                self.store(*tag, *lifetime, |old| {
                    join(old, *prefix as usize, middle, *suffix as usize)
                })
            }
            Edit::Patch { tag, patch, lifetime } => {
                self.store(*tag, *lifetime, |old| patch.apply(old))
            }
            Edit::Amend(patch) => self.store(Tag::STRING, Lifetime::Keep, |old| patch.apply(old)),
            Edit::Detach => self.delete(),
            Edit::Touch => (MutationResult::Deleted { deleted: false }, KeyUpdate::Keep),
            Edit::SetDeadline { ttl, rules } => {
                let deadline = ttl.map(|ttl| ttl.deadline(self.clock));
                let is_allowed = rules.iter().all(|rule| rule.allows(old_deadline, deadline));
                match self.present {
                    Some(stored) if is_allowed => {
                        self.put_with_ttl(stored.head.tag, &stored.value, *ttl)
                    }
                    _ => self.fail_condition(),
                }
            }
        }
    }

    fn store(
        &self,
        tag: Tag,
        lifetime: Lifetime,
        build: impl FnOnce(&[u8]) -> Option<Bytes>,
    ) -> Evaluated {
        let Some(value) = build(self.before.map_or(&[], |stored| &stored.value)) else {
            return self.fail_condition();
        };
        let deadline = match lifetime {
            Lifetime::Keep => self.before.and_then(|stored| stored.head.deadline),
            Lifetime::Clear => None,
            // The history of changes uses 0 for "no deadline".
            Lifetime::Set(ttl) => Some(ttl.deadline(self.clock).max(Timestamp(1))),
        };
        self.put(tag, value, deadline)
    }

    fn fail_condition(&self) -> Evaluated {
        (MutationResult::ConditionFailed { present: self.old_version() }, KeyUpdate::Keep)
    }

    fn set(&self, tag: Tag, value: Bytes, deadline: Option<Timestamp>) -> KeyUpdate {
        let head = KeyHead::of_value(self.version, tag, &value, deadline);
        KeyUpdate::Set(Some(Stored { head, value }))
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

/// Puts `middle` between a prefix and a suffix of `old`. `None` if these overlap.
fn join(old: &[u8], prefix: usize, middle: &Bytes, suffix: usize) -> Option<Bytes> {
    if prefix == 0 && suffix == 0 {
        return Some(middle.clone());
    }
    let (start, rest) = old.split_at_checked(prefix)?;
    let end = &rest[rest.len().checked_sub(suffix)?..];
    Some([start, middle, end].concat().into())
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
