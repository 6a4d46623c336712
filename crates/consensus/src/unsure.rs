//! A replica that may have forgotten votes or entries (decision 65).
//!
//! 1. It *asks* all other voters for their [`Standing`], and ignores all Raft messages meanwhile.
//! 2. With all answers, it moves past the highest term. That voids its forgotten votes, and the
//!    leader's record of its progress.
//! 3. It *catches up* as a follower. It does not campaign, and votes only for a candidate whose log
//!    reaches the highest end in the answers.
//! 4. It is sure when its own synced log reaches that end.
//!
//! It may also have forgotten membership changes. So each answer lists voters, and those of the
//! newest configuration must answer too.

use crate::{Group, Message, MessageKind};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{
    EntryKind, IdMap, LogIndex, Member, MemberStep, MembershipChange, NodeId, ReplicaId, Term,
    planted_bug,
};
use raft::INVALID_ID;

/// A group with fewer voters can change its members without another voter keeping all entries.
const SELF_SUFFICIENT_VOTERS: usize = 3;

/// A replica's answer to an unsure one. The default describes a replica that was never created.
///
/// It includes unsynced state: a leader counts acknowledgements of entries that it still writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Standing {
    pub term: Term,
    pub end: (Term, LogIndex),
    /// `voters` includes all changes up to this index.
    pub applied: LogIndex,
    /// Incoming and outgoing voters.
    pub voters: IdMap<ReplicaId, NodeId>,
    /// The voters that later entries add.
    pub pending: Vec<(LogIndex, Member)>,
}

/// The members of a group according to the control state.
#[derive(Clone, Debug, Default)]
pub struct ListedMembers {
    pub members: IdMap<ReplicaId, NodeId>,
    /// Whether the list is known to be at least as new as anything that the replica has forgotten.
    pub is_current: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Unsure {
    /// The last answer of each replica.
    answers: IdMap<ReplicaId, Standing>,
    /// A log with this end has all entries that this replica may have helped to commit. `None`
    /// while it asks.
    needed: Option<(Term, LogIndex)>,
}

impl Group {
    /// From now on, [`Group::review_answers`] must be called regularly until the replica is sure.
    pub fn become_unsure(&mut self) {
        planted_bug!(self.config, UnsureStartsAsSure, return);
        let term = self.raw.raft.term;
        self.raw.raft.become_follower(term, INVALID_ID);
        self.unsure = Some(Unsure::default());
    }

    pub fn is_unsure(&self) -> bool {
        self.unsure.is_some()
    }

    /// Whether it still lacks answers. Its term may then be too low to confirm a leader.
    pub fn is_asking(&self) -> bool {
        self.unsure.as_ref().is_some_and(|unsure| unsure.needed.is_none())
    }

    /// The answer to an unsure replica, also if this one is unsure too.
    pub fn standing(&self) -> Standing {
        // The membership of a snapshot is in use before the snapshot is installed.
        let applied = self.applied().max(LogIndex(self.first_index().0 - 1));
        let mut voters = self.membership.voters.clone();
        voters.extend(&self.membership.outgoing);
        let mut pending = Vec::new();
        let entries = self.entries_from(applied.next()).expect("they follow the first index");
        for entry in entries.into_iter().filter(|entry| entry.kind == EntryKind::Membership) {
            let change = MembershipChange::decode(entry.data).expect("entries are validated");
            for step in change.steps {
                if let MemberStep::AddVoter(member) = step {
                    pending.push((entry.index, member));
                }
            }
        }
        Standing { term: self.term(), end: self.end(), applied, voters, pending }
    }

    /// Records an answer. The question must have been sent after [`Group::become_unsure`].
    pub fn note_standing(&mut self, from: ReplicaId, standing: Standing) {
        if let Some(unsure) = &mut self.unsure
            && standing.term.0 < crate::validate::NUMBER_MAX
        {
            unsure.answers.insert(from, standing);
        }
    }

    /// The replicas to ask, also again. Listed ones may know a configuration without any of the
    /// voters that this replica remembers.
    pub fn replicas_to_ask(&self, listed: &ListedMembers) -> IdMap<ReplicaId, NodeId> {
        let Some(unsure) = &self.unsure else { return IdMap::new() };
        let mut asked = self.newest_voters(unsure);
        asked.extend(&listed.members);
        asked.remove(&self.replica());
        asked
    }

    /// The replicas whose answers it still needs.
    pub fn awaited_replicas(&self, listed: &ListedMembers) -> IdMap<ReplicaId, NodeId> {
        let Some(unsure @ Unsure { needed: None, .. }) = &self.unsure else {
            return IdMap::new();
        };
        let mut awaited = self.newest_voters(unsure);
        if awaited.len() < SELF_SUFFICIENT_VOTERS {
            awaited.extend(&listed.members);
        }
        awaited.retain(|id, _| *id != self.replica() && !unsure.answers.contains_key(id));
        planted_bug!(self.config, UnsureAsksOneVoter, {
            awaited.retain(|_, _| unsure.answers.is_empty())
        });
        awaited
    }

    /// The voters of the replica that has applied most, and those that any log adds after that.
    fn newest_voters(&self, unsure: &Unsure) -> IdMap<ReplicaId, NodeId> {
        let own = self.standing();
        let all = || unsure.answers.values().chain([&own]);
        let newest = all().max_by_key(|standing| standing.applied).unwrap_or(&own);
        let mut voters = newest.voters.clone();
        for (index, member) in all().flat_map(|standing| &standing.pending) {
            if *index > newest.applied {
                voters.insert(member.replica, member.node);
            }
        }
        voters
    }

    /// Takes the next step towards being sure, if the answers and the log allow it.
    pub fn review_answers(&mut self, listed: &ListedMembers) {
        let Some(unsure) = &self.unsure else { return };
        let answers = || unsure.answers.values();
        let highest_end = answers().map(|answer| answer.end).max().unwrap_or_default();
        let highest_term = answers().map(|answer| answer.term).fold(self.term(), Term::max);
        let needed = match unsure.needed {
            // The other replicas may have dropped uncommitted entries since.
            Some(needed) => needed.min(highest_end),
            None if self.has_all_answers(unsure, listed) => {
                self.move_past(highest_term);
                highest_end
            }
            None => return,
        };
        if self.is_term_synced() && self.synced_end() >= needed {
            self.unsure = None;
        } else if let Some(unsure) = &mut self.unsure {
            unsure.needed = Some(needed);
        }
    }

    fn has_all_answers(&self, unsure: &Unsure, listed: &ListedMembers) -> bool {
        let knows_members =
            listed.is_current || self.newest_voters(unsure).len() >= SELF_SUFFICIENT_VOTERS;
        knows_members && self.awaited_replicas(listed).is_empty()
    }

    fn move_past(&mut self, term: Term) {
        planted_bug!(self.config, UnsureKeepsItsTerm, return);
        let raft = &mut self.raw.raft;
        raft.become_follower(term.0 + 1, INVALID_ID);
        // A removed voter is not asked, and may have got this replica's vote in that term.
        raft.vote = raft.id;
    }

    fn synced_end(&self) -> (Term, LogIndex) {
        let index = LogIndex(self.raw.raft.raft_log.persisted);
        (self.term_at(index).unwrap_or_default(), index)
    }

    /// Whether the replica is too unsure to handle a message.
    pub(crate) fn must_ignore(&self, message: &Message) -> bool {
        let Some(unsure) = &self.unsure else { return false };
        let Some(needed) = unsure.needed else { return true };
        if !matches!(message.kind(), MessageKind::PreVote | MessageKind::Vote) {
            return false;
        }
        planted_bug!(self.config, UnsureNeverVotes, return true);
        planted_bug!(self.config, UnsureVotesByOwnLog, return false);
        (Term(message.0.log_term), LogIndex(message.0.index)) < needed
    }
}
