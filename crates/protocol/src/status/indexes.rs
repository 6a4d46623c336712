//! The indexes for searches: what leaders report of their rows, and the sums in the status.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::Space;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// By database and name.
pub type IndexReport = BTreeMap<(Space, Bytes), IndexUsage>;

/// Of one index in some shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct IndexUsage {
    pub documents: u64,
    pub rejected: u64,
    pub bytes: u64,
    pub lag: u64,
    /// Those whose backfill has not ended.
    pub backfilling_shards: u64,
    /// The sum over the shards. Only a finished backfill adds 100.
    pub backfill_percent: u64,
    /// A report has it in a list of its own.
    #[borsh(skip)]
    pub halt: Option<IndexHalt>,
}

/// Why an index gets no further rows in some shard. Its searches stay exact, but get slower.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
)]
#[serde(rename_all = "snake_case")]
pub enum IndexHalt {
    NoProgress,
    Quota,
    LowDisk,
    TooManyIndexes,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexStatus {
    pub db: u8,
    pub name: String,
    /// The hashes or documents that have their rows.
    pub documents: u64,
    /// Those that no search finds, because a value does not fit its field.
    pub rejected: u64,
    /// Of its rows, in one replica of each shard.
    pub bytes: u64,
    /// Writes whose rows are not updated yet.
    pub lag: u64,
    /// An estimate until it is 100.
    pub backfill_percent: u8,
    /// Whether the figures include each shard once.
    pub counted: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub halted: Option<IndexHalt>,
}

impl IndexHalt {
    pub fn cause(self) -> &'static str {
        match self {
            IndexHalt::NoProgress => "its indexer makes no progress",
            IndexHalt::Quota => "its database has twice the size of its quota",
            IndexHalt::LowDisk => "a disk is almost full",
            IndexHalt::TooManyIndexes => "the cluster has too many indexes",
        }
    }

    pub fn advice(self) -> &'static str {
        match self {
            IndexHalt::NoProgress => "check the health, the load and the disks of the nodes",
            IndexHalt::Quota => "delete data, drop an index, or raise the quota",
            IndexHalt::LowDisk => "delete data, or add space",
            IndexHalt::TooManyIndexes => "drop indexes in any database",
        }
    }
}

impl IndexUsage {
    pub fn add(&mut self, other: &IndexUsage) {
        self.documents += other.documents;
        self.rejected += other.rejected;
        self.bytes += other.bytes;
        self.lag += other.lag;
        self.backfilling_shards += other.backfilling_shards;
        self.backfill_percent += other.backfill_percent;
        self.halt = self.halt.max(other.halt);
    }
}

impl IndexStatus {
    /// Sums the reports of leaders. `counted` says whether they cover each of the shards once.
    pub fn of_reports<'a>(
        reports: impl Iterator<Item = &'a IndexReport>,
        shards: u64,
        counted: bool,
    ) -> Vec<IndexStatus> {
        let mut sums = IndexReport::new();
        for (index, usage) in reports.flatten() {
            sums.entry(index.clone()).or_default().add(usage);
        }
        let status = |((database, name), sum): ((Space, Bytes), IndexUsage)| {
            let percent_max = if counted && sum.backfilling_shards == 0 { 100 } else { 99 };
            IndexStatus {
                db: database.number(),
                name: IndexStatus::name_of(&name),
                documents: sum.documents,
                rejected: sum.rejected,
                bytes: sum.bytes,
                lag: sum.lag,
                backfill_percent: (sum.backfill_percent / shards.max(1)).min(percent_max) as u8,
                counted,
                halted: sum.halt,
            }
        };
        sums.into_iter().map(status).collect()
    }

    /// A name that is not UTF-8 gets escapes.
    pub fn name_of(name: &[u8]) -> String {
        str::from_utf8(name).map_or_else(|_| name.escape_ascii().to_string(), str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backfill_is_complete_only_if_each_shard_says_so() {
        let usage = IndexUsage { documents: 5, backfill_percent: 100, ..IndexUsage::default() };
        let report = IndexReport::from([((Space::DEFAULT, Bytes::from("a")), usage)]);
        let status = |shards, counted| {
            let all = IndexStatus::of_reports([&report, &report].into_iter(), shards, counted);
            (all[0].documents, all[0].backfill_percent)
        };
        assert_eq!(status(2, true), (10, 100));
        assert_eq!(status(2, false), (10, 99));
        assert_eq!(status(4, true), (10, 50), "two shards lack the index");
    }
}
