//! Validates messages before the library gets them.
//!
//! The library panics if an invariant is broken. A peer may be damaged, malicious or of another
//! version, and must not be able to stop this process. So these checks reject each message that
//! could reach a `fatal!` or an assert of the library. They do not authenticate the sender: that is
//! the task of the connection.

use crate::entry_cache::EntryCache;
use crate::error::StepError;
use crate::membership;
use crate::message::{Message, MessageKind};
use flotilla_types::wire::Reader;
use flotilla_types::{LogIndex, Membership, MembershipChange, ReplicaId};
use raft::eraftpb::{self, EntryType};
use raft::{Raft, StateRole};

/// No real term or index is that high, and sums of lower ones do not overflow.
pub(crate) const NUMBER_MAX: u64 = 1 << 62;

pub(crate) fn check(raft: &Raft<EntryCache>, message: &Message) -> Result<(), StepError> {
    let m = &message.0;
    if m.to != raft.id {
        return Err(StepError::OtherReplica(ReplicaId(m.to)));
    }
    // For the library, term 0 and sender 0 mean that the message is from this replica itself.
    require(m.from != 0 && m.from != raft.id, "the sender is 0 or this replica")?;
    require(m.term != 0, "the term is 0")?;
    let numbers =
        [m.term, m.index, m.log_term, m.commit, m.commit_term, m.reject_hint, m.request_snapshot];
    require(numbers.into_iter().all(|n| n < NUMBER_MAX), "a term or an index is out of range")?;
    match message.kind() {
        MessageKind::Append => check_append(m).and_then(|()| check_committed(raft, m)),
        MessageKind::AppendAnswer => check_append_answer(raft, m),
        MessageKind::PreVote | MessageKind::Vote => {
            // With a negative priority, a replica in term 0 would reject it, which is fatal.
            require(m.priority >= 0, "the priority is negative")
        }
        MessageKind::Heartbeat => check_heartbeat(raft, m),
        MessageKind::Snapshot => check_snapshot(raft, m),
        MessageKind::PreVoteAnswer
        | MessageKind::VoteAnswer
        | MessageKind::HeartbeatAnswer
        | MessageKind::CampaignNow => Ok(()),
    }
}

fn require(holds: bool, reason: &'static str) -> Result<(), StepError> {
    if holds { Ok(()) } else { Err(StepError::Invalid(reason)) }
}

/// Whether the library would accept this message from a leader, and not drop it as outdated.
fn would_follow(raft: &Raft<EntryCache>, m: &eraftpb::Message) -> bool {
    m.term > raft.term || (m.term == raft.term && raft.state != StateRole::Leader)
}

fn check_append(m: &eraftpb::Message) -> Result<(), StepError> {
    // Term 0 would match each position after the end of the log, and leave a gap.
    require(
        (m.log_term == 0) == (m.index == 0),
        "index and term of the previous entry must both be 0 or neither",
    )?;
    let mut term = m.log_term;
    for (position, entry) in m.entries.iter().enumerate() {
        require(entry.index == m.index + 1 + position as u64, "the entries are not consecutive")?;
        require(
            entry.term >= term.max(1) && entry.term <= m.term,
            "the terms of the entries decrease, or exceed the term of the message",
        )?;
        term = entry.term;
        if entry.entry_type != EntryType::EntryNormal {
            // After the commit, no replica could apply it.
            require(
                MembershipChange::decode(entry.context.clone()).is_ok(),
                "a membership entry cannot be decoded",
            )?;
        }
    }
    require(m.log_term <= m.term, "the term of the previous entry exceeds the term of the message")
}

/// The library would acknowledge such an append without taking it, and never catch up.
fn check_committed(raft: &Raft<EntryCache>, m: &eraftpb::Message) -> Result<(), StepError> {
    let log = &raft.raft_log;
    if m.index > log.committed || !would_follow(raft, m) {
        return Ok(());
    }
    let Ok(committed_term) = log.term(log.committed) else { return Ok(()) };
    let entries = m.entries.iter().map(|entry| (entry.index, entry.term));
    let positions = [(m.index, m.log_term)].into_iter().chain(entries);
    for (index, term) in positions.take_while(|(index, _)| *index <= log.committed) {
        if term > committed_term || (index == log.committed && term < committed_term) {
            return Err(StepError::Diverged(LogIndex(index)));
        }
    }
    Ok(())
}

fn check_append_answer(raft: &Raft<EntryCache>, m: &eraftpb::Message) -> Result<(), StepError> {
    // The library would assume that the follower's log is longer than the leader's.
    let is_answer_to_us = raft.state == StateRole::Leader && m.term == raft.term;
    let last = raft.raft_log.last_index();
    require(!is_answer_to_us || m.index <= last, "it acknowledges entries that were never sent")?;
    require(
        !is_answer_to_us || m.request_snapshot <= last,
        "it requests a snapshot after the end of the log",
    )
}

fn check_heartbeat(raft: &Raft<EntryCache>, m: &eraftpb::Message) -> Result<(), StepError> {
    let last = raft.raft_log.last_index();
    if would_follow(raft, m) && m.commit > last {
        return Err(StepError::CommitPastEnd { claimed: LogIndex(m.commit), last: LogIndex(last) });
    }
    Ok(())
}

fn check_snapshot(raft: &Raft<EntryCache>, m: &eraftpb::Message) -> Result<(), StepError> {
    let snapshot = m.get_snapshot();
    let index = snapshot.get_metadata().index;
    let term = snapshot.get_metadata().term;
    require(
        index > 0 && index < NUMBER_MAX && term > 0 && term <= m.term,
        "the position of the snapshot is out of range",
    )?;
    let membership = Membership::decode(&mut Reader::new(snapshot.data.clone()));
    let is_valid =
        membership.is_ok_and(|membership| membership::invalid_reason(&membership).is_none());
    require(is_valid, "the membership of the snapshot is invalid")?;
    // The library would delete the log and install another history under the applied state.
    if would_follow(raft, m)
        && index == raft.raft_log.committed
        && raft.raft_log.term(index).is_ok_and(|ours| ours != term)
    {
        return Err(StepError::Diverged(LogIndex(index)));
    }
    Ok(())
}
