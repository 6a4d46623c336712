//! A queue of bytes that lives in memory and in rows (docs/internals/formats.md,
//! "Sessions and removals").
//!
//! The bytes are cut into pieces. A full piece has its own row, which never changes. The rest is in
//! the head row. So a batch of the store usually writes one short row, however long the queue is.
//!
//! The rows depend only on the applied entries, so scrubs compare them. Which of them are ever
//! written depends on the batches, so they are not part of the digest.

use super::rows::RowWriter;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BytesMut};
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{StoreError, StoreView};
use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

const PIECE_BYTES: usize = 2 << 10;
/// For the position and the header in a head row.
const FIXED_BYTES_MAX: usize = 48;

/// An entry may append bytes and change the header. It ends with
/// [`RowQueue::commit_and_drop_front`] or [`RowQueue::roll_back`].
#[derive(Debug, Default)]
pub(crate) struct RowQueue<Header> {
    pub(crate) header: Header,
    /// They begin with the first piece.
    bytes: BytesMut,
    first_piece: u64,
    /// The bytes of the first piece that have left the queue.
    skipped: usize,
    /// The header and the length of `bytes` after the last entry.
    committed_header: Header,
    committed_length: usize,
    stored_pieces: Range<u64>,
}

impl<Header: Copy + BorshSerialize + BorshDeserialize> RowQueue<Header> {
    pub(crate) fn content(&self) -> &[u8] {
        &self.bytes[self.skipped..]
    }

    /// The caller may only append to it.
    pub(crate) fn back(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }

    /// Ends an entry, and removes so many bytes from the front.
    pub(crate) fn commit_and_drop_front(&mut self, removed: usize) {
        self.skipped += removed;
        let pieces = self.skipped / PIECE_BYTES;
        self.first_piece += pieces as u64;
        self.skipped %= PIECE_BYTES;
        self.bytes.advance(pieces * PIECE_BYTES);
        if self.bytes.len() < pieces * PIECE_BYTES {
            // The old buffer may be large.
            self.bytes = BytesMut::from(&self.bytes[..]);
        }
        if self.bytes.len() < PIECE_BYTES {
            self.bytes.advance(std::mem::take(&mut self.skipped));
        }
        self.committed_header = self.header;
        self.committed_length = self.bytes.len();
    }

    pub(crate) fn roll_back(&mut self) {
        self.header = self.committed_header;
        self.bytes.truncate(self.committed_length);
    }

    /// Brings the rows up to date. Call this between two entries.
    pub(crate) fn write(
        &mut self,
        writer: &mut RowWriter,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        kind: RowKind,
        owner: u64,
    ) {
        assert_eq!(self.bytes.len(), self.committed_length, "the last entry has ended");
        let (pieces, rest) = self.bytes.as_chunks::<PIECE_BYTES>();
        let numbers = self.first_piece..self.first_piece + pieces.len() as u64;
        let stored = std::mem::replace(&mut self.stored_pieces, numbers.clone());
        let name_of = |number: u64| [owner, number].map(u64::to_be_bytes);
        for number in stored.start..stored.end.min(numbers.start) {
            writer.delete_row(prefix, kind, name_of(number).as_flattened(), 0);
        }
        for number in stored.end.max(numbers.start)..numbers.end {
            let piece = &pieces[(number - numbers.start) as usize];
            writer.put_row(prefix, kind, name_of(number).as_flattened(), &[piece], 0);
        }
        let mut fixed = [0; FIXED_BYTES_MAX];
        let mut unused = &mut fixed[..];
        let head = (numbers.start, numbers.end, self.skipped as u16, self.header);
        head.serialize(&mut unused).expect("headers are short");
        let length = FIXED_BYTES_MAX - unused.len();
        writer.put_row(prefix, kind, &owner.to_be_bytes(), &[&fixed[..length], rest], 0);
    }

    /// The queues of one kind, by their owners.
    pub(crate) fn read_all(
        view: &impl StoreView,
        RowPrefix { under, generation }: RowPrefix,
        kind: RowKind,
    ) -> Result<BTreeMap<u64, Self>, StoreError> {
        let damaged = || StoreError::Damaged(format!("{under} has invalid rows of kind {kind:?}"));
        let prefix = layout::data_row(under, generation, kind, &[]);
        let mut rows: BTreeMap<u64, (Vec<u8>, BytesMut)> = BTreeMap::new();
        view.try_scan(&prefix, &layout::prefix_end(&prefix), &mut |key, value| {
            let body = layout::verify(&key[GENERATION_PREFIX_BYTES..], value)?;
            let (owner, number) = key[prefix.len()..].split_first_chunk().ok_or_else(damaged)?;
            let (head, pieces) = rows.entry(u64::from_be_bytes(*owner)).or_default();
            if number.is_empty() {
                head.extend_from_slice(body);
            } else {
                pieces.extend_from_slice(body);
            }
            Ok(ControlFlow::Continue(()))
        })?;
        let mut queues = BTreeMap::new();
        for (owner, (head, pieces)) in rows {
            queues.insert(owner, Self::decode(&head, pieces).ok_or_else(damaged)?);
        }
        Ok(queues)
    }

    fn decode(mut head: &[u8], mut bytes: BytesMut) -> Option<Self> {
        let (start, end, skipped, header) =
            <(u64, u64, u16, Header)>::deserialize(&mut head).ok()?;
        let piece_bytes = end.checked_sub(start)?.checked_mul(PIECE_BYTES as u64)?;
        if piece_bytes != bytes.len() as u64 || usize::from(skipped) > bytes.len() {
            return None;
        }
        bytes.extend_from_slice(head);
        Some(RowQueue {
            header,
            first_piece: start,
            skipped: skipped.into(),
            committed_header: header,
            committed_length: bytes.len(),
            stored_pieces: start..end,
            bytes,
        })
    }
}
