//! Transfers of leadership.
//!
//! The target has one election timeout to catch up, and another for its campaign. A distant one
//! also gets two round trips. Then the leader gives up and appends again. A campaign that arrives
//! after that still deposes the leader. If it cannot win, that leader campaigns at once.

use crate::{Group, RaftRole};
use flotilla_types::ReplicaId;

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

    /// If the target has just caught up, the library has asked it to campaign.
    pub(crate) fn time_transfer(&mut self) {
        if self.has_target_caught_up() {
            self.raw.raft.election_elapsed = 0;
        }
    }

    pub(crate) fn has_target_caught_up(&self) -> bool {
        let target = self.raw.raft.lead_transferee.and_then(|id| self.tracked(id));
        target.is_some_and(|progress| progress.matched == self.last_index().0)
    }
}
