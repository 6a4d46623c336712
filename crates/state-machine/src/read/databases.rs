//! Reads the sizes of keys: all of them for the first count, and some for an eviction.

use super::budget::Budget;
use super::key::read_chunks;
use super::pages::Rows;
use super::scan::Row;
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::databases::{Candidate, Tally};
use flotilla_protocol::watch::{Filter, Spaces};
use flotilla_storage::store::StoreError;
use flotilla_types::{Key, LimitFactor, Slots, Space, Stored};

/// A search checks after each such step whether it has enough.
const STEP_BYTES: usize = 64 << 10;
const STEPS_MAX: usize = 64;
/// Fewer keys would be a poor sample.
const CANDIDATES_MIN: usize = 64;
const CANDIDATES_MAX: usize = 4_000;

/// Asks for the next keys of a database. After the last one, it continues with the first.
#[derive(Debug)]
pub struct CandidateSearch {
    pub database: Space,
    pub after: Option<Key>,
    /// The size that the keys should have together.
    pub bytes: u64,
}

impl Rows {
    pub(super) fn bytes_before(&self, tally: &Tally) -> Result<DatabaseCounts, StoreError> {
        let mut sums = tally.bytes.map(u64::wrapping_neg);
        let add = |row| {
            let Candidate { key, bytes, .. } = self.measure(row)?;
            let sum = &mut sums[key.space().index()];
            *sum = sum.wrapping_add(bytes);
            Ok(0)
        };
        self.walk(&Filter::all(Spaces::Databases), None, Budget::of(usize::MAX), |_| true, add)?;
        Ok(sums)
    }

    pub(super) fn candidates(
        &self,
        search: CandidateSearch,
        slots: Slots,
    ) -> Result<Vec<Candidate>, StoreError> {
        let filter = Filter::all(search.database.into());
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut cursor = search.after.clone();
        let mut has_wrapped = false;
        let factor = LimitFactor::of(slots);
        for step in 1.. {
            let add = |row: Row| {
                if !has_wrapped || Some(&row.key) <= search.after.as_ref() {
                    let candidate = self.measure(row)?;
                    bytes += candidate.bytes;
                    found.push(candidate);
                }
                Ok(0)
            };
            cursor = self
                .walk(
                    &filter,
                    cursor.as_ref(),
                    Budget::of(STEP_BYTES),
                    |slot| slots.contains(slot),
                    add,
                )?
                .cursor();
            let has_all = match cursor {
                None => std::mem::replace(&mut has_wrapped, true) || search.after.is_none(),
                Some(_) => has_wrapped && cursor >= search.after,
            };
            let has_enough = found.len() >= CANDIDATES_MIN && bytes >= search.bytes;
            // The next search begins after the last candidate, so this one must pass foreign rows.
            let is_long = found.len() >= factor.times(CANDIDATES_MAX)
                || (step >= factor.times(STEPS_MAX) && !found.is_empty());
            if has_all || has_enough || is_long {
                break;
            }
        }
        Ok(found)
    }

    fn measure(&self, Row { key, head, inline }: Row) -> Result<Candidate, StoreError> {
        let value = if head.tag.has_pages && head.chunks > 0 {
            read_chunks(&*self.view.0, self.row_prefix, &key, head)?
        } else {
            inline
        };
        Ok(Candidate { bytes: Stored::new(head, value).usage(&key), version: head.version, key })
    }
}
