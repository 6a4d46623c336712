//! The rows that one step changes. Its later reads see them.

use super::IndexRows;
use crate::segment::{Row, RowSource};
use crate::stop::Stop;
use bytes::Bytes;
use flotilla_types::index::IndexPart;
use std::collections::BTreeMap;

pub(super) struct ChangedRows<'a> {
    index: IndexRows<'a>,
    rows: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// Of all rows of the index.
    bytes: u64,
}

impl RowSource for ChangedRows<'_> {
    fn get(&self, name: &[u8]) -> Result<Option<Bytes>, Stop> {
        match self.rows.get(name) {
            Some(value) => Ok(value.clone().map(Bytes::from)),
            None => self.index.get(name),
        }
    }
}

impl<'a> ChangedRows<'a> {
    pub(super) fn new(index: IndexRows<'a>) -> ChangedRows<'a> {
        ChangedRows { index, rows: BTreeMap::new(), bytes: index.index.state.progress.counts.bytes }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// None of the rows may exist.
    pub(super) fn add(&mut self, rows: Vec<Row>) {
        for (name, value) in rows {
            self.replace(name, None, Some(value));
        }
    }

    /// `None` deletes the row.
    pub(super) fn set(&mut self, name: Vec<u8>, new: Option<Vec<u8>>) -> Result<(), Stop> {
        let old = self.get(&name)?;
        self.replace(name, old.as_deref(), new);
        Ok(())
    }

    /// Like [`ChangedRows::set`], if the present value is known.
    pub(super) fn replace(&mut self, name: Vec<u8>, old: Option<&[u8]>, new: Option<Vec<u8>>) {
        if old == new.as_deref() {
            return;
        }
        let bytes_of =
            |value: Option<&[u8]>| value.map_or(0, |value| IndexPart::counted_bytes(&name, value));
        self.bytes = (self.bytes + bytes_of(new.as_deref())).saturating_sub(bytes_of(old));
        self.rows.insert(name, new);
    }

    pub(super) fn into_rows(self) -> Vec<(Vec<u8>, Option<Vec<u8>>)> {
        self.rows.into_iter().collect()
    }
}
