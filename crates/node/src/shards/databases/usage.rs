//! The sizes of databases, in reports and for clients.

use super::Databases;
use super::limiter::SILENCE_MAX;
use super::room::DiskShares;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::turn::{Context, Turn};
use flotilla_protocol::databases::{
    DatabaseStatus, DatabaseUsage, ShardUsage, Tally, Total, UsageReport, WaitCause, portion,
};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::index::{IndexCounts, ShardIndex};
use flotilla_types::{DatabaseSet, Space};
use std::time::Duration;

const WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The status shows a wait for this long, so that one late report does not hide it.
const WAIT_SHOWN_FOR: Duration = WAIT_REPORT_INTERVAL.saturating_mul(3);

/// An estimate of the bytes in rows that the indexer and its merges will delete.
fn stale_bytes(index: &ShardIndex) -> u64 {
    let counts @ IndexCounts { stale_bytes, bytes, .. } = index.state.progress.counts;
    if index.is_dropped() {
        return bytes;
    }
    // On a low disk, deleted keys lose their entries while their marks stay.
    let unseen_marks = index.state.marked.keys.saturating_sub(index.state.progress.removals_done);
    let mean = bytes.saturating_sub(stale_bytes).div_ceil(counts.entries().max(1));
    let removals = index.lag().removals.min(unseen_marks);
    mean.saturating_mul(removals).saturating_add(stale_bytes).min(bytes)
}

impl Replica {
    pub(in crate::shards) fn tally(&self) -> Tally {
        self.applied()
            .tally()
            .copied()
            .unwrap_or_else(|| Tally::beginning_with(self.applied().database_keys()))
    }

    /// Without the index rows of deleted keys, or a cache would evict until they are gone.
    fn lasting_bytes(&self, database: Space) -> u64 {
        let counted = self.applied().tally().filter(|tally| tally.is_counted);
        let stale = self.indexes().sum_in(database, stale_bytes);
        counted.map_or(0, |tally| tally.bytes[database.index()].saturating_sub(stale))
    }

    /// The part of these bytes that is in keys and values. The index rows go with their keys.
    pub(super) fn without_index_rows(&self, database: Space, bytes: u64) -> u64 {
        let lasting = |index: &ShardIndex| index.state.progress.counts.bytes - stale_bytes(index);
        let all = self.lasting_bytes(database).max(1);
        portion(bytes, all.saturating_sub(self.indexes().sum_in(database, lasting)), all)
    }

    /// During a migration, foreign keys are taken to have the mean size.
    pub(super) fn usage_of(&self, database: Space) -> DatabaseUsage {
        let at = database.index();
        let size = self.applied().size();
        let keys = size.minus(self.ownership().foreign_size()).by_database()[at];
        let counted = self.applied().tally().filter(|tally| tally.is_counted);
        let recent = self
            .limiters
            .iter()
            .find(|limiter| limiter.database == database)
            .map(|limiter| limiter.usage);
        DatabaseUsage {
            keys,
            bytes: portion(self.lasting_bytes(database), keys, size.by_database()[at]),
            evicted_keys: counted.map_or(0, |tally| tally.evicted_keys[at]),
            ..recent.unwrap_or_default()
        }
    }

    /// Those whose indexes may get further rows.
    pub(in crate::shards) fn databases_within_quota(&self, cx: &Context) -> DatabaseSet {
        if self.limiters.is_empty() {
            return DatabaseSet::ALL;
        }
        let is_within = |database: &Space| {
            let limiter = self.limiters.iter().find(|limiter| limiter.database == *database);
            limiter.is_none_or(|own| own.admits_index_rows(self.usage_of(*database).bytes, cx))
        };
        DatabaseSet::of(&Vec::from_iter(Space::databases().filter(is_within)))
    }

    fn usage(&self) -> ShardUsage {
        let tally = self.tally();
        let keys = self.applied().size().by_database();
        let is_used = |one: &Space| {
            keys[one.index()] > 0
                || tally.evicted_keys[one.index()] > 0
                || !self.limiters.is_empty()
        };
        let all =
            Space::databases().filter(is_used).map(|database| (database, self.usage_of(database)));
        ShardUsage {
            is_uncounted: !tally.is_counted,
            fence: tally.fence,
            databases: all.filter(|(_, usage)| *usage != DatabaseUsage::default()).collect(),
        }
    }
}

impl Databases {
    pub(in crate::shards) fn report(&self, replicas: &Replicas, cx: &Context) -> UsageReport {
        let led = replicas.iter().filter(|(_, replica)| replica.is_leader());
        let shards = led
            .map(|(group, replica)| (*group, replica.usage()))
            .filter(|(_, usage)| *usage != ShardUsage::default())
            .collect();
        let room = self.disk_shares(replicas, cx).map(|shares| self.retreat.room(shares));
        UsageReport { shards, room }
    }

    pub(super) fn announce_waiting_writers(
        &mut self,
        replicas: &Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let now = cx.now.instant;
        for limiter in replicas.values().flat_map(|replica| &replica.limiters) {
            let Some(cause) = limiter.last_wait.take() else { continue };
            let seen_at = self.waits.entry((limiter.database, cause)).or_default();
            if now >= *seen_at + WAIT_REPORT_INTERVAL {
                *seen_at = now;
                for node in cx.peers.linked() {
                    turn.send(node, PeerMessage::WritersWait(limiter.database, cause));
                }
            }
        }
    }

    pub(in crate::shards) fn note_waiting_writers(
        &mut self,
        cache: Space,
        cause: WaitCause,
        cx: &Context,
    ) {
        self.waits.insert((cache, cause), cx.now.instant);
    }

    /// `None` without caches, and if the free space is unknown.
    pub(super) fn disk_shares(&self, replicas: &Replicas, cx: &Context) -> Option<DiskShares> {
        let (caches, others): (Vec<_>, Vec<_>) =
            Space::databases().partition(|one| cx.control.databases.is_cache(*one));
        let disk = self.disk.filter(|_| !caches.is_empty())?;
        let mut cache_bytes = 0;
        let mut other_bytes = 0;
        for replica in replicas.values() {
            let tally = replica.tally();
            let sum = |databases: &[Space]| {
                databases.iter().map(|one| tally.bytes[one.index()]).sum::<u64>()
            };
            if tally.is_counted {
                cache_bytes += sum(&caches);
                other_bytes += sum(&others);
            } else {
                other_bytes += replica.applied().bytes();
            }
        }
        Some(DiskShares { disk: self.space.with_merges(disk), cache_bytes, other_bytes })
    }

    pub(in crate::shards) fn statuses(&self, cx: &Context) -> Vec<DatabaseStatus> {
        let Databases { latest, received_at, waits, .. } = self;
        let status = |database: Space| {
            let limit = cx.control.databases.limits.get(&database).copied();
            let total = latest.totals.get(&database).copied().or(limit.map(|_| Total::default()))?;
            let cache = cx.control.databases.is_cache(database);
            let bytes_max = limit.map(|limit| limit.bytes_max);
            Some(DatabaseStatus {
                db: database.number(),
                keys: total.keys,
                bytes: total.bytes,
                counted: latest.is_counted && cx.now.instant < *received_at + SILENCE_MAX,
                cache,
                may_evict: cache || total.may_evict,
                bytes_max,
                bytes_allowed: if cache && total.limit == limit {
                    Some(total.bytes_allowed)
                } else {
                    bytes_max
                },
                evicted_keys: total.evicted_keys,
                writers_wait_for: waits
                    .iter()
                    .rfind(|((own, _), at)| {
                        *own == database && cx.now.instant < **at + WAIT_SHOWN_FOR
                    })
                    .map(|((_, cause), _)| *cause),
            })
        };
        Space::databases().filter_map(status).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::index::{IndexId, IndexScope, IndexState};

    #[test]
    fn index_rows_that_a_low_disk_has_removed_are_not_subtracted_again() {
        let scope = IndexScope {
            id: IndexId(1),
            database: Space::DEFAULT,
            name: "i".into(),
            has_documents: false,
            prefixes: Vec::new(),
            term_rules: 1,
        };
        let mut index = ShardIndex { scope: scope.into(), state: IndexState::default() };
        index.state.marked.keys = 40;
        index.state.marked.removals = 40;
        let stale = [0, 30, 40].map(|removed| {
            let listed = 100 - removed;
            index.state.progress.removals_done = removed;
            index.state.progress.counts =
                IndexCounts { listed, bytes: 10 * listed, ..IndexCounts::default() };
            stale_bytes(&index)
        });
        assert_eq!(stale, [400, 100, 0]);
    }
}
