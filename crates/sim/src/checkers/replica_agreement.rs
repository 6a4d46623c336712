//! Replicas of a group are equal: at the same applied index they have the same chained hash, and at
//! the end of a run the same rows.
//!
//! Equal hashes show that they applied the same entries. Equal rows show that no data was lost or
//! damaged afterwards.

use super::Violation;
use bytes::Bytes;
use flotilla_types::{GroupId, LogIndex, ReplicaId};
use std::collections::BTreeMap;

pub(crate) const PROPERTY: &str = "replica agreement";

/// The hash of each group at each observed index.
#[derive(Debug, Default)]
pub struct Hashes(BTreeMap<(GroupId, LogIndex), (u64, ReplicaId)>);

impl Hashes {
    /// Adds the hash of a replica that has applied `index`.
    ///
    /// # Errors
    /// If the hash at this index was different before.
    pub fn observe(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        index: LogIndex,
        hash: u64,
    ) -> Result<(), Violation> {
        let (known, first) = *self.0.entry((group, index)).or_insert((hash, replica));
        if known != hash {
            return Err(Violation::new(
                PROPERTY,
                format!(
                    "{group} at {index}: {first} has hash {known:016x}, {replica} has {hash:016x}"
                ),
            ));
        }
        Ok(())
    }
}

/// The rows of a replica at the end of a run. The keys lack replica id and generation, which differ
/// between replicas.
#[derive(Clone, Debug)]
pub struct ReplicaRows {
    pub replica: ReplicaId,
    pub applied: LogIndex,
    pub rows: Vec<(Bytes, Bytes)>,
}

/// Compares the rows of replicas that have the same applied index.
///
/// # Errors
/// The first difference.
pub fn check_rows(group: GroupId, replicas: &[ReplicaRows]) -> Result<(), Violation> {
    let mut first_at: BTreeMap<LogIndex, &ReplicaRows> = BTreeMap::new();
    for replica in replicas {
        let first = *first_at.entry(replica.applied).or_insert(replica);
        if first.rows == replica.rows {
            continue;
        }
        let place = first
            .rows
            .iter()
            .zip(&replica.rows)
            .position(|(a, b)| a != b)
            .unwrap_or(first.rows.len().min(replica.rows.len()));
        let show = |rows: &ReplicaRows| {
            rows.rows.get(place).map_or("nothing".to_owned(), |(k, v)| {
                format!("{} -> {} bytes", k.escape_ascii(), v.len())
            })
        };
        let (a, b) = (show(first), show(replica));
        let counts = (first.rows.len(), replica.rows.len());
        return Err(Violation::new(
            PROPERTY,
            format!(
                "{group} at {}: row {place} of {} is {a}, of {} it is {b} ({counts:?} rows)",
                replica.applied, first.replica, replica.replica
            ),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_hashes_at_same_index_are_found() {
        let mut hashes = Hashes::default();
        assert!(hashes.observe(GroupId(1), ReplicaId(1), LogIndex(5), 7).is_ok());
        assert!(hashes.observe(GroupId(1), ReplicaId(2), LogIndex(5), 7).is_ok());
        assert!(hashes.observe(GroupId(1), ReplicaId(2), LogIndex(6), 8).is_ok());
        assert!(hashes.observe(GroupId(1), ReplicaId(3), LogIndex(5), 8).is_err());
    }

    #[test]
    fn lost_or_changed_row_is_found() {
        let of = |replica, applied, rows: &[(&'static str, &'static str)]| ReplicaRows {
            replica: ReplicaId(replica),
            applied: LogIndex(applied),
            rows: rows.iter().map(|(k, v)| (Bytes::from(*k), Bytes::from(*v))).collect(),
        };
        let whole = of(1, 5, &[("a", "1"), ("b", "2")]);
        assert!(
            check_rows(GroupId(1), &[whole.clone(), of(2, 5, &[("a", "1"), ("b", "2")])]).is_ok()
        );
        assert!(
            check_rows(GroupId(1), &[whole.clone(), of(2, 4, &[("a", "1")])]).is_ok(),
            "another index may differ"
        );
        assert!(check_rows(GroupId(1), &[whole.clone(), of(2, 5, &[("a", "1")])]).is_err());
        assert!(check_rows(GroupId(1), &[whole, of(2, 5, &[("a", "1"), ("b", "3")])]).is_err());
    }
}
