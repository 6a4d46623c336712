//! Transfers of leadership.
//!
//! The target has one election timeout to catch up, and another for its campaign. A distant one
//! also gets two round trips. Then the leader gives up and appends again. A campaign that arrives
//! after that still deposes the leader. If it cannot win, that leader campaigns at once.

use crate::{Group, Message, MessageKind, RaftRole};
use flotilla_types::{LogIndex, ReplicaId, Term};

/// What [`Group::time_transfer`] compares with the state after a message.
pub(crate) struct BeforeStep {
    had_target_caught_up: bool,
    is_leader_asked_in_vain: bool,
}

impl Group {
    /// Transfers leadership to another voter, if this replica is the leader. Proposals fail until
    /// that ends.
    pub fn transfer_leadership(&mut self, to: ReplicaId) {
        if self.role() == RaftRole::Leader
            && (self.membership.voters.contains_key(&to)
                || self.membership.outgoing.contains_key(&to))
        {
            if !self.is_transferring() {
                self.distance.begin_grace();
            }
            self.raw.transfer_leader(to.0);
        }
    }

    /// Ends a transfer to a replica that is down, so that this leader can continue. If that replica
    /// already campaigns, the election decides.
    pub fn abandon_transfer_to(&mut self, to: ReplicaId) {
        if self.raw.raft.lead_transferee == Some(to.0) {
            // In the library, a transfer to the leader itself only ends the previous transfer.
            let own = self.raw.raft.id;
            self.raw.transfer_leader(own);
        }
    }

    pub fn is_transferring(&self) -> bool {
        self.raw.raft.lead_transferee.is_some()
    }

    pub(crate) fn before_step_of(&self, message: &Message) -> BeforeStep {
        BeforeStep {
            had_target_caught_up: self.has_target_caught_up(),
            is_leader_asked_in_vain: self.role() == RaftRole::Leader && self.cannot_win(message),
        }
    }

    pub(crate) fn time_transfer(&mut self, before: BeforeStep) {
        // The library has just asked the target to campaign.
        if !before.had_target_caught_up && self.has_target_caught_up() {
            self.raw.raft.election_elapsed = 0;
        }
        if before.is_leader_asked_in_vain && self.role() == RaftRole::Follower {
            self.deposed_in_vain = Some(self.term());
        }
    }

    /// Whether `message` asks for votes for a log that lacks committed entries.
    fn cannot_win(&self, message: &Message) -> bool {
        let end = (Term(message.0.log_term), LogIndex(message.0.index));
        message.kind() == MessageKind::Vote
            && self.term_at(self.commit()).is_some_and(|term| end < (term, self.commit()))
    }

    fn has_target_caught_up(&self) -> bool {
        let target = self.raw.raft.lead_transferee.and_then(|id| self.tracked(id));
        target.is_some_and(|progress| progress.matched == self.last_index().0)
    }
}
