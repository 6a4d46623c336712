//! What the sender of a request asks for, apart from the operation (decision 100).
//!
//! The terms travel beside the request, from the gateway to the end of its last attempt. Only the
//! [`Privileges`] reach another node.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{Instant, Key, Rights};
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

/// The reply to a pop may be the only copy of a job, so its client waits longer for the outcome.
pub const POP_SETTLE_TIME: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Terms {
    /// The commit goes before the writes that wait for this reservation.
    pub reservation: Option<ReservationId>,
    pub relief: Relief,
    /// The sender of the transaction handles busy keys. So the coordinator neither queues it nor
    /// reserves for it, and fails it with `Cause::KeysInUse` instead.
    pub is_try: bool,
    /// The sender of the transaction has another way to read larger values. So the coordinator
    /// gives them no more space than this, and fails it as too large instead.
    pub value_bytes_max: Option<u32>,
    /// Whether the reply to the call may contain removed items.
    pub may_take_items: bool,
    /// Set if the call is routed to a home. It then has its ticket in the shard of this key, and
    /// fails instead of waiting for a leader.
    pub ticket_key: Option<Key>,
    /// Whether an earlier attempt of the call has met a failover or a full executor.
    pub was_held_up: bool,
}

/// [`Terms`] in one word, as queues and events hold them. Most requests have none, and need no
/// allocation.
#[derive(Clone, Debug, Default)]
pub struct PackedTerms(Option<Arc<Terms>>);

/// The terms that reach a leader: how it prefers a commit to other writes. They do not reach the
/// log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Privileges {
    pub reservation: Option<ReservationId>,
    pub relief: Relief,
}

/// Chosen at random by the holder. A collision can only delay a commit or fail its checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct ReservationId(pub u64);

/// Why a commit may pass although space is short.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Relief {
    #[default]
    None,
    /// It only removes or moves items. It passes a quota, and may use a part of a disk's reserve.
    Removal,
    /// It adds no bytes, or records what it has removed. It passes only a quota.
    Drain,
    /// Its user may exceed a quota, up to a higher mark.
    Worker,
}

impl Relief {
    pub fn of_user(rights: &Rights) -> Relief {
        if rights.is_beyond_quota { Relief::Worker } else { Relief::None }
    }
}

static NO_TERMS: Terms = Terms {
    reservation: None,
    relief: Relief::None,
    is_try: false,
    value_bytes_max: None,
    may_take_items: false,
    ticket_key: None,
    was_held_up: false,
};

impl Terms {
    pub fn of_try() -> Terms {
        Terms { is_try: true, ..Terms::default() }
    }

    #[inline]
    pub fn privileges(&self) -> Privileges {
        Privileges { reservation: self.reservation, relief: self.relief }
    }

    /// Whether they belong to a call for a home, which could run elsewhere too.
    #[inline]
    pub fn is_guest(&self) -> bool {
        self.ticket_key.is_some()
    }

    /// The latest time of the reply.
    #[inline]
    pub fn answered_by(&self, began: Instant, expires: Instant) -> Instant {
        if self.may_take_items { expires.max(began + POP_SETTLE_TIME) } else { expires }
    }
}

impl PackedTerms {
    pub const NONE: PackedTerms = PackedTerms(None);

    /// Its clones stay as they are.
    pub fn change(&mut self, change: impl FnOnce(&mut Terms)) {
        let mut terms = Terms::clone(self);
        change(&mut terms);
        if terms != **self {
            *self = terms.into();
        }
    }
}

impl Deref for PackedTerms {
    type Target = Terms;

    #[inline]
    fn deref(&self) -> &Terms {
        self.0.as_deref().unwrap_or(&NO_TERMS)
    }
}

impl From<Terms> for PackedTerms {
    #[inline]
    fn from(terms: Terms) -> PackedTerms {
        if terms == NO_TERMS { PackedTerms::NONE } else { PackedTerms(Some(Arc::new(terms))) }
    }
}

impl From<Privileges> for PackedTerms {
    #[inline]
    fn from(privileges: Privileges) -> PackedTerms {
        if privileges == Privileges::default() {
            return PackedTerms::NONE;
        }
        let Privileges { reservation, relief } = privileges;
        Terms { reservation, relief, ..Terms::default() }.into()
    }
}

impl From<ReservationId> for Privileges {
    fn from(id: ReservationId) -> Privileges {
        Privileges { reservation: Some(id), relief: Relief::None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_without_terms_carries_one_empty_word() {
        assert_eq!(size_of::<PackedTerms>(), size_of::<usize>());
        assert!(PackedTerms::from(Terms::default()).0.is_none());
        let tried = PackedTerms::from(Terms::of_try());
        let mut plain = tried.clone();
        plain.change(|terms| terms.is_try = false);
        assert!(plain.0.is_none() && tried.is_try);
    }
}
