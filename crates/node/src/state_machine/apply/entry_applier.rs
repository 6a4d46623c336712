//! Applies the content of one entry: a control command, or mutations and steps of transactions.

use super::converted;
use super::effort::Effort;
use super::evaluate::Stored;
use super::idempotency::{Recorded, fingerprint};
use super::{EntryError, LoadedReplica, StateMachineFaults, StopReason};
use crate::control::{ControlAnswer, ControlCommand};
use crate::protocol::migration::Departure;
use crate::protocol::request::Reply;
use crate::state_machine::format::entry::{Item, Mutations};
use crate::state_machine::format::rows::RowWriter;
use crate::state_machine::transaction::locked;
use crate::state_machine::transaction::open::TransactionChange;
use bytes::Bytes;
use flotilla_storage::store::StateStore;
use flotilla_storage::store::layout::RowKind;
use flotilla_types::{Change, Key, LogIndex, Mutation, PlantedFault, Timestamp};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The parts of the applier that apply the entries of one group.
pub(crate) struct EntryApplier<'a, S> {
    pub(crate) store: &'a S,
    pub(crate) writer: &'a mut RowWriter,
    pub(crate) overlay: BTreeMap<Key, Option<Stored>>,
    /// Of the whole job, since its last write to the store.
    pub(crate) written_bytes: &'a mut u64,
    pub(crate) effort: Effort,
    pub(crate) transactions: Vec<TransactionChange>,
    pub(crate) departures: Vec<Departure>,
    pub(crate) row_key: &'a mut Vec<u8>,
    pub(crate) faults: StateMachineFaults,
    /// Whether a key was written twice, so that the batch may contain a row twice.
    pub(crate) seen_twice: bool,
    /// Whether the result of an idempotent request was stored.
    pub(crate) has_recorded: bool,
    /// Whether an old result was deleted.
    pub(crate) has_swept: bool,
}

impl<'a, S: StateStore> EntryApplier<'a, S> {
    pub(crate) fn new(
        store: &'a S,
        writer: &'a mut RowWriter,
        row_key: &'a mut Vec<u8>,
        written_bytes: &'a mut u64,
        faults: StateMachineFaults,
    ) -> Self {
        let (overlay, transactions, departures) = Default::default();
        EntryApplier {
            store,
            writer,
            overlay,
            written_bytes,
            effort: Effort::default(),
            transactions,
            departures,
            row_key,
            faults,
            seen_twice: false,
            has_recorded: false,
            has_swept: false,
        }
    }

    pub(crate) fn apply_command(
        &mut self,
        live: &mut LoadedReplica,
        index: LogIndex,
        data: Bytes,
    ) -> Result<ControlAnswer, EntryError> {
        let stop = |source| EntryError::Stop(StopReason::UnknownEntry { index, source });
        let mut command = ControlCommand::decode(converted::content(&data)).map_err(stop)?;
        let Some(control) = &mut live.state.control else {
            return Err(EntryError::Stop(StopReason::NoControlState(index)));
        };
        if converted::is_marked(&data) {
            command = converted::equivalent(command, control);
        }
        let applied = Arc::make_mut(control).apply(&command);
        for row in &applied.rows {
            live.state.hash = match control.encode_row(*row) {
                Some(value) => {
                    self.writer.put_control(&live.prefix, &row.encode(), &value, live.state.hash)
                }
                None => self.writer.delete_row(
                    &live.prefix,
                    RowKind::Control,
                    &row.encode(),
                    live.state.hash,
                ),
            };
            // Several commands of a job may change the same row.
            self.seen_twice = true;
        }
        Ok(applied.answer)
    }

    /// Also returns the leader's clock.
    pub(crate) fn apply_mutations(
        &mut self,
        live: &mut LoadedReplica,
        index: LogIndex,
        data: Bytes,
        needs_answers: bool,
    ) -> Result<(Timestamp, Vec<Reply>), EntryError> {
        let stop = |source| EntryError::Stop(StopReason::UnknownEntry { index, source });
        let mut mutations = Mutations::decode(data).map_err(stop)?;
        live.state.clock = live.state.clock.max(mutations.clock());
        self.sweep_records(live);
        let mut answers = Vec::new();
        while let Some(item) = mutations.next_item().map_err(stop)? {
            let answer = match item {
                Item::Mutation(mutation) => self.apply_mutation(live, mutation)?,
                Item::Step(step) => self.apply_step(live, *step, needs_answers)?,
            };
            if needs_answers {
                answers.push(answer);
            }
        }
        Ok((mutations.clock(), answers))
    }

    /// Applies a mutation with a request id only once.
    fn apply_mutation(
        &mut self,
        live: &mut LoadedReplica,
        mut mutation: Mutation,
    ) -> Result<Reply, EntryError> {
        if !self.owns(live, &mutation.key) {
            return Ok(live.moved());
        }
        if let Some(refusal) = self.refusal_by_restore(live, mutation.request_id) {
            return Ok(refusal);
        }
        if live.state.transactions.is_locked(&mutation.key)
            && !(self.faults.has(PlantedFault::KeyExpiresWhileLocked)
                && mutation.change == Change::Expire)
        {
            return Ok(locked());
        }
        let Some(id) = mutation.request_id.take() else {
            return self.apply_change(live, mutation).map(Reply::Written);
        };
        let (fingerprint, slot) = (fingerprint(&mutation), mutation.key.slot());
        if let Some(first) = live.first_reply(id, fingerprint, None) {
            return Ok(first);
        }
        let result = self.apply_change(live, mutation)?;
        self.record(live, id, fingerprint, Recorded::Mutation(result, Some(slot.0)));
        Ok(Reply::Written(result))
    }
}
