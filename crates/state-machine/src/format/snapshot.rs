//! Converts the rows of a replica to chunks, and back (docs/internals/formats.md,
//! "Snapshot chunks").
//!
//! A [`SnapshotReader`] reads the rows from a view, so its memory is limited to one chunk. Rows
//! keep their checksums, which are verified at both ends. The receiver accepts each chunk once and
//! in order. The last one has the number of rows.

use super::index_rows::read_indexes;
use super::state::ReplicaState;
use crate::StateMachineFaults;
use crate::maintenance::load::decode_state;
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_protocol::copies::CopySize;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{StoreError, StoreView, WriteBatch};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{LogIndex, ReplicaKey, planted_bug};
use std::ops::ControlFlow;

const FORMAT: u8 = 1;
const KIND_ROWS: u8 = 0;
const KIND_END: u8 = 1;
const HEADER_BYTES: usize = 10;
/// About what a snapshot has for each key, besides the key and its value.
pub const ROW_OVERHEAD: u64 = 32;

/// Why a chunk or a whole snapshot is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChunkError {
    #[error("the chunk has a wrong checksum")]
    Checksum,
    /// A newer version wrote the chunk, or a row in it.
    #[error("unknown {0}")]
    Unknown(String),
    #[error("expected chunk {expected}, got chunk {found}")]
    Order { expected: u32, found: u32 },
    #[error("invalid chunk")]
    Malformed(#[from] DecodeError),
    /// A row has a wrong checksum or is out of order.
    #[error("{0}")]
    Row(String),
    #[error("incomplete snapshot: {0}")]
    Incomplete(String),
    /// The replica has applied newer entries.
    #[error("the snapshot was taken at {snapshot}, but the replica has already applied {applied}")]
    Stale { snapshot: LogIndex, applied: LogIndex },
    #[error("the disk is full")]
    DiskFull,
}

/// Counters that must be equal at both ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Totals {
    rows: u64,
    bytes: u64,
    keys: u64,
}

#[derive(Debug)]
pub struct SnapshotReader<V: StoreView> {
    view: V,
    state: ReplicaState,
    index_bytes: u64,
    prefix: [u8; GENERATION_PREFIX_BYTES],
    /// The last row that was read.
    last: Option<Vec<u8>>,
    number: u32,
    totals: Totals,
    rows_done: bool,
    finished: bool,
    faults: StateMachineFaults,
}

impl Totals {
    fn count(&mut self, relative_key: &[u8], value: &[u8]) {
        self.rows += 1;
        self.bytes += (relative_key.len() + value.len()) as u64;
        self.keys += u64::from(RowKind::is_key(relative_key[0]));
    }
}

impl<V: StoreView> SnapshotReader<V> {
    /// `None` if the view has no state of the replica.
    pub fn open(mut view: V, replica: ReplicaKey) -> Result<Option<SnapshotReader<V>>, StoreError> {
        let key = layout::state_key(replica);
        let Some(row) = view.get(&key)? else { return Ok(None) };
        let mut state = decode_state(&key, &row).map_err(StoreError::Damaged)?;
        let RowPrefix { under, generation } = state.row_prefix(replica);
        let prefix = layout::data_prefix(under, generation);
        view.keep_only(&prefix);
        let index_bytes = read_indexes(&view, state.row_prefix(replica))?.bytes();
        // The receiver stores the rows under its own id.
        state.filed_under = None;
        Ok(Some(SnapshotReader {
            view,
            state,
            index_bytes,
            prefix,
            last: None,
            number: 0,
            totals: Totals::default(),
            rows_done: false,
            finished: false,
            faults: StateMachineFaults::default(),
        }))
    }

    pub fn with_faults(self, faults: StateMachineFaults) -> SnapshotReader<V> {
        SnapshotReader { faults, ..self }
    }

    /// The replica's state in the view. The control state is sent as rows.
    pub fn state(&self) -> &ReplicaState {
        &self.state
    }

    /// The disk space that a copy of the rows needs. Reads none of them.
    pub fn size(&self) -> CopySize {
        let ReplicaState { bytes, keys, .. } = self.state;
        let bytes = bytes + self.index_bytes;
        let row_bytes = bytes + keys * ROW_OVERHEAD;
        let Some(view) = self.view.bytes() else {
            return CopySize { least_bytes: bytes, likely_bytes: row_bytes };
        };
        CopySize {
            least_bytes: view.least_bytes(bytes),
            likely_bytes: view.likely_bytes(row_bytes),
        }
    }

    pub fn is_finished(&self) -> bool {
        self.finished
    }

    /// Returns `None` after the last chunk. A chunk has at least one row, and is not much longer
    /// than `bytes_max`. Fails at a damaged row, so that damage does not spread.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StoreError> {
        if self.finished {
            return Ok(None);
        }
        let mut out = BytesMut::new();
        out.put_u32_le(0);
        out.put_u8(FORMAT);
        out.put_u8(KIND_ROWS);
        out.put_u32_le(self.number);
        if !self.rows_done {
            self.read_rows(&mut out, bytes_max)?;
        }
        if out.len() == HEADER_BYTES {
            out[5] = KIND_END;
            out.put_u64_le(self.totals.rows);
            out.put_u64_le(self.totals.bytes);
            self.finished = true;
        }
        self.number += 1;
        let sum = crc32c::crc32c(&out[4..]);
        out[..4].copy_from_slice(&sum.to_le_bytes());
        Ok(Some(out.freeze()))
    }

    fn read_rows(&mut self, out: &mut BytesMut, bytes_max: usize) -> Result<(), StoreError> {
        let from = match self.last.take() {
            // The first key after the last row.
            Some(last) => [&last[..], &[0]].concat(),
            None => self.prefix.to_vec(),
        };
        let mut last = None;
        self.view.try_scan(&from, &layout::prefix_end(&self.prefix), &mut |key, value| {
            let relative_key = &key[GENERATION_PREFIX_BYTES..];
            planted_bug!(self.faults, TableNotInSnapshot, {
                if relative_key[0] == RowKind::Idempotency as u8 {
                    return Ok(ControlFlow::Continue(()));
                }
            });
            planted_bug!(self.faults, RowsNotInSnapshot, {
                if relative_key[0] == RowKind::Transaction as u8 {
                    return Ok(ControlFlow::Continue(()));
                }
            });
            layout::verify(relative_key, value)?;
            out.write_bytes(relative_key);
            out.write_bytes(value);
            self.totals.count(relative_key, value);
            if out.len() < bytes_max {
                return Ok(ControlFlow::Continue(()));
            }
            last = Some(key.to_vec());
            Ok(ControlFlow::Break(()))
        })?;
        self.rows_done = last.is_none();
        self.last = last;
        Ok(())
    }
}

/// A snapshot that is being received.
#[derive(Debug)]
pub(crate) struct Incoming {
    prefix: [u8; GENERATION_PREFIX_BYTES],
    number: u32,
    last: Bytes,
    totals: Totals,
    complete: bool,
}

impl Incoming {
    pub(crate) fn new(prefix: [u8; GENERATION_PREFIX_BYTES]) -> Incoming {
        Incoming {
            prefix,
            number: 0,
            last: Bytes::new(),
            totals: Totals::default(),
            complete: false,
        }
    }

    /// Verifies the next chunk and returns its rows with the prefix of the new generation.
    pub(crate) fn take(&mut self, chunk: Bytes) -> Result<WriteBatch, ChunkError> {
        let mut reader = Reader::new(chunk.clone());
        let sum = reader.u32("checksum")?;
        if sum != crc32c::crc32c(&chunk[4..]) {
            return Err(ChunkError::Checksum);
        }
        match reader.u8("chunk format")? {
            FORMAT => {}
            other => return Err(ChunkError::Unknown(format!("chunk format {other}"))),
        }
        let kind = reader.u8("chunk kind")?;
        let found = reader.u32("chunk number")?;
        if self.complete {
            return Err(ChunkError::Incomplete(format!("chunk {found} follows the end")));
        }
        if found != self.number {
            return Err(ChunkError::Order { expected: self.number, found });
        }
        self.number += 1;
        match kind {
            KIND_ROWS => self.take_rows(reader),
            KIND_END => {
                let rows = reader.u64("row count")?;
                let bytes = reader.u64("byte count")?;
                reader.finish()?;
                if (rows, bytes) != (self.totals.rows, self.totals.bytes) {
                    let Totals { rows: found, bytes: found_bytes, .. } = self.totals;
                    let what = format!(
                        "received {found} rows with {found_bytes} bytes, expected {rows} with \
                         {bytes}"
                    );
                    return Err(ChunkError::Incomplete(what));
                }
                self.complete = true;
                Ok(WriteBatch::default())
            }
            other => Err(ChunkError::Unknown(format!("chunk kind {other}"))),
        }
    }

    fn take_rows(&mut self, mut reader: Reader) -> Result<WriteBatch, ChunkError> {
        let mut batch = WriteBatch::default();
        while reader.remaining() > 0 {
            let relative_key = reader.bytes("row key")?;
            let value = reader.bytes("row value")?;
            let kind = relative_key.first().copied().unwrap_or(0);
            if RowKind::from_byte(kind).is_none() {
                return Err(ChunkError::Unknown(format!("row kind {kind}")));
            }
            layout::verify(&relative_key, &value)
                .map_err(|error| ChunkError::Row(error.to_string()))?;
            if relative_key <= self.last {
                return Err(ChunkError::Row(format!(
                    "the row \"{}\" is out of order",
                    relative_key.escape_ascii()
                )));
            }
            self.totals.count(&relative_key, &value);
            let mut key = BytesMut::with_capacity(GENERATION_PREFIX_BYTES + relative_key.len());
            key.put_slice(&self.prefix);
            key.put_slice(&relative_key);
            self.last = relative_key;
            batch.put(key.freeze(), value);
        }
        Ok(batch)
    }

    /// Checks that all rows arrived and that their number of keys matches the state.
    pub(crate) fn check_complete(&self, state: &ReplicaState) -> Result<(), ChunkError> {
        if !self.complete {
            return Err(ChunkError::Incomplete(format!("received only {} chunks", self.number)));
        }
        if self.totals.keys != state.keys {
            return Err(ChunkError::Incomplete(format!(
                "received {} keys, but the state counts {}",
                self.totals.keys, state.keys
            )));
        }
        Ok(())
    }
}
