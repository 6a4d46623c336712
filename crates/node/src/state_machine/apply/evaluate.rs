//! The effect of a mutation on its key, as a pure function.

use super::float;
use crate::state_machine::format::rows::KeyHead;
use bytes::Bytes;
use flotilla_types::{
    Change, Edit, Mutation, MutationResult, Timestamp, Ttl, Version, WriteRefusal, parse_integer,
};

/// An existing key. A value in chunks is empty until it is loaded.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) head: KeyHead,
    pub(crate) value: Bytes,
}

pub(crate) enum Effect {
    Keep,
    /// `None` deletes the key.
    Set(Option<Stored>),
}

/// A write gets `version`. The value of `before` must be loaded if the mutation
/// [rewrites](Mutation::rewrites_value) it.
pub(crate) fn evaluate(
    mutation: &Mutation,
    before: Option<&Stored>,
    clock: Timestamp,
    version: Version,
) -> (MutationResult, Effect) {
    let present = before.filter(|stored| !stored.head.is_expired(clock));
    let (old_version, old_deadline) = (
        present.map(|stored| stored.head.version),
        present.and_then(|stored| stored.head.deadline),
    );
    // A value in chunks is too long for a number, and an empty one is not a number either.
    let number = present.map_or(&b"0"[..], |stored| &stored.value);

    let set = |value: Bytes, deadline| {
        Effect::Set(Some(Stored { head: KeyHead::of_value(version, &value, deadline), value }))
    };
    let put = |value, deadline| {
        (MutationResult::Put { version, created: present.is_none() }, set(value, deadline))
    };
    let delete = |deleted| {
        (MutationResult::Deleted { deleted }, before.map_or(Effect::Keep, |_| Effect::Set(None)))
    };
    let put_with = |value: &Bytes, ttl: Option<Ttl>| match ttl {
        Some(Ttl::Until(deadline)) if deadline <= clock => delete(present.is_some()),
        ttl => put(value.clone(), ttl.map(|ttl| ttl.deadline(clock))),
    };
    let refuse = |refusal| (MutationResult::Refused(refusal), Effect::Keep);
    let fail = || (MutationResult::ConditionFailed { present: old_version }, Effect::Keep);

    match &mutation.change {
        _ if !mutation.condition.holds(old_version) => fail(),
        Change::Put { value, ttl } => put_with(value, *ttl),
        Change::Delete => delete(present.is_some()),
        // The key may have a new value since the leader found it.
        Change::Expire if present.is_some() => {
            (MutationResult::Deleted { deleted: false }, Effect::Keep)
        }
        Change::Expire => delete(before.is_some()),
        Change::Increment { by } => match parse_integer(number).map(|old| old.checked_add(*by)) {
            Some(Some(value)) => (
                MutationResult::Incremented { value, version },
                set(value.to_string().into(), old_deadline),
            ),
            Some(None) => refuse(WriteRefusal::Overflow),
            None => refuse(WriteRefusal::NotAnInteger),
        },
        Change::Edit(edit) => match &**edit {
            Edit::Replace(value) => put(value.clone(), old_deadline),
            Edit::AddFloat(by) => {
                float::add(number, by).map_or_else(refuse, |sum| put(sum.into(), old_deadline))
            }
            Edit::Splice { offset, bytes, value_bytes_max } => {
                let old = present.map_or(&[][..], |stored| &stored.value);
                let start = offset.map_or(old.len(), |offset| offset as usize);
                let end = start + bytes.len();
                if end > *value_bytes_max as usize {
                    return refuse(WriteRefusal::TooLong);
                }
                let mut value = vec![0; end.max(old.len())];
                value[..old.len()].copy_from_slice(old);
                value[start..end].copy_from_slice(bytes);
                put(value.into(), old_deadline)
            }
            Edit::SetDeadline { ttl, rules } => {
                let is_allowed = rules
                    .iter()
                    .all(|rule| rule.allows(old_deadline, ttl.map(|ttl| ttl.deadline(clock))));
                present
                    .filter(|_| is_allowed)
                    .map_or_else(fail, |stored| put_with(&stored.value, *ttl))
            }
        },
    }
}
