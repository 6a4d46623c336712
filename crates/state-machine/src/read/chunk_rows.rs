//! Reads the chunks of a large value, and checks that they belong to its key row.
//!
//! Chunk rows are overwritten in place. A later write leaves a chunk with a later version than the
//! key row has, and a missed one changes the sum of their ages.

use crate::format::rows::chunk_rest;
use bytes::{Buf, Bytes};
use flotilla_storage::store::StoreError;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_types::{CHUNK_BYTES, Chunk, Chunks, Key, KeyHead, Version};
use std::ops::Range;

pub struct ChunkRows<'a, G> {
    pub get: G,
    pub row_prefix: RowPrefix,
    pub key: &'a Key,
    pub head: KeyHead,
}

pub(crate) fn chunk_row_key(row_prefix: RowPrefix, key: &Key, number: usize) -> Vec<u8> {
    let kind = RowKind::Chunk.in_space(key.space());
    let rest = chunk_rest(key, number as u32);
    layout::data_row(row_prefix.under, row_prefix.generation, kind, &rest)
}

impl<G: Fn(&[u8]) -> Result<Option<Bytes>, StoreError>> ChunkRows<'_, G> {
    pub(crate) fn read_all(&self, mut visit: impl FnMut(Chunk)) -> Result<(), StoreError> {
        let mut versions = Vec::with_capacity(self.head.chunks as usize);
        for (number, _) in Chunks::spanned_by(0..self.head.value_bytes as usize) {
            let chunk = self.read(number)?;
            versions.push(chunk.version);
            visit(chunk);
        }
        if Chunks::ages(versions.into_iter(), self.head.version) != self.head.chunk_ages {
            return Err(self.damaged("has a chunk of another version".to_owned()));
        }
        Ok(())
    }

    /// # Errors
    /// If a chunk is missing or damaged.
    pub fn read_range(&self, bytes: Range<usize>) -> Result<Bytes, StoreError> {
        let mut value = Vec::with_capacity(bytes.len());
        for (number, range) in Chunks::spanned_by(bytes) {
            value.extend_from_slice(&self.read(number)?.bytes[range]);
        }
        Ok(value.into())
    }

    fn read(&self, number: usize) -> Result<Chunk, StoreError> {
        let row_key = chunk_row_key(self.row_prefix, self.key, number);
        let Some(row) = (self.get)(&row_key)? else {
            return Err(self.damaged(format!("lacks chunk {number} of {}", self.head.chunks)));
        };
        let mut bytes = layout::verify_shared(&row_key[GENERATION_PREFIX_BYTES..], row)?;
        let Ok(version) = bytes.try_get_u64_le().map(Version) else {
            return Err(self.damaged(format!("has no version in chunk {number}")));
        };
        if version > self.head.version {
            return Err(self.damaged(format!("has chunk {number} of another version")));
        }
        let expected = CHUNK_BYTES.min(self.head.value_bytes as usize - number * CHUNK_BYTES);
        if bytes.len() != expected {
            let found = bytes.len();
            return Err(
                self.damaged(format!("has {found} bytes in chunk {number}, not {expected}"))
            );
        }
        Ok(Chunk { version, bytes })
    }

    fn damaged(&self, what: String) -> StoreError {
        let under = self.row_prefix.under;
        StoreError::Damaged(format!("the value of key \"{}\" of {under} {what}", self.key))
    }
}
