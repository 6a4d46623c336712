//! The state of a group as its replica knows it.

use crate::Group;
use crate::message::entry_from_raft;
use flotilla_types::{Entry, LogIndex, Membership, ReplicaId, Term};
use raft::{GetEntriesContext, INVALID_ID, ProgressState, StateRole};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RaftRole {
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// What a leader knows about a replica of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// Up to where its log matches the leader's log.
    pub matched: LogIndex,
    /// Whether it sent anything since the leader last checked its quorum.
    pub recently_active: bool,
    /// Whether a snapshot is on its way to it.
    pub in_snapshot: bool,
    /// Whether it lacks purged entries.
    pub needs_snapshot: bool,
}

impl Group {
    pub fn replica(&self) -> ReplicaId {
        self.config.replica
    }

    pub fn role(&self) -> RaftRole {
        match self.raw.raft.state {
            StateRole::Follower => RaftRole::Follower,
            StateRole::PreCandidate => RaftRole::PreCandidate,
            StateRole::Candidate => RaftRole::Candidate,
            StateRole::Leader => RaftRole::Leader,
        }
    }

    pub fn term(&self) -> Term {
        Term(self.raw.raft.term)
    }

    /// The leader that this replica follows, or itself.
    pub fn leader(&self) -> Option<ReplicaId> {
        (self.raw.raft.leader_id != INVALID_ID).then_some(ReplicaId(self.raw.raft.leader_id))
    }

    pub fn commit(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.committed)
    }

    pub fn applied(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.applied)
    }

    /// The end of the log, including unsynced entries.
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.last_index())
    }

    /// The position of the last entry. Of two logs, the one with the greater end has more.
    pub fn end(&self) -> (Term, LogIndex) {
        (Term(self.raw.raft.raft_log.last_term()), self.last_index())
    }

    /// The first entry that is not purged. If there is none, the next one.
    pub fn first_index(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.first_index())
    }

    /// The entries after `index`, including unsynced and uncommitted ones. `None` if they are not
    /// all in memory.
    pub fn entries_after(&self, index: LogIndex) -> Option<Vec<Entry>> {
        if self.raw.raft.raft_log.unstable_snapshot().is_some() {
            return None;
        }
        self.entries_from(index.next())
    }

    pub(crate) fn entries_from(&self, first: LogIndex) -> Option<Vec<Entry>> {
        let log = &self.raw.raft.raft_log;
        let low = first.0;
        let high = log.last_index() + 1;
        if low < log.first_index() || low <= log.store.last_evicted() {
            return None;
        }
        if low >= high {
            return Some(Vec::new());
        }
        let entries = log.slice(low, high, None, GetEntriesContext::empty(false)).ok()?;
        Some(entries.iter().map(entry_from_raft).collect())
    }

    /// The membership after the last applied change.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Whether this replica is the leader and has committed an entry of its own term. Only then
    /// does its commit index cover all acknowledged writes (Raft paper, section 8).
    pub fn serves_reads(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.raw.raft.commit_to_current_term()
    }

    /// Whether the log may have an unapplied membership change.
    pub fn has_pending_change(&self) -> bool {
        self.raw.raft.has_pending_conf()
    }

    /// `None` if this replica is not the leader, or `replica` is not a member.
    pub fn progress(&self, replica: ReplicaId) -> Option<Progress> {
        let raft = &self.raw.raft;
        let progress = self.tracked(replica.0)?;
        // A new leader has only a guess until the first answer.
        let next = if progress.matched == 0 { progress.next_idx } else { progress.matched + 1 };
        Some(Progress {
            matched: LogIndex(progress.matched),
            recently_active: progress.recent_active || replica.0 == raft.id,
            in_snapshot: progress.state == ProgressState::Snapshot,
            needs_snapshot: next < raft.raft_log.first_index(),
        })
    }

    /// `None` after the end of the log, and before the last purged entry.
    pub fn term_at(&self, index: LogIndex) -> Option<Term> {
        let log = &self.raw.raft.raft_log;
        if index.0 + 1 < log.first_index() || index.0 > log.last_index() {
            return None;
        }
        log.term(index.0).ok().map(Term)
    }
}
