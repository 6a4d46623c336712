//! The calls of clients that have given up (decision 97).
//!
//! After a short wait, such a call takes no items, and a read gives way when time is short. Other
//! writes still run, because their client may have closed only its side. After a timeout none runs,
//! and after a fault the node refuses them.

use super::batch::{CommitBatch, Member};
use super::{PendingCall, Scheduler};
use flotilla_commands::CallRequest;
use flotilla_protocol::recipient::{ClientState, Recipient};
use flotilla_protocol::request::{Failure, FailureReason};
use std::sync::Arc;

impl PendingCall {
    pub(super) fn client_state(&self) -> ClientState {
        self.recipient.as_ref().map_or(ClientState::Open, Recipient::state)
    }

    pub(super) fn must_end(&self) -> bool {
        self.recipient.as_ref().is_some_and(Recipient::must_end)
    }

    pub(super) fn has_reader(&self) -> bool {
        self.request.reply_space != Some(CallRequest::NO_READER)
    }

    fn has_just_lost_reader(&self) -> bool {
        self.client_state() >= ClientState::Stalled
            && self.has_reader()
            && self.request.may_take_items()
    }

    /// Call this before a run, because only the run shows whether a script takes items.
    pub(super) fn update_reader(&mut self) {
        if self.has_just_lost_reader() {
            Arc::make_mut(&mut self.request).reply_space = Some(CallRequest::NO_READER);
        }
    }
}

impl CommitBatch {
    pub(super) fn recipient(&self) -> Option<Recipient> {
        let of_call = |call: &PendingCall| {
            let may_take =
                self.commit.takes_data && call.has_reader() && call.request.may_take_items();
            call.recipient.as_ref().map(if may_take {
                Recipient::as_worker
            } else {
                Recipient::clone
            })
        };
        Recipient::of_all(self.members.iter().filter_map(|member| of_call(&member.call)))
    }

    /// Whether a client has given up since the run of its call, which may have taken items.
    pub(super) fn may_lose_items(&self) -> bool {
        self.commit.takes_data && self.members.iter().any(|one| one.call.has_just_lost_reader())
    }
}

impl Scheduler {
    /// Nothing of the batch was applied. The next pass knows which of its clients are gone.
    pub(super) fn repeat_after_departure(&mut self, batch: Box<CommitBatch>) {
        for Member { call, .. } in self.end_batch(batch) {
            self.run_again(call);
        }
    }

    /// Call this when runs have kept other calls waiting. A call counts as a read if its commands
    /// cannot write, or if it equals `harmless`, which has just written nothing.
    pub(super) fn shed_unwanted_reads(&mut self, harmless: Option<&CallRequest>) {
        let is_read = |call: &PendingCall| {
            call.request.commands.iter().all(|one| one.command.is_read_only())
                || harmless.is_some_and(|ran| {
                    ran.space == call.request.space && ran.words().eq(call.request.words())
                })
        };
        let now = self.host.now();
        let unwanted =
            self.take_waiting(|call| call.client_state() >= ClientState::GaveUp && is_read(call));
        let Some(patience) = unwanted.iter().map(|call| now - call.arrived_at).max() else {
            return;
        };
        for call in unwanted {
            // This error alone does not stop the later writes of a client that still reads.
            let detail = "the node is busy, and this connection was closed while its read waited";
            self.answer(call, Err(Failure::not_applied(FailureReason::Overloaded, detail)));
        }
        // In the order of arrival, each read would start just before its client gives up, and the
        // retries would never end. So reads of about that age let the newer ones pass.
        let critical_ages = patience / 3..2 * patience;
        let is_at_risk = |call: &PendingCall| critical_ages.contains(&(now - call.arrived_at));
        for mut call in self.take_waiting(|call| is_at_risk(call) && is_read(call)) {
            self.queue.leave_key_queues(&mut call);
            self.queue.add(*call);
        }
    }

    pub(super) fn take_waiting(
        &mut self,
        matches: impl Fn(&PendingCall) -> bool,
    ) -> Vec<Box<PendingCall>> {
        self.queue.take_if(&matches).chain(self.slow.take_if(&matches)).collect()
    }
}
