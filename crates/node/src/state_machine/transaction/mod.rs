//! Applies the steps of transactions to one shard (decision 25).
//!
//! While a transaction is prepared, none of its keys changes. It commits with the clock and the
//! versions of its prepare, so its effects match the results that the client already has.

pub(crate) mod draft;
pub mod open;

use super::apply::entry_applier::EntryApplier;
use super::apply::idempotency::{RESULT_BYTES_MAX, Recorded};
use super::apply::{EntryError, LoadedReplica};
use crate::protocol::request::{Failure, FailureReason, Reply};
use crate::protocol::transaction::{
    Decision, Part, Prepare, ShardReply, Step, TransactionId, Vote,
};
use draft::Draft;
use flotilla_storage::store::StateStore;
use flotilla_types::{OperationResult, PlantedFault, TransactionResult};
use open::OpenTransaction;

/// Leaders do not propose writes of locked keys. If one does, it costs a retry, not data.
pub(crate) fn locked() -> Reply {
    Reply::Failed(Failure::not_applied(
        FailureReason::Locked,
        "a transaction has locked the key: try again",
    ))
}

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
        live: &mut LoadedReplica,
        step: Step,
        needs_answers: bool,
    ) -> Result<Reply, EntryError> {
        match step {
            Step::Run(part) => self.run(live, &part, needs_answers),
            Step::Prepare(prepare) => {
                let id = prepare.id;
                let reply = self.prepare(live, prepare, needs_answers)?;
                if !matches!(reply, Reply::Shard(ShardReply::Prepared(_))) {
                    // The leader has locked its keys in advance.
                    self.transactions.push((id, live.state.transactions.get(id)));
                }
                Ok(reply)
            }
            Step::Resolve(id, decision) => self.resolve(live, id, decision).map(Reply::Shard),
            Step::Restore(step) => self
                .apply_restore(live, step)
                .map(|()| Reply::Shard(ShardReply::Restored(live.state.restore))),
            Step::Migrate(step) => self.apply_migration(live, step).map(|()| Reply::Absent),
            Step::Forget(ids) => {
                for id in ids {
                    self.forget(live, id);
                }
                Ok(Reply::Absent)
            }
            Step::Fence(ids) => {
                for id in ids {
                    self.fence(live, id.coordinator);
                    self.forget(live, id);
                }
                Ok(Reply::Absent)
            }
        }
    }

    fn forget(&mut self, live: &mut LoadedReplica, id: TransactionId) {
        if let Some(OpenTransaction::Committed { .. }) = live.state.transactions.get(id).as_deref()
        {
            self.set_transaction(live, id, None);
        }
    }

    /// The reply to a part that must not run: a refusal, or the result of its first run.
    fn early_reply(&self, live: &LoadedReplica, part: &Part) -> Option<Reply> {
        if !part.transaction.keys().all(|key| self.owns(live, key)) {
            return Some(live.moved());
        }
        if let Some(refusal) = self.refusal_by_restore(live, part.transaction.request_id) {
            return Some(refusal);
        }
        if part.transaction.keys().any(|key| live.state.transactions.is_locked(key)) {
            return Some(locked());
        }
        live.first_reply(
            part.transaction
                .request_id
                .filter(|_| !self.faults.has(PlantedFault::RetryIgnoresRecord))?,
            part.fingerprint,
            Some(&part.transaction),
        )
    }

    fn run(
        &mut self,
        live: &mut LoadedReplica,
        part: &Part,
        needs_answers: bool,
    ) -> Result<Reply, EntryError> {
        if let Some(reply) = self.early_reply(live, part) {
            return Ok(reply);
        }
        let succeeded = self.checks_hold(live, part)?;
        let space = if needs_answers || part.transaction.request_id.is_some() {
            part.value_bytes_max
        } else {
            0
        };
        let draft = match self
            .draft(live, part.transaction.branch(succeeded), live.start(), space)?
            .check_space(part)
        {
            Ok(draft) => draft,
            Err(refusal) => return Ok(Reply::Shard(refusal)),
        };
        if let Some(refusal) = refusal_of_results(part, &draft.results) {
            return Ok(refusal);
        }
        live.reserve_versions(part.transaction.mutations().count());
        self.commit(live, part, succeeded, draft).map(Reply::Transaction)
    }

    fn prepare(
        &mut self,
        live: &mut LoadedReplica,
        prepare: Prepare,
        needs_answers: bool,
    ) -> Result<Reply, EntryError> {
        let (id, part) = (prepare.id, &prepare.part);
        if live.state.transactions.is_fenced(id.coordinator) {
            return Ok(Reply::Shard(ShardReply::Fenced));
        }
        let floor = live.state.transactions.floor(id.coordinator);
        if id.number <= floor && !self.faults.has(PlantedFault::LatePrepare) {
            return Ok(Reply::Shard(ShardReply::Absent { floor }));
        }
        if let Some(reply) = self.early_reply(live, part) {
            return Ok(reply);
        }
        let (start, holds) = (live.start(), self.checks_hold(live, part)?);
        // All replicas must refuse the same parts.
        let needs_results =
            needs_answers || part.transaction.request_id.is_some() || part.transaction.has_gets();
        let vote =
            if needs_results { self.vote(live, part, start, holds)? } else { Ok(Vote::default()) };
        let vote = match vote {
            Ok(vote) => vote,
            Err(refusal) => return Ok(Reply::Shard(refusal)),
        };
        if let Some(refusal) = refusal_of_results(part, &vote.then)
            .or_else(|| refusal_of_results(part, &vote.otherwise))
        {
            return Ok(refusal);
        }
        live.reserve_versions(part.transaction.mutations().count());
        self.set_transaction(
            live,
            id,
            Some(OpenTransaction::Prepared { prepare: Box::new(prepare), start, holds }),
        );
        Ok(Reply::Shard(ShardReply::Prepared(vote)))
    }

    /// A forgotten transaction looks like an aborted one, so late decisions may contradict earlier
    /// ones. They change nothing.
    fn resolve(
        &mut self,
        live: &mut LoadedReplica,
        id: TransactionId,
        decision: Option<Decision>,
    ) -> Result<ShardReply, EntryError> {
        match (live.state.transactions.get(id).as_deref(), decision) {
            (Some(OpenTransaction::Committed { succeeded, .. }), _) => {
                return Ok(ShardReply::Committed { succeeded: *succeeded });
            }
            (Some(OpenTransaction::Prepared { prepare, start, holds }), None) => {
                let without_results = Vote { holds: *holds, ..Vote::default() };
                return Ok(ShardReply::Prepared(
                    self.vote(live, &prepare.part, *start, *holds)?.unwrap_or(without_results),
                ));
            }
            (
                Some(OpenTransaction::Prepared { prepare, start, .. }),
                Some(Decision::Commit { succeeded }),
            ) => {
                let Prepare { part, participants, .. } = &**prepare;
                let space = part.transaction.request_id.map_or(0, |_| part.value_bytes_max);
                let draft = self.draft(live, part.transaction.branch(succeeded), *start, space)?;
                self.commit(live, part, succeeded, draft)?;
                self.set_transaction(
                    live,
                    id,
                    Some(OpenTransaction::Committed {
                        participants: participants.clone(),
                        succeeded,
                    }),
                );
                return Ok(ShardReply::Committed { succeeded });
            }
            (Some(_), Some(Decision::Abort)) => self.set_transaction(live, id, None),
            (None, _) => self.raise_floor(live, id),
        }
        if live.state.transactions.is_fenced(id.coordinator) {
            return Ok(ShardReply::Fenced);
        }
        Ok(ShardReply::Absent { floor: live.state.transactions.floor(id.coordinator) })
    }

    fn commit(
        &mut self,
        live: &mut LoadedReplica,
        part: &Part,
        succeeded: bool,
        draft: Draft,
    ) -> Result<TransactionResult, EntryError> {
        let result = TransactionResult { succeeded, results: self.write_draft(live, draft)? };
        if let Some(id) = part.transaction.request_id {
            self.record(
                live,
                id,
                part.fingerprint,
                Recorded::of_transaction(&part.transaction, &result),
            );
        }
        Ok(result)
    }
}
