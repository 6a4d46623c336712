//! A large value as the contents of its chunk rows (decision 135). An edit shares the chunks that
//! it leaves as they are, so neither memory nor the store gets another copy of them.

use crate::{CHUNK_BYTES, Piece, Version};
use bytes::Bytes;
use std::ops::Range;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// That of the write that has last changed it.
    pub version: Version,
    pub bytes: Bytes,
}

/// Each chunk but the last has [`CHUNK_BYTES`].
#[derive(Debug, PartialEq, Eq)]
pub struct Chunks(pub Vec<Chunk>);

impl Chunks {
    /// Those of a value that was written whole. They do not keep its buffer in memory.
    pub fn split(value: &[u8], version: Version) -> Chunks {
        let chunk = |bytes| Chunk { version, bytes: Bytes::copy_from_slice(bytes) };
        Chunks(value.chunks(CHUNK_BYTES).map(chunk).collect())
    }

    pub fn value_bytes(&self) -> usize {
        self.0.last().map_or(0, |last| (self.0.len() - 1) * CHUNK_BYTES + last.bytes.len())
    }

    pub fn join(&self) -> Bytes {
        let mut value = Vec::with_capacity(self.value_bytes());
        self.copy(0..self.value_bytes(), &mut value);
        value.into()
    }

    /// The chunks that have these bytes: the number of each, and the range within it.
    pub fn spanned_by(bytes: Range<usize>) -> impl Iterator<Item = (usize, Range<usize>)> {
        let end = if bytes.is_empty() { 0 } else { bytes.end.div_ceil(CHUNK_BYTES) };
        (bytes.start / CHUNK_BYTES..end).map(move |number| {
            let start = number * CHUNK_BYTES;
            (number, bytes.start.saturating_sub(start)..CHUNK_BYTES.min(bytes.end - start))
        })
    }

    /// Appends a range of the value.
    pub fn copy(&self, bytes: Range<usize>, out: &mut Vec<u8>) {
        for (number, range) in Chunks::spanned_by(bytes) {
            out.extend_from_slice(&self.0[number].bytes[range]);
        }
    }

    /// See [`crate::KeyHead::chunk_ages`].
    pub fn ages(versions: impl Iterator<Item = Version>, of_key: Version) -> u32 {
        versions.fold(0, |sum, own| sum.wrapping_add(of_key.0.wrapping_sub(own.0) as u32))
    }

    /// The chunks of the value that the pieces describe. The changed ones get `version`.
    pub(crate) fn edit(&self, pieces: &[Piece], length: usize, version: Version) -> Chunks {
        let mut chunks = Vec::with_capacity(length.div_ceil(CHUNK_BYTES));
        let mut open = Vec::new();
        for piece in pieces {
            let mut done = 0;
            while done < piece.bytes() {
                let start = chunks.len() * CHUNK_BYTES;
                let size = CHUNK_BYTES.min(length - start);
                let part = done..piece.bytes().min(done + size - open.len());
                done = part.end;
                if let Piece::Old { offset, .. } = *piece
                    && part.len() == size
                    && offset as usize + part.start == start
                    && let old = &self.0[chunks.len()]
                    && old.bytes.len() == size
                    && old.version < version
                {
                    chunks.push(old.clone());
                    continue;
                }
                open.reserve_exact(size - open.len());
                match piece {
                    Piece::Old { offset, .. } => {
                        let offset = *offset as usize;
                        self.copy(offset + part.start..offset + part.end, &mut open);
                    }
                    Piece::New(bytes) => open.extend_from_slice(&bytes[part]),
                    Piece::Zeros(_) => open.resize(open.len() + part.len(), 0),
                }
                if open.len() == size {
                    chunks.push(Chunk { version, bytes: std::mem::take(&mut open).into() });
                }
            }
        }
        Chunks(chunks)
    }
}
