//! The last removed rows of a shard. They show whether an absent key was written after some version
//! (decision 63).

use super::StateMachineFaults;
use crate::format::row_queue::RowQueue;
use crate::format::rows::RowWriter;
use bytes::BufMut;
use flotilla_storage::store::layout::{GENERATION_PREFIX_BYTES, RowKind, RowPrefix};
use flotilla_storage::store::{StoreError, StoreView};
use flotilla_types::{Key, LimitFactor, Version, planted_bug};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// All replicas must use the same number, so it is part of the format. The [`LimitFactor`] of
/// each entry raises it.
pub const REMOVALS_MAX: usize = 4096;
/// The hash of a key, and the version of its removed row.
const REMOVAL_BYTES: usize = 16;
/// A shard has only one such queue.
const OWNER: u64 = 0;
/// Building an index takes about as long as this many searches without one.
const UNINDEXED_SEARCHES: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Removals {
    /// Its header is the highest version of a removed row that the queue may lack. That is `None`
    /// before the first entry that notes removals.
    queue: RowQueue<Option<Version>>,
    is_changed: bool,
    limit_factor: LimitFactor,
}

/// Speeds up many searches. The removals must not change while it is used.
#[derive(Default)]
pub(crate) struct RemovalIndex {
    searches: usize,
    /// The highest version for each hash.
    versions: BTreeMap<u64, Version>,
}

impl Removals {
    pub(crate) fn read(view: &impl StoreView, rows: RowPrefix) -> Result<Removals, StoreError> {
        let queue = RowQueue::read_all(view, rows, RowKind::Removals)?.remove(&OWNER);
        Ok(Removals { queue: queue.unwrap_or_default(), ..Removals::default() })
    }

    /// Notes removals from now on. `version` is that of the shard.
    pub(crate) fn enable(&mut self, version: Version) {
        if self.queue.header.is_none() {
            self.queue.header = Some(version);
            self.is_changed = true;
        }
    }

    /// A lower limit takes effect with this entry, even if it removes no row.
    pub(crate) fn set_limit_factor(&mut self, factor: LimitFactor) {
        self.limit_factor = factor;
        self.is_changed |= self.surplus() > 0;
    }

    fn surplus(&self) -> usize {
        let count = self.queue.content().len() / REMOVAL_BYTES;
        count.saturating_sub(self.limit_factor.times(REMOVALS_MAX))
    }

    /// The shard may have missed removals of rows up to this version.
    pub(crate) fn forget_up_to(&mut self, version: Version) {
        if let Some(forgotten) = &mut self.queue.header {
            *forgotten = version.max(*forgotten);
            self.is_changed = true;
        }
    }

    pub(crate) fn note(&mut self, key: &Key, version: Version) {
        if self.queue.header.is_some() && !key.space().is_internal() {
            self.queue.back().put_u64_le(hash_of(key));
            self.queue.back().put_u64_le(version.0);
            self.is_changed = true;
        }
    }

    /// Whether a row of the key with a later version may have been removed.
    pub(crate) fn may_have(
        &self,
        key: &Key,
        after: Version,
        index: &mut RemovalIndex,
        faults: StateMachineFaults,
    ) -> bool {
        let hash = hash_of(key);
        let mut is_listed = || self.last_version(hash, index) > Some(after);
        planted_bug!(faults, ForgottenRemovalsIgnored, return is_listed());
        self.queue.header.is_none_or(|forgotten| forgotten > after) || is_listed()
    }

    fn last_version(&self, hash: u64, index: &mut RemovalIndex) -> Option<Version> {
        index.searches += 1;
        if index.searches < UNINDEXED_SEARCHES {
            let of_key = self.iter().filter(|(other, _)| *other == hash);
            return of_key.map(|(_, version)| version).max();
        }
        if index.searches == UNINDEXED_SEARCHES {
            for (hash, version) in self.iter() {
                let last = index.versions.entry(hash).or_insert(version);
                *last = version.max(*last);
            }
        }
        index.versions.get(&hash).copied()
    }

    pub(crate) fn end_entry(&mut self) {
        if !self.is_changed {
            return;
        }
        let surplus = self.surplus();
        if let Some(version) = self.iter().take(surplus).map(|(_, version)| version).max() {
            self.forget_up_to(version);
        }
        self.queue.commit_and_drop_front(surplus * REMOVAL_BYTES);
    }

    pub(crate) fn roll_back(&mut self) {
        self.queue.roll_back();
    }

    pub(crate) fn write(&mut self, writer: &mut RowWriter, prefix: &[u8; GENERATION_PREFIX_BYTES]) {
        if std::mem::take(&mut self.is_changed) && self.queue.header.is_some() {
            self.queue.write(writer, prefix, RowKind::Removals, OWNER);
        }
    }

    fn iter(&self) -> impl Iterator<Item = (u64, Version)> {
        let (words, _) = self.queue.content().as_chunks();
        let (pairs, _) = words.as_chunks();
        pairs.iter().map(|&[hash, version]| {
            (u64::from_le_bytes(hash), Version(u64::from_le_bytes(version)))
        })
    }
}

fn hash_of(key: &Key) -> u64 {
    xxh3_64_with_seed(key.as_bytes(), key.space().number().into())
}
