//! Stores the results of requests with an `Idempotency-Key`.
//!
//! The table is part of the replicated state, so it survives restarts, snapshots and leader changes. Entries are compared
//! with it when they are applied. The applier caches the table, because the results of the current job are not in the
//! store yet.
//!
//! A result is kept for at least [`RETENTION_MS`] of the shard's clock. Each later entry deletes a limited number of old
//! results. A full table refuses new ids: if it dropped a result early, a repeated request would be applied twice.

use super::apply::Live;
use super::rows::RowWriter;
use super::work::Work;
use crate::protocol::request::Reply;
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind};
use flotilla_storage::store::{StateStore, StoreError, StoreView};
use flotilla_types::wire::{DecodeError, Reader};
use flotilla_types::{Mutation, MutationResult, ReplicaKey, RequestId, Timestamp, TransactionResult, WriteRefusal};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use xxhash_rust::xxh3::xxh3_128;

/// The minimum time for which a result is kept.
pub const RETENTION_MS: u64 = 15 * 60 * 1000;
/// The most results per shard. They take about 5 MiB of memory per replica, and 3 MiB in the store.
pub const RECORDS_MAX: usize = 1 << 15;
/// The most bytes in the results of one transaction in one shard.
pub(super) const RESULT_BYTES_MAX: usize = 64 << 10;
/// The table is full when the results of transactions have this many bytes. Those that are already prepared still add theirs.
const TABLE_BYTES_MAX: usize = 8 << 20;
/// Begins the result of a transaction. No result of a mutation begins with it.
const TRANSACTION: u8 = 0;
/// The most results deleted before an entry is applied. One entry can add as many.
const SWEPT_PER_ENTRY: usize = super::entry::ENTRY_KEYS_MAX;

/// Invariant: `order` has one item for each record.
#[derive(Debug, Default)]
pub(super) struct IdempotencyTable {
    records: BTreeMap<RequestId, Record>,
    order: BTreeSet<(Timestamp, RequestId)>,
    bytes: usize,
}

#[derive(Debug)]
pub(super) struct Record {
    /// A hash of the request.
    fingerprint: u128,
    answer: Recorded,
}

#[derive(Debug)]
pub(super) enum Recorded {
    Mutation(MutationResult),
    /// Encoded, so that its values keep no larger buffers alive.
    Transaction(Box<[u8]>),
}

impl Recorded {
    pub(super) fn of_transaction(result: &TransactionResult) -> Recorded {
        Recorded::Transaction(borsh::to_vec(result).expect("lengths are below 4 GiB")[..].into())
    }

    fn bytes(&self) -> usize {
        if let Recorded::Transaction(bytes) = self { bytes.len() } else { 0 }
    }
}

impl Live {
    /// The first reply to the same request, or a refusal; `None` if the request may run.
    pub(super) fn first_reply(&self, id: RequestId, fingerprint: u128) -> Option<Reply> {
        // The same request would have waited for the locks of the prepared one.
        if self.state.transactions.has_request_id(id) { refused(WriteRefusal::IdReused) } else { self.idempotency.answer(id, fingerprint) }
    }
}

fn refused(refusal: WriteRefusal) -> Option<Reply> {
    Some(Reply::Written(MutationResult::Refused(refusal)))
}

impl IdempotencyTable {
    pub(super) fn read<V: StoreView>(view: &V, replica: ReplicaKey, generation: u32) -> Result<IdempotencyTable, StoreError> {
        let prefix = layout::data_row(replica, generation, RowKind::Idempotency, &[]);
        let mut table = IdempotencyTable::default();
        view.try_scan(&prefix, &layout::prefix_end(&prefix), &mut |key, value| {
            let (id, at, record) = read_row(&key[GENERATION_PREFIX_BYTES..], value)?;
            table.insert(id, at, record);
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(table)
    }

    fn insert(&mut self, id: RequestId, at: Timestamp, record: Record) {
        self.bytes += record.answer.bytes();
        self.records.insert(id, record);
        self.order.insert((at, id));
    }

    /// `None` if the id is new and the table has room.
    fn answer(&self, id: RequestId, fingerprint: u128) -> Option<Reply> {
        match self.records.get(&id) {
            Some(record) if record.fingerprint == fingerprint => Some(match &record.answer {
                Recorded::Mutation(result) => Reply::Written(*result),
                Recorded::Transaction(bytes) => Reply::Transaction(borsh::from_slice(bytes).expect("it was encoded here")),
            }),
            Some(_) => refused(WriteRefusal::IdReused),
            None if self.records.len() >= RECORDS_MAX || self.bytes >= TABLE_BYTES_MAX => refused(WriteRefusal::TableFull),
            None => None,
        }
    }

    /// Removes the oldest record if it is old enough.
    fn pop_expired(&mut self, clock: Timestamp) -> Option<RequestId> {
        let (at, id) = *self.order.first()?;
        if clock.0.saturating_sub(at.0) < RETENTION_MS {
            return None;
        }
        self.order.pop_first();
        self.bytes -= self.records.remove(&id).map_or(0, |record| record.answer.bytes());
        Some(id)
    }
}

/// Distinguishes requests with the same id. It is stored, so the encoding of a mutation must not change.
pub(super) fn fingerprint(mutation: &Mutation) -> u128 {
    let mut bytes = BytesMut::with_capacity(mutation.encoded_bytes());
    mutation.encode(&mut bytes);
    xxh3_128(&bytes)
}

impl<S: StateStore> Work<'_, S> {
    pub(super) fn record(&mut self, live: &mut Live, id: RequestId, fingerprint: u128, answer: Recorded) {
        let (at, record) = (live.state.clock, Record { fingerprint, answer });
        live.state.hash = put_row(self.writer, &live.prefix, id, at, &record, live.state.hash);
        live.idempotency.insert(id, at, record);
        // This job may have deleted the row of an earlier result with this id.
        self.seen_twice |= self.has_swept;
        self.has_recorded = true;
    }

    /// Deletes the oldest results.
    pub(super) fn sweep_records(&mut self, live: &mut Live) {
        for _ in 0..SWEPT_PER_ENTRY {
            let Some(id) = live.idempotency.pop_expired(live.state.clock) else { return };
            let rest = id.0.to_be_bytes();
            live.state.hash = self.writer.delete_row(&live.prefix, RowKind::Idempotency, &rest, live.state.hash);
            // If the clock has jumped, this job may have written the result that it deletes.
            self.seen_twice |= self.has_recorded;
            self.has_swept = true;
        }
    }
}

fn put_row(
    writer: &mut RowWriter,
    prefix: &[u8; GENERATION_PREFIX_BYTES],
    id: RequestId,
    at: Timestamp,
    record: &Record,
    hash: u64,
) -> u64 {
    let mut value = BytesMut::with_capacity(48);
    value.put_u128_le(record.fingerprint);
    value.put_u64_le(at.0);
    match &record.answer {
        Recorded::Mutation(result) => result.encode(&mut value),
        Recorded::Transaction(bytes) => {
            value.put_u8(TRANSACTION);
            value.put_slice(bytes);
        }
    }
    writer.put_row(prefix, RowKind::Idempotency, &id.0.to_be_bytes(), (&value, &[]), hash)
}

pub(super) fn verify_row(relative_key: &[u8], row: &[u8]) -> Result<(), StoreError> {
    read_row(relative_key, row).map(drop)
}

pub(super) fn read_row(relative_key: &[u8], row: &[u8]) -> Result<(RequestId, Timestamp, Record), StoreError> {
    let body = layout::verify(relative_key, row)?;
    let damaged = |what: String| StoreError::Damaged(format!("the row \"{}\" {what}", relative_key.escape_ascii()));
    let id = <[u8; 16]>::try_from(&relative_key[1..]).map_err(|_| damaged("has no request id for a key".to_owned()))?;
    let (at, record) = decode(Bytes::copy_from_slice(body)).map_err(|error| damaged(error.to_string()))?;
    Ok((RequestId(u128::from_be_bytes(id)), at, record))
}

fn decode(body: Bytes) -> Result<(Timestamp, Record), DecodeError> {
    let mut reader = Reader::new(body);
    let fingerprint = reader.u128("fingerprint")?;
    let at = Timestamp(reader.u64("time of the request")?);
    let answer = match reader.skip_if(TRANSACTION) {
        true => Recorded::of_transaction(&reader.value("result")?),
        false => Recorded::Mutation(MutationResult::decode(&mut reader)?),
    };
    reader.finish()?;
    Ok((at, Record { fingerprint, answer }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DONE: MutationResult = MutationResult::Deleted { deleted: true };

    fn filled(count: usize) -> IdempotencyTable {
        let mut table = IdempotencyTable::default();
        (0..count).for_each(|n| {
            table.insert(RequestId(n as u128), Timestamp(n as u64), Record { fingerprint: 7, answer: Recorded::Mutation(DONE) })
        });
        table
    }

    #[test]
    fn full_table_refuses_new_ids_and_keeps_results() {
        let mut table = filled(RECORDS_MAX);
        let new = RequestId(u128::MAX);
        assert_eq!(table.answer(new, 7), refused(WriteRefusal::TableFull));
        assert_eq!(table.answer(RequestId(0), 7), Some(Reply::Written(DONE)));
        assert_eq!(table.answer(RequestId(0), 8), refused(WriteRefusal::IdReused));
        assert_eq!(table.pop_expired(Timestamp(RETENTION_MS - 1)), None);
        assert_eq!(table.pop_expired(Timestamp(RETENTION_MS)), Some(RequestId(0)));
        assert_eq!(table.pop_expired(Timestamp(RETENTION_MS)), None);
        assert_eq!(table.answer(new, 7), None);
    }
}
