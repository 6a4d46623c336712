//! Stores the results of requests with an `Idempotency-Key`.
//!
//! The table is part of the replicated state, so it survives restarts, snapshots and leader
//! changes. Entries are compared with it when they are applied. The applier caches the table,
//! because the results of the current job are not in the store yet.
//!
//! A result is kept for at least [`RETENTION_MS`] of the shard's clock. Each later entry deletes a
//! limited number of old results. A full table refuses new ids: if it dropped a result early, a
//! repeated request would be applied twice.

use super::entry_applier::EntryApplier;
use super::{EntryError, LoadedReplica, StopReason};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_protocol::request::Reply;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{
    LimitFactor, Mutation, MutationResult, OperationResult, ReplicaKey, RequestId, Slot, Slots,
    Timestamp, Transaction, TransactionResult, WriteRefusal,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use xxhash_rust::xxh3::xxh3_128;

/// The minimum time for which a result is kept.
pub const RETENTION_MS: u64 = 15 * 60 * 1000;
/// The most results per shard, times its [`LimitFactor`]. This many take about 40 MiB of memory per
/// replica, and 24 MiB in the store.
pub const RECORDS_MAX: usize = 1 << 18;
/// The most bytes in the results of one transaction in one shard.
pub(crate) const RESULT_BYTES_MAX: usize = 64 << 10;
/// The table is full when the results of transactions have this many bytes, times that factor.
/// Those that are already prepared still add theirs.
const TABLE_BYTES_MAX: usize = 32 << 20;
/// The size of a record, without the results of a transaction.
const RECORD_BYTES: usize = 64;
/// The memory of a record in both trees of the table.
const RECORD_MEMORY_BYTES: usize = 160;
/// Limits the records with one timestamp, because an export cannot split them.
const BYTES_PER_TIME_MAX: usize = 64 << 10;
/// Begins the result of a transaction. No result of a mutation begins with it.
const TRANSACTION: u8 = 0xFF;
/// The same without slots, from earlier builds.
const WHOLE_TRANSACTION: u8 = 0;
/// The most results deleted before an entry is applied. One entry can add as many.
const SWEPT_PER_ENTRY: usize = crate::format::entry::ENTRY_KEYS_MAX;

/// Invariant: `order` has one item for each record. Each insertion asserts that.
#[derive(Debug, Default)]
pub(crate) struct IdempotencyTable {
    records: BTreeMap<RequestId, Record>,
    order: BTreeSet<(Timestamp, RequestId)>,
    bytes: usize,
    /// The latest time of a record.
    latest: Timestamp,
    /// The bytes of the records with that time.
    latest_bytes: usize,
}

/// The memory that the results of one replica use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IdempotencyUsage {
    pub bytes: usize,
    /// From this time on, an entry deletes the oldest result.
    pub frees_at: Timestamp,
    pub records: usize,
    /// In the results of transactions.
    pub result_bytes: usize,
}

impl IdempotencyUsage {
    /// The factor for the next entries of a shard whose slots give it `of_slots`.
    ///
    /// Results outlive a split in both shards, so the slots do not say how much room a table needs.
    /// The other half of the room is for the entries in flight.
    pub fn limit_factor(self, of_slots: LimitFactor) -> LimitFactor {
        let is_half_full = 2 * self.records >= of_slots.times(RECORDS_MAX)
            || 2 * self.result_bytes >= of_slots.times(TABLE_BYTES_MAX);
        if is_half_full { LimitFactor::of(Slots::ALL) } else { of_slots }
    }
}

#[derive(Debug)]
pub(crate) struct Record {
    /// A hash of the request.
    fingerprint: u128,
    at: Timestamp,
    answer: Recorded,
}

#[derive(Debug)]
pub(crate) enum Recorded {
    /// With the slot of its key, which earlier builds did not store.
    Mutation(MutationResult, Option<u16>),
    /// Encoded [`Results`], so that their values keep no larger buffers alive.
    Transaction(Box<[u8]>),
}

/// The results of a transaction by slot, because a repeated request may find its keys in other
/// shards.
#[derive(BorshSerialize, BorshDeserialize)]
struct Results {
    succeeded: bool,
    /// Also has the slots of checks, and of the branch that did not run. `None` stands for all
    /// slots.
    by_slot: BTreeMap<Option<u16>, VecDeque<OperationResult>>,
}

impl Results {
    fn encode(&self) -> Recorded {
        Recorded::Transaction(borsh::to_vec(self).expect("lengths are below 4 GiB")[..].into())
    }

    fn decode(bytes: &[u8]) -> Results {
        borsh::from_slice(bytes).expect("it was encoded here")
    }

    /// `None` if some have been forgotten.
    fn select(mut self, part: &Transaction) -> Option<TransactionResult> {
        let operations = part.branch(self.succeeded);
        let results = match self.by_slot.remove(&None) {
            Some(all) => (all.len() == operations.len()).then(|| all.into()),
            None => operations
                .iter()
                .map(|operation| self.by_slot.get_mut(&Some(operation.key().slot().0))?.pop_front())
                .collect(),
        };
        Some(TransactionResult { succeeded: self.succeeded, results: results? })
    }
}

impl Recorded {
    pub(crate) fn of_transaction(part: &Transaction, result: &TransactionResult) -> Recorded {
        let mut by_slot: BTreeMap<_, _> =
            part.keys().map(|key| (Some(key.slot().0), VecDeque::new())).collect();
        for (operation, result) in part.branch(result.succeeded).iter().zip(&result.results) {
            by_slot.entry(Some(operation.key().slot().0)).or_default().push_back(result.clone());
        }
        Results { succeeded: result.succeeded, by_slot }.encode()
    }

    fn concerns(&self, slots: Slots) -> bool {
        let is_inside = |slot: &Option<u16>| slot.is_none_or(|slot| slots.contains(Slot(slot)));
        match self {
            Recorded::Mutation(_, slot) => is_inside(slot),
            Recorded::Transaction(bytes) => Results::decode(bytes).by_slot.keys().any(is_inside),
        }
    }

    fn bytes(&self) -> usize {
        if let Recorded::Transaction(bytes) = self { bytes.len() } else { 0 }
    }
}

impl LoadedReplica {
    /// The first reply to the same request, or a refusal; `None` if the request may run.
    pub(crate) fn first_reply(
        &self,
        id: RequestId,
        fingerprint: u128,
        part: Option<&Transaction>,
    ) -> Option<Reply> {
        // The same request would have waited for the locks of the prepared one.
        if self.state.transactions.has_request_id(id) {
            refused(WriteRefusal::IdReused)
        } else {
            self.idempotency.answer(id, fingerprint, part, self.limit_factor)
        }
    }
}

fn refused(refusal: WriteRefusal) -> Option<Reply> {
    Some(Reply::Written(MutationResult::Refused(refusal)))
}

impl IdempotencyTable {
    pub(crate) fn read<V: StoreView>(
        view: &V,
        replica: ReplicaKey,
        generation: u32,
    ) -> Result<IdempotencyTable, StoreError> {
        let prefix = layout::data_row(replica, generation, RowKind::Idempotency, &[]);
        let mut table = IdempotencyTable::default();
        view.try_scan(&prefix, &layout::prefix_end(&prefix), &mut |key, value| {
            let (id, record) = read_row(&key[GENERATION_PREFIX_BYTES..], value)?;
            table.insert(id, record);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(table)
    }

    fn insert(&mut self, id: RequestId, record: Record) {
        self.bytes += record.answer.bytes();
        if record.at > self.latest {
            self.latest = record.at;
            self.latest_bytes = 0;
        }
        if record.at == self.latest {
            self.latest_bytes += RECORD_BYTES + record.answer.bytes();
        }
        self.order.insert((record.at, id));
        self.records.insert(id, record);
        assert_eq!(self.order.len(), self.records.len(), "each record is in the order once");
    }

    fn remove(&mut self, id: RequestId) -> Option<Record> {
        let record = self.records.remove(&id)?;
        self.bytes -= record.answer.bytes();
        if record.at == self.latest {
            self.latest_bytes -= RECORD_BYTES + record.answer.bytes();
        }
        self.order.remove(&(record.at, id));
        Some(record)
    }

    /// The rows for some slots from a time on, and the time of the rest. A page ends between two
    /// times: new ids are in no order.
    pub(crate) fn export(
        &self,
        slots: Slots,
        from: Timestamp,
        bytes_max: usize,
    ) -> (Vec<(RequestId, Bytes)>, Option<Timestamp>) {
        let mut rows = Vec::new();
        let mut bytes = 0;
        let mut last = from;
        for (at, id) in self.order.range((from, RequestId(0))..) {
            if *at != last && bytes >= bytes_max {
                return (rows, Some(*at));
            }
            last = *at;
            let record = &self.records[id];
            bytes += RECORD_BYTES + record.answer.bytes();
            if record.answer.concerns(slots) {
                rows.push((*id, encode(record)));
            }
        }
        (rows, None)
    }

    /// Whether too many records share this timestamp. That happens when the clock stalls after a
    /// jump.
    fn is_crowded(&self, at: Timestamp) -> bool {
        self.latest > at || (self.latest == at && self.latest_bytes > BYTES_PER_TIME_MAX)
    }

    pub(super) fn usage(&self) -> IdempotencyUsage {
        let Some((oldest, _)) = self.order.first() else { return IdempotencyUsage::default() };
        IdempotencyUsage {
            bytes: self.records.len() * RECORD_MEMORY_BYTES + self.bytes,
            frees_at: Timestamp(oldest.0.saturating_add(RETENTION_MS)),
            records: self.records.len(),
            result_bytes: self.bytes,
        }
    }

    /// `None` if the id is new and the table has room.
    fn answer(
        &self,
        id: RequestId,
        fingerprint: u128,
        part: Option<&Transaction>,
        factor: LimitFactor,
    ) -> Option<Reply> {
        let is_full = self.records.len() >= factor.times(RECORDS_MAX)
            || self.bytes >= factor.times(TABLE_BYTES_MAX);
        match self.records.get(&id) {
            Some(record) if record.fingerprint == fingerprint => match &record.answer {
                Recorded::Mutation(result, _) => Some(Reply::Written(*result)),
                Recorded::Transaction(bytes) => part
                    .and_then(|part| Results::decode(bytes).select(part))
                    .map(Reply::Transaction)
                    .or_else(|| refused(WriteRefusal::IdReused)),
            },
            Some(_) => refused(WriteRefusal::IdReused),
            None if is_full => refused(WriteRefusal::TableFull),
            None => None,
        }
    }

    /// Whether the id is new, and a table of this size has room for it.
    pub(crate) fn can_add(&self, id: RequestId, records_max: usize) -> bool {
        self.records.len() < records_max && !self.records.contains_key(&id)
    }

    /// Removes the oldest record if it is old enough.
    fn pop_expired(&mut self, clock: Timestamp) -> Option<RequestId> {
        let (at, id) = *self.order.first()?;
        if clock.0.saturating_sub(at.0) < RETENTION_MS {
            return None;
        }
        self.remove(id);
        Some(id)
    }
}

/// Distinguishes requests with the same id. It is stored, so the encoding of a mutation must not
/// change.
pub(crate) fn fingerprint(mutation: &Mutation) -> u128 {
    let mut bytes = BytesMut::with_capacity(mutation.encoded_bytes());
    mutation.encode(&mut bytes);
    xxh3_128(&bytes)
}

impl<S: StateStore> EntryApplier<'_, S> {
    pub(crate) fn record(&mut self, id: RequestId, fingerprint: u128, answer: Recorded) {
        if self.loaded.idempotency.is_crowded(self.loaded.state.clock) {
            self.loaded.state.clock.0 += 1;
        }
        self.put_record(id, Record { fingerprint, at: self.loaded.state.clock, answer });
    }

    /// Stores a result as release 0.1 did: without its slot, and without advancing the clock.
    pub(crate) fn record_converted(
        &mut self,
        id: RequestId,
        fingerprint: u128,
        result: MutationResult,
    ) {
        let answer = Recorded::Mutation(result, None);
        self.put_record(id, Record { fingerprint, at: self.loaded.state.clock, answer });
    }

    /// Adds a row from [`IdempotencyTable::export`].
    pub(crate) fn import_record(&mut self, id: RequestId, row: Bytes) -> Result<(), EntryError> {
        let index = self.loaded.state.applied.0.next();
        let stop = |source| EntryError::Stop(StopReason::UnknownEntry { index, source });
        let record = decode(row).map_err(stop)?;
        // The source's clock may be ahead. Later exports must find every new record at or after
        // their last time.
        self.loaded.advance_clock(record.at);
        self.put_record(id, record);
        Ok(())
    }

    pub(crate) fn drop_foreign_records(&mut self) {
        let owned = self.loaded.state.ownership.slots.unwrap_or(Slots::ALL);
        let records = self.loaded.idempotency.records.iter();
        let foreign = records.filter(|(_, record)| !record.answer.concerns(owned));
        let ids: Vec<RequestId> = foreign.map(|(id, _)| *id).collect();
        for id in ids {
            self.loaded.idempotency.remove(id);
            self.delete_row(RowKind::Idempotency, &id.0.to_be_bytes());
        }
    }

    fn put_record(&mut self, id: RequestId, mut record: Record) {
        if let Some(known) = self.loaded.idempotency.remove(id) {
            match (&known.answer, &record.answer) {
                // The transaction has keys in both shards of a migration.
                (Recorded::Transaction(old), Recorded::Transaction(new))
                    if known.fingerprint == record.fingerprint =>
                {
                    let mut results = Results::decode(old);
                    results.by_slot.append(&mut Results::decode(new).by_slot);
                    record.at = record.at.max(known.at);
                    record.answer = results.encode();
                }
                _ if known.at > record.at => record = known,
                _ => {}
            }
        }
        self.put_row(RowKind::Idempotency, &id.0.to_be_bytes(), &encode(&record));
        self.loaded.idempotency.insert(id, record);
    }

    /// Deletes the oldest results.
    pub(crate) fn sweep_records(&mut self) {
        for _ in 0..SWEPT_PER_ENTRY {
            let Some(id) = self.loaded.idempotency.pop_expired(self.loaded.state.clock) else {
                return;
            };
            self.delete_row(RowKind::Idempotency, &id.0.to_be_bytes());
        }
    }
}

fn encode(record: &Record) -> Bytes {
    let mut value = BytesMut::with_capacity(48);
    value.put_u128_le(record.fingerprint);
    value.put_u64_le(record.at.0);
    match &record.answer {
        Recorded::Mutation(result, slot) => {
            result.encode(&mut value);
            if let Some(slot) = slot {
                value.write_value(slot);
            }
        }
        Recorded::Transaction(bytes) => {
            value.put_u8(TRANSACTION);
            value.put_slice(bytes);
        }
    }
    value.freeze()
}

pub(crate) fn read_row(relative_key: &[u8], row: &[u8]) -> Result<(RequestId, Record), StoreError> {
    let body = layout::verify(relative_key, row)?;
    let damaged = |what: String| {
        StoreError::Damaged(format!("the row \"{}\" {what}", relative_key.escape_ascii()))
    };
    let id = <[u8; 16]>::try_from(&relative_key[1..])
        .map_err(|_| damaged("has no request id for a key".to_owned()))?;
    let record =
        decode(Bytes::copy_from_slice(body)).map_err(|error| damaged(error.to_string()))?;
    Ok((RequestId(u128::from_be_bytes(id)), record))
}

fn decode(body: Bytes) -> Result<Record, DecodeError> {
    let mut reader = Reader::new(body);
    let fingerprint = reader.u128("fingerprint")?;
    let at = Timestamp(reader.u64("time of the request")?);
    let answer = if reader.skip_if(TRANSACTION) {
        reader.value::<Results>("results")?.encode()
    } else if reader.skip_if(WHOLE_TRANSACTION) {
        let TransactionResult { succeeded, results } = reader.value("result")?;
        Results { succeeded, by_slot: BTreeMap::from([(None, results.into())]) }.encode()
    } else {
        let result = MutationResult::decode(&mut reader)?;
        let slot = if reader.remaining() > 0 { Some(reader.u16("slot")?) } else { None };
        Recorded::Mutation(result, slot)
    };
    reader.finish()?;
    Ok(Record { fingerprint, at, answer })
}

#[cfg(test)]
mod tests {
    use super::*;

    const DONE: MutationResult = MutationResult::Deleted { deleted: true };

    fn filled(count: usize) -> IdempotencyTable {
        let mut table = IdempotencyTable::default();
        for n in 0..count as u64 {
            let answer = Recorded::Mutation(DONE, Some(0));
            table.insert(RequestId(n.into()), Record { at: Timestamp(n), fingerprint: 7, answer });
        }
        table
    }

    #[test]
    fn table_of_a_shard_with_few_slots_gets_room_before_it_is_full() {
        let factor = |table: &IdempotencyTable| table.usage().limit_factor(LimitFactor::ONE);
        let mut table = filled(RECORDS_MAX / 2);
        assert_eq!(factor(&table), LimitFactor::of(Slots::ALL));
        table.remove(RequestId(0));
        assert_eq!(factor(&table), LimitFactor::ONE);
    }

    #[test]
    fn full_table_refuses_new_ids_and_keeps_results() {
        let mut table = filled(RECORDS_MAX);
        let new = RequestId(u128::MAX);
        assert_eq!(table.answer(new, 7, None, LimitFactor::ONE), refused(WriteRefusal::TableFull));
        assert_eq!(
            table.answer(RequestId(0), 7, None, LimitFactor::ONE),
            Some(Reply::Written(DONE))
        );
        assert_eq!(
            table.answer(RequestId(0), 8, None, LimitFactor::ONE),
            refused(WriteRefusal::IdReused)
        );
        assert_eq!(table.pop_expired(Timestamp(RETENTION_MS - 1)), None);
        assert_eq!(table.pop_expired(Timestamp(RETENTION_MS)), Some(RequestId(0)));
        assert_eq!(table.pop_expired(Timestamp(RETENTION_MS)), None);
        assert_eq!(table.answer(new, 7, None, LimitFactor::ONE), None);
    }
}
