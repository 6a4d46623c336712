//! Estimates the space of deleted rows from keys that are spread evenly over each table.

use super::tables::Tables;
use super::writeback::PART_BYTES;
use super::{Compactions, store_error};
use crate::store::StoreError;
use lsm_tree::{Table, TableId, UserKey};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// A table has between half and all of this many samples, if it has enough rows.
const SAMPLES_MAX: usize = 64;

/// The samples of each table. Choosing them reads the whole table, so they are kept.
#[derive(Default)]
pub(super) struct Samples(BTreeMap<TableId, Vec<UserKey>>);

impl Samples {
    /// The bytes of tombstones, and of the rows that they delete.
    pub(super) fn garbage_bytes(
        &mut self,
        tables: &Tables,
        compactions: &Compactions,
    ) -> Result<u64, StoreError> {
        self.0.retain(|id, _| tables.iter().any(|table| table.id() == *id));
        let tombstones = tables.only(|table| table.tombstone_count() > 0);
        let mut garbage = 0;
        for table in tables.iter().take_while(|_| !compactions.is_stopped()) {
            let keys = match self.0.entry(table.id()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(
                    choose(table, compactions)
                        .map_err(|error| store_error("reading rows", error))?,
                ),
            };
            for key in &*keys {
                if tombstones.find(key)?.is_some_and(|row| row.is_tombstone()) {
                    garbage += table.metadata.file_size / keys.len() as u64;
                }
            }
        }
        Ok(garbage)
    }
}

/// Keys at equal distances in bytes. The distance doubles whenever there are too many.
fn choose(table: &Table, compactions: &Compactions) -> lsm_tree::Result<Vec<UserKey>> {
    let mut keys = Vec::new();
    // A prime, so that the samples do not follow a regular pattern of deletes.
    let mut distance = 61;
    let mut bytes = 0;
    let mut part_end = PART_BYTES;
    for row in table.scan()? {
        let row = row?;
        bytes += row.key.user_key.len() + row.value.len();
        if bytes >= part_end {
            part_end = bytes + PART_BYTES;
            compactions.wait_for_pacer();
        }
        while keys.len() * distance < bytes {
            // A copy, because the key shares the memory of its block.
            keys.push(UserKey::from(&*row.key.user_key));
            if keys.len() == SAMPLES_MAX {
                keys = keys.into_iter().step_by(2).collect();
                distance *= 2;
            }
        }
    }
    Ok(keys)
}
