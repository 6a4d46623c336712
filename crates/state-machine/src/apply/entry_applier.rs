//! Applies the content of one entry: a control command, or mutations and steps of transactions.

use super::effort::Effort;
use super::idempotency::{Recorded, fingerprint};
use super::indexes::Written;
use super::overlay::Overlay;
use super::row_reader::RowReader;
use super::{Applier, EntryError, LoadedReplica, StateMachineFaults, StopReason, earlier};
use crate::format::entry::{Item, Mutations};
use crate::format::rows::RowWriter;
use crate::transaction::open::TransactionChange;
use bytes::Bytes;
use flotilla_control::{ControlAnswer, ControlChange, ControlCommand};
use flotilla_protocol::migration::Departure;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_storage::store::StateStore;
use flotilla_storage::store::layout::RowKind;
use flotilla_types::{
    Change, Key, LogIndex, Mutation, ReplicaKey, RequestId, Timestamp, planted_bug,
};
use std::sync::Arc;

/// One replica, and the parts of the applier that its entries need.
pub(crate) struct EntryApplier<'a, S> {
    pub(crate) loaded: &'a mut LoadedReplica,
    pub(super) store: &'a S,
    pub(super) writer: &'a mut RowWriter,
    /// Empty at first.
    pub(super) overlay: &'a mut Overlay,
    /// The bytes that the whole job has added since its last write to the store.
    pub(super) written_bytes: &'a mut u64,
    pub(crate) effort: Effort,
    pub(crate) transactions: Vec<TransactionChange>,
    pub(super) departures: Vec<Departure>,
    pub(super) has_new_marker: bool,
    /// Of the current entry, if the shard has indexes.
    pub(super) written_keys: Vec<Written>,
    pub(super) reader: &'a mut RowReader,
    pub(crate) faults: StateMachineFaults,
}

impl<S: StateStore> Applier<S> {
    /// `None` if the replica does not exist.
    pub(super) fn entry_applier(&mut self, replica: ReplicaKey) -> Option<EntryApplier<'_, S>> {
        self.overlay.clear();
        Some(EntryApplier {
            loaded: self.replicas.get_mut(&replica)?,
            store: &self.store,
            writer: &mut self.writer,
            overlay: &mut self.overlay,
            written_bytes: &mut self.written_bytes,
            effort: Effort::default(),
            transactions: Vec::new(),
            departures: Vec::new(),
            has_new_marker: false,
            written_keys: Vec::new(),
            reader: &mut self.reader,
            faults: self.faults,
        })
    }
}

impl<S: StateStore> EntryApplier<'_, S> {
    pub(super) fn apply_command(
        &mut self,
        index: LogIndex,
        data: Bytes,
    ) -> Result<(ControlAnswer, Option<ControlChange>), EntryError> {
        let stop = |source| EntryError::Stop(StopReason::UnknownEntry { index, source });
        let mut command = ControlCommand::decode(earlier::content(&data)).map_err(stop)?;
        let Some(control) = &mut self.loaded.state.control else {
            return Err(EntryError::Stop(StopReason::NoControlState(index)));
        };
        if earlier::is_marked(&data) {
            command = earlier::equivalent(command, control);
        }
        let applied = Arc::make_mut(control).apply(&command);
        let control = Arc::clone(control);
        for row in &applied.rows {
            match control.encode_row(*row) {
                Some(value) => self.put_row(RowKind::Control, &row.encode(), &value),
                None => self.delete_row(RowKind::Control, &row.encode()),
            }
        }
        Ok((applied.answer, control.change_of(command, &applied.rows)))
    }

    /// Also returns the leader's clock.
    pub(super) fn apply_mutations(
        &mut self,
        index: LogIndex,
        data: Bytes,
        needs_answers: bool,
    ) -> Result<(Timestamp, Vec<Reply>), EntryError> {
        let stop = |source| EntryError::Stop(StopReason::UnknownEntry { index, source });
        let mut mutations = Mutations::decode(data).map_err(stop)?;
        self.loaded.advance_clock(mutations.clock());
        self.loaded.limit_factor = mutations.limit_factor();
        self.loaded.removals.set_limit_factor(mutations.limit_factor());
        let rules = mutations.rules();
        self.writer.digests_page_checksums = rules.digests_page_checksums;
        self.writer.keeps_chunks = rules.keeps_chunks;
        self.sweep_records();
        if rules.notes_removals {
            self.loaded.removals.enable(self.loaded.state.version);
        }
        if rules.begins_tally {
            self.loaded.state.begin_tally();
        }
        let mut answers = Vec::new();
        while let Some(item) = mutations.next_item().map_err(stop)? {
            let limit = mutations.rewrite_limit();
            let answer = match mutations.ticket() {
                Some(ticket) => self.apply_with_ticket(item, ticket, &mutations)?,
                None => self.apply_item(item, limit, needs_answers)?,
            };
            if needs_answers {
                answers.push(answer);
            }
        }
        if !self.written_keys.is_empty() {
            self.write_marks();
        }
        Ok((mutations.clock(), answers))
    }

    pub(crate) fn apply_item(
        &mut self,
        item: Item,
        rewrite_limit: Option<u32>,
        needs_answers: bool,
    ) -> Result<Reply, EntryError> {
        match item {
            Item::Mutation(mutation) => self.apply_mutation(mutation),
            Item::ShardWrite(step) => self.apply_step(*step, rewrite_limit, needs_answers),
            Item::Puts(puts) => self.apply_puts(&puts),
        }
    }

    /// Applies a mutation with a request id only once.
    fn apply_mutation(&mut self, mut mutation: Mutation) -> Result<Reply, EntryError> {
        if let Some(refusal) = self.refusal_of_write([&mutation.key], mutation.request_id) {
            planted_bug!(self.faults, KeyExpiresWhileLocked, {
                if mutation.change == Change::Expire && refusal == locked() {
                    return self.apply_change(mutation).map(Reply::Written);
                }
            });
            return Ok(refusal);
        }
        let Some(id) = mutation.request_id.take() else {
            return self.apply_change(mutation).map(Reply::Written);
        };
        let fingerprint = fingerprint(&mutation);
        if let Some(first) = self.loaded.first_reply(id, fingerprint, None) {
            return Ok(first);
        }
        let slot = mutation.key.slot();
        let result = self.apply_change(mutation)?;
        self.record(id, fingerprint, Recorded::Mutation(result, Some(slot.0)));
        Ok(Reply::Written(result))
    }

    /// The reply to a mutation or a transaction that must not change these keys.
    pub(crate) fn refusal_of_write<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k Key>,
        id: Option<RequestId>,
    ) -> Option<Reply> {
        let mut is_locked = false;
        for key in keys {
            if !self.owns(key) {
                return Some(self.loaded.moved());
            }
            is_locked |= self.loaded.state.transactions.is_locked(key);
        }
        if let Some(refusal) = self.refusal_by_restore(id) {
            return Some(refusal);
        }
        is_locked.then(locked)
    }

    /// Writes a data row, and adds the write to the digest.
    pub(crate) fn put_row(&mut self, kind: RowKind, rest: &[u8], value: &[u8]) {
        let LoadedReplica { state, prefix, .. } = self.loaded;
        state.hash = self.writer.put_row(prefix, kind, rest, &[value], state.hash);
    }

    /// Deletes a data row, and adds the delete to the digest.
    pub(crate) fn delete_row(&mut self, kind: RowKind, rest: &[u8]) {
        let LoadedReplica { state, prefix, .. } = self.loaded;
        state.hash = self.writer.delete_row(prefix, kind, rest, state.hash);
    }
}

/// Leaders do not propose writes of locked keys. If one does, it costs a retry, not data.
fn locked() -> Reply {
    let detail = "a transaction has locked the key: try again";
    Reply::Failed(Failure::not_applied(FailureReason::Locked, detail))
}
