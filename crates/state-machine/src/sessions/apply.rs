//! Checks tickets, keeps results, and applies the steps of sessions.

use super::keeping::Keeping;
use super::session::{Record, Session};
use crate::apply::EntryError;
use crate::apply::entry_applier::EntryApplier;
use crate::format::entry::Item;
use crate::format::entry::Mutations;
use crate::recoveries_before;
use flotilla_protocol::call::with_version;
use flotilla_protocol::request::{Failure, Reply};
use flotilla_protocol::session::{SessionStep, Settled, Settlement};
use flotilla_protocol::transaction::{ShardReply, ShardWrite};
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{KeptReply, Version, WriteTicket, planted_bug};
use std::collections::BTreeSet;

/// One reply takes no further results beyond this size. The node asks again for the others.
const SETTLED_BYTES_MAX: usize = 1 << 20;

impl<S: StateStore> EntryApplier<'_, S> {
    /// Applies a write unless its ticket is refused, and keeps its result.
    pub(crate) fn apply_with_ticket(
        &mut self,
        item: Item,
        ticket: WriteTicket,
        entry: &Mutations,
    ) -> Result<Reply, EntryError> {
        let step = if let Item::ShardWrite(step) = &item { Some(&**step) } else { None };
        if let Some(refusal) = self.refusal_of_ticket(ticket) {
            if let Some(ShardWrite::Prepare(prepare)) = step {
                self.note_unprepared(prepare.id);
            }
            return Ok(refusal);
        }
        let transaction = step.and_then(ShardWrite::transaction);
        let keeping = transaction.map_or(Keeping::All, |own| Keeping::of(own, entry));
        let reply = self.apply_item(item, entry.rewrite_limit(), true)?;
        let has_effect = matches!(
            reply,
            Reply::Written(_) | Reply::Transaction(_) | Reply::Shard(ShardReply::Prepared(_))
        );
        if has_effect {
            let kept = keeping.select(&reply);
            self.loaded.sessions.change(ticket.node).add_result(ticket, kept.as_deref());
        }
        Ok(reply)
    }

    pub(crate) fn refusal_of_ticket(&self, ticket: WriteTicket) -> Option<Reply> {
        let done = if ticket.group == self.loaded.group {
            planted_bug!(self.faults, CancelledTicketAccepted, return None);
            let session = self.loaded.sessions.sessions.get(&ticket.node)?;
            if session.accepts(ticket.number) {
                return None;
            }
            session.done()
        } else {
            // The key of a call has moved here from the ticket's shard.
            0
        };
        Some(Reply::Failed(Failure::ticket_refused(ticket.node, done)))
    }

    /// Call this after the writes of the call's commit.
    pub(crate) fn keep_reply(&mut self, kept: &KeptReply) -> Result<(), StoreError> {
        let mut body = kept.body.clone();
        if kept.needs_version {
            let version = self.find(&kept.key)?.map_or(Version(0), |stored| stored.head.version);
            body = body.and_then(|body| with_version(&body, version));
        }
        let reply = body.map(Reply::Called);
        self.loaded.sessions.change(kept.ticket.node).add_result(kept.ticket, reply.as_ref());
        Ok(())
    }

    pub(crate) fn apply_session_step(&mut self, step: SessionStep) -> Reply {
        match step {
            SessionStep::Settle { next, numbers } => {
                return Reply::Shard(ShardReply::Settled(self.settle(next, &numbers)));
            }
            SessionStep::Release { next, open } => {
                self.loaded.sessions.change(next.node).release(next, open);
            }
            SessionStep::Sweep => self.loaded.sessions.sweep(),
        }
        Reply::Absent
    }

    fn settle(&mut self, next: WriteTicket, numbers: &[u64]) -> Settled {
        let session = self.loaded.sessions.change(next.node);
        session.note_ticket(next);
        let mut open = BTreeSet::new();
        for &number in numbers {
            session.cancel(WriteTicket { number, ..next });
            open.insert(number);
        }
        let session = &self.loaded.sessions.sessions[&next.node];
        let mut attempts = self.take_results(session, next.run, &mut open);
        for prepared in self.loaded.state.transactions.prepared_tickets() {
            planted_bug!(self.faults, PreparedTicketIgnored, continue);
            if prepared.node == next.node {
                open.remove(&prepared.number);
            }
        }
        for number in open {
            let mut is_known = number >= session.done();
            planted_bug!(self.faults, ResultsForgottenSilently, is_known = true);
            let settlement = if is_known { Settlement::Cancelled } else { Settlement::Forgotten };
            attempts.push((number, settlement));
        }
        let newest = self.loaded.state.membership.voters.keys().next_back();
        Settled { recoveries: newest.map_or(0, |id| recoveries_before(id.0)), attempts }
    }

    /// Removes the attempts that have results from `open`, and returns as many as fit.
    fn take_results(
        &self,
        session: &Session,
        run: u32,
        open: &mut BTreeSet<u64>,
    ) -> Vec<(u64, Settlement)> {
        let is_of_run = |record: &Record| {
            planted_bug!(self.faults, RunIgnored, return true);
            record.run == run
        };
        let mut results = Vec::new();
        let mut bytes = 0;
        for record in session.records().filter(is_of_run) {
            let is_wanted = !record.is_cancellation() && open.remove(&record.number);
            if is_wanted && bytes < SETTLED_BYTES_MAX {
                bytes += record.encoded.len();
                results.push((record.number, record.settlement()));
            }
        }
        results
    }
}
