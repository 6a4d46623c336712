//! The rows of indexes (docs/internals/formats.md, "Indexes").

use borsh::BorshSerialize;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{StoreError, StoreView};
use flotilla_types::index::{IndexScope, Indexes, ShardIndex};
use std::ops::ControlFlow;
use std::sync::Arc;

const SCOPE: u8 = 0;
const STATE: u8 = 1;

pub(crate) fn scope_rest(number: u32) -> Vec<u8> {
    data_rest(number, &[SCOPE])
}

pub(crate) fn state_rest(number: u32) -> Vec<u8> {
    data_rest(number, &[STATE])
}

/// The relative key of a row of an index, without its kind.
pub(crate) fn data_rest(number: u32, name: &[u8]) -> Vec<u8> {
    [&number.to_be_bytes(), name].concat()
}

/// The inverse of [`data_rest`].
pub(crate) fn split_rest(rest: &[u8]) -> Option<(u32, &[u8])> {
    let (number, name) = rest.split_first_chunk()?;
    Some((u32::from_be_bytes(*number), name))
}

pub(crate) fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    borsh::to_vec(value).expect("lengths are below 4 GiB")
}

/// Collects the rows of [`RowKind::Index`], in the order of their keys.
#[derive(Debug, Default)]
pub(crate) struct TableReader {
    indexes: Indexes,
    /// Its state follows.
    scope: Option<(u32, IndexScope)>,
}

impl TableReader {
    /// `None` if the row is invalid.
    pub(crate) fn take(&mut self, rest: &[u8], body: &[u8]) -> Option<()> {
        match (split_rest(rest)?, self.scope.take()) {
            ((number, [SCOPE]), None) => self.scope = Some((number, borsh::from_slice(body).ok()?)),
            ((number, [STATE]), Some((own, scope))) if own == number => {
                let state = borsh::from_slice(body).ok()?;
                self.indexes.insert(number, ShardIndex { scope: Arc::new(scope), state });
            }
            _ => return None,
        }
        Some(())
    }

    /// `None` if a row is missing.
    pub(crate) fn finish(self) -> Option<Indexes> {
        self.scope.is_none().then_some(self.indexes)
    }
}

/// # Errors
/// If the rows cannot be read, or are invalid.
pub fn read_indexes(view: &impl StoreView, rows: RowPrefix) -> Result<Indexes, StoreError> {
    let invalid = || StoreError::Damaged("the table of indexes is invalid".to_owned());
    let prefix = layout::data_row(rows.under, rows.generation, RowKind::Index, &[]);
    let mut reader = TableReader::default();
    view.try_scan(&prefix, &layout::prefix_end(&prefix), &mut |key, value| {
        let body = layout::verify(&key[GENERATION_PREFIX_BYTES..], value)?;
        reader.take(&key[prefix.len()..], body).ok_or_else(invalid)?;
        Ok(ControlFlow::Continue(()))
    })?;
    reader.finish().ok_or_else(invalid)
}
