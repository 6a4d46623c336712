//! Keeps a script without a declared key from taking items after its client has given up. Other
//! calls have a ticket, which their node cancels.

use super::batch::{CommitBatch, Member};
use super::{PendingCall, Scheduler};
use flotilla_protocol::call::Recipient;
use flotilla_protocol::request::Failure;
use flotilla_types::{IdMap, Key};

fn is_abandoned(call: &PendingCall) -> bool {
    call.recipient.as_ref().is_some_and(Recipient::has_given_up)
}

impl CommitBatch {
    /// Nothing can stop its commit once that waits for a leader. So a read must wait instead.
    pub(super) fn must_probe_leaders(&self) -> bool {
        self.commit.takes_data
            && !self.is_local
            && self.members.iter().any(|member| member.call.recipient.is_some())
    }

    pub(super) fn would_lose_items(&self) -> bool {
        self.commit.takes_data && self.members.iter().any(|member| is_abandoned(&member.call))
    }
}

impl Scheduler {
    pub(super) fn one_key_per_shard(&self, batch: &CommitBatch) -> Vec<Key> {
        let slots = self.host.slots();
        let mut by_shard = IdMap::new();
        for key in &batch.commit.keys {
            by_shard.entry(slots.shard_of(key)).or_insert(key);
        }
        by_shard.into_values().cloned().collect()
    }

    pub(super) fn refuse_abandoned(&mut self, batch: Box<CommitBatch>) {
        for Member { call, .. } in self.end_batch(batch) {
            if is_abandoned(&call) {
                self.answer(call, Err(Failure::client_left()));
            } else {
                self.run_again(call);
            }
        }
    }
}
