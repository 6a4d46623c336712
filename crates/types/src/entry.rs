//! Raft log entries and the hard state that is stored with them.

use crate::ReplicaId;
use crate::id::display_as;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::fmt;

/// A Raft term (Raft paper, section 5.1). 0 before the first election.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
)]
pub struct Term(pub u64);

/// A position in one group's Raft log. The first entry has index 1; 0 is the position before it.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize,
)]
pub struct LogIndex(pub u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// A batch of mutations or a control command. Empty: the no-op of a new leader.
    Normal = 0,
    /// An encoded [`crate::MembershipChange`].
    Membership = 1,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: LogIndex,
    /// Term of the leader that created the entry.
    pub term: Term,
    pub kind: EntryKind,
    /// Shared by the log, the connections and the apply thread, without copying.
    pub data: Bytes,
}

/// State that a replica must store before it answers (Raft paper, figure 2, "persistent
/// state").
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    pub term: Term,
    /// The replica that got this replica's vote in `term`.
    pub vote: Option<ReplicaId>,
    /// Highest index known to be committed. A hint: it may be too low.
    pub commit: LogIndex,
}

impl EntryKind {
    pub fn from_byte(byte: u8) -> Option<EntryKind> {
        match byte {
            0 => Some(EntryKind::Normal),
            1 => Some(EntryKind::Membership),
            _ => None,
        }
    }
}

impl LogIndex {
    #[must_use]
    pub fn next(self) -> LogIndex {
        LogIndex(self.0 + 1)
    }
}

display_as!(Term, "t{}");
display_as!(LogIndex, "i{}");
