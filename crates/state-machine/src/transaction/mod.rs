//! Applies the steps of transactions to one shard (decision 25).
//!
//! While a transaction is prepared, none of its keys changes. It commits with the clock and the
//! versions of its prepare, so its effects match the results that the client already has.

pub(crate) mod direct;
pub mod draft;
pub mod open;
mod rewrite_limit;

use crate::apply::EntryError;
use crate::apply::entry_applier::EntryApplier;
use crate::apply::idempotency::{RESULT_BYTES_MAX, Recorded};
use draft::Draft;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::transaction::{
    Decision, Part, Prepare, ShardReply, ShardWrite, TransactionId, Vote,
};
use flotilla_storage::store::StateStore;
use flotilla_types::{OperationResult, TransactionResult, planted_bug};
use open::OpenTransaction;

/// The refusal of a transaction whose results must be recorded, and are too large for that.
fn refusal_of_results(part: &Part, results: &[OperationResult]) -> Option<Reply> {
    part.transaction.request_id?;
    let fits = results.iter().map(OperationResult::bytes).sum::<usize>() <= RESULT_BYTES_MAX;
    let detail = "with an Idempotency-Key, the results of a shard are limited to 64 KiB: read \
                  large values separately";
    (!fits).then(|| Reply::Failed(Failure::not_applied(FailureReason::TooLarge, detail)))
}

impl<S: StateStore> EntryApplier<'_, S> {
    /// Without `needs_answers`, the reply may lack results.
    pub(crate) fn apply_step(
        &mut self,
        step: ShardWrite,
        rewrite_limit: Option<u32>,
        needs_answers: bool,
    ) -> Result<Reply, EntryError> {
        match step {
            ShardWrite::Run(part) => self.run(part, rewrite_limit, needs_answers),
            ShardWrite::Prepare(prepare) => {
                let id = prepare.id;
                let reply = self.prepare(prepare, rewrite_limit, needs_answers)?;
                if !matches!(reply, Reply::Shard(ShardReply::Prepared(_))) {
                    self.note_unprepared(id);
                }
                Ok(reply)
            }
            ShardWrite::Resolve(id, decision) => self.resolve(id, decision).map(Reply::Shard),
            ShardWrite::Restore(step) => {
                self.apply_restore(step)?;
                Ok(Reply::Shard(ShardReply::Restored(self.loaded.state.restore)))
            }
            ShardWrite::Migrate(step) => self.apply_migration(step).map(|()| Reply::Absent),
            ShardWrite::Database(step) => self.apply_database_step(step).map(|()| Reply::Absent),
            ShardWrite::Index(step) => {
                self.apply_index_step(step);
                Ok(Reply::Absent)
            }
            ShardWrite::Session(step) => Ok(self.apply_session_step(step)),
            ShardWrite::Forget(ids) => {
                for id in ids {
                    self.forget(id);
                }
                Ok(Reply::Absent)
            }
            ShardWrite::Fence(ids) => {
                for id in ids {
                    self.fence(id.coordinator);
                    self.forget(id);
                }
                Ok(Reply::Absent)
            }
        }
    }

    /// Reports a refused prepare, whose keys the leader has locked in advance.
    pub(crate) fn note_unprepared(&mut self, id: TransactionId) {
        self.transactions.push((id, self.loaded.state.transactions.get(id)));
    }

    fn forget(&mut self, id: TransactionId) {
        if let Some(OpenTransaction::Committed { .. }) =
            self.loaded.state.transactions.get(id).as_deref()
        {
            self.set_transaction(id, None);
        }
    }

    /// The reply to a part that must not run: a refusal, or the result of its first run.
    fn early_reply(&self, part: &Part) -> Option<Reply> {
        let transaction = &part.transaction;
        if let Some(refusal) = self.refusal_of_write(transaction.keys(), transaction.request_id) {
            return Some(refusal);
        }
        let mut replies = transaction.kept_replies();
        if let Some(refusal) = replies.find_map(|kept| self.refusal_of_ticket(kept.ticket)) {
            return Some(refusal);
        }
        planted_bug!(self.faults, RetryIgnoresRecord, return None);
        self.loaded.first_reply(transaction.request_id?, part.fingerprint, Some(transaction))
    }

    /// The reply to a prepare that the shard has promised to refuse.
    fn refusal_of_late_prepare(&self, id: TransactionId) -> Option<ShardReply> {
        let transactions = &self.loaded.state.transactions;
        if transactions.is_fenced(id.coordinator) {
            return Some(ShardReply::Fenced);
        }
        planted_bug!(self.faults, LatePrepare, return None);
        let floor = transactions.floor(id.coordinator);
        (id.number <= floor).then_some(ShardReply::Absent { floor })
    }

    fn run(
        &mut self,
        whole: Part,
        rewrite_limit: Option<u32>,
        needs_answers: bool,
    ) -> Result<Reply, EntryError> {
        let part = &whole;
        if let Some(reply) = self.early_reply(part) {
            return Ok(reply);
        }
        if let Some(refusal) = self.refusal_of_rewrites(part, rewrite_limit)? {
            return Ok(refusal);
        }
        let succeeded = self.checks_hold(part)?;
        if succeeded && !direct::needs_draft(&part.transaction) {
            return self.run_directly(whole.transaction).map(Reply::Transaction);
        }
        let needs_results = needs_answers || part.transaction.request_id.is_some();
        let space = if needs_results { part.value_bytes_max } else { 0 };
        let draft = self.draft(part.transaction.branch(succeeded), self.loaded.start(), space)?;
        let draft = match draft.check_space(part) {
            Ok(draft) => draft,
            Err(refusal) => return Ok(Reply::Shard(refusal)),
        };
        if let Some(refusal) = refusal_of_results(part, &draft.results) {
            return Ok(refusal);
        }
        self.loaded.reserve_versions(part.transaction.mutations().count());
        self.commit(part, succeeded, draft).map(Reply::Transaction)
    }

    fn prepare(
        &mut self,
        prepare: Prepare,
        rewrite_limit: Option<u32>,
        needs_answers: bool,
    ) -> Result<Reply, EntryError> {
        let id = prepare.id;
        let part = &prepare.part;
        if let Some(refusal) = self.refusal_of_late_prepare(id) {
            return Ok(Reply::Shard(refusal));
        }
        if let Some(reply) = self.early_reply(part) {
            return Ok(reply);
        }
        if let Some(refusal) = self.refusal_of_rewrites(part, rewrite_limit)? {
            return Ok(refusal);
        }
        let start = self.loaded.start();
        let holds = self.checks_hold(part)?;
        // All replicas must refuse the same parts.
        let needs_results =
            needs_answers || part.transaction.request_id.is_some() || part.transaction.has_gets();
        let vote = if needs_results {
            self.vote(part, start, holds)?
        } else {
            self.warm_up(part);
            Ok(Vote::default())
        };
        let vote = match vote {
            Ok(vote) => vote,
            Err(refusal) => return Ok(Reply::Shard(refusal)),
        };
        if let Some(refusal) = refusal_of_results(part, &vote.then)
            .or_else(|| refusal_of_results(part, &vote.otherwise))
        {
            return Ok(refusal);
        }
        self.loaded.reserve_versions(part.transaction.mutations().count());
        let prepared = OpenTransaction::Prepared { prepare: Box::new(prepare), start, holds };
        self.set_transaction(id, Some(prepared));
        Ok(Reply::Shard(ShardReply::Prepared(vote)))
    }

    /// Reads the rows for the commit, whose entry has no keys that could be prefetched.
    fn warm_up(&mut self, part: &Part) {
        for key in part.transaction.keys() {
            // The commit reports an error if it needs the row.
            let _ = self.find(key);
        }
    }

    /// A forgotten transaction looks like an aborted one, so late decisions may contradict earlier
    /// ones. They change nothing.
    fn resolve(
        &mut self,
        id: TransactionId,
        decision: Option<Decision>,
    ) -> Result<ShardReply, EntryError> {
        match (self.loaded.state.transactions.get(id).as_deref(), decision) {
            (Some(OpenTransaction::Committed { succeeded, .. }), _) => {
                return Ok(ShardReply::Committed { succeeded: *succeeded });
            }
            (Some(OpenTransaction::Prepared { prepare, start, holds }), None) => {
                let without_results = Vote { holds: *holds, ..Vote::default() };
                let vote = self.vote(&prepare.part, *start, *holds)?;
                return Ok(ShardReply::Prepared(vote.unwrap_or(without_results)));
            }
            (
                Some(OpenTransaction::Prepared { prepare, start, .. }),
                Some(Decision::Commit { succeeded }),
            ) => {
                let Prepare { part, participants, .. } = &**prepare;
                let needs_results = part.transaction.request_id.is_some();
                let space = if needs_results { part.value_bytes_max } else { 0 };
                let draft = self.draft(part.transaction.branch(succeeded), *start, space)?;
                self.commit(part, succeeded, draft)?;
                let participants = participants.clone();
                let committed = OpenTransaction::Committed { participants, succeeded };
                self.set_transaction(id, Some(committed));
                return Ok(ShardReply::Committed { succeeded });
            }
            (Some(_), Some(Decision::Abort)) => self.set_transaction(id, None),
            (None, _) => self.raise_floor(id),
        }
        if self.loaded.state.transactions.is_fenced(id.coordinator) {
            return Ok(ShardReply::Fenced);
        }
        Ok(ShardReply::Absent { floor: self.loaded.state.transactions.floor(id.coordinator) })
    }

    fn commit(
        &mut self,
        part: &Part,
        succeeded: bool,
        draft: Draft,
    ) -> Result<TransactionResult, EntryError> {
        let result = TransactionResult { succeeded, results: self.write_draft(draft)? };
        if succeeded {
            for kept in part.transaction.kept_replies() {
                self.keep_reply(kept)?;
            }
        }
        if let Some(id) = part.transaction.request_id {
            self.record(id, part.fingerprint, Recorded::of_transaction(&part.transaction, &result));
        }
        Ok(result)
    }
}
