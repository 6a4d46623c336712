//! The sizes, lags and halts of the indexes in the shards led here.

use super::Indexing;
use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replication::store_state::StoreState;
use crate::turn::Context;
use flotilla_protocol::databases::portion;
use flotilla_protocol::status::{IndexHalt, IndexReport, IndexUsage};
use flotilla_types::Feature;
use flotilla_types::index::{IndexStage, ShardIndex};

impl Indexing {
    pub(in crate::shards) fn report(
        &self,
        replicas: &Replicas,
        store: &StoreState,
        cx: &Context,
    ) -> IndexReport {
        let mut report = IndexReport::new();
        for replica in replicas.values().filter(|replica| replica.is_leader()) {
            // A shard without slots is about to open, or to be removed.
            if replica.ownership().slots.is_some_and(|slots| slots.is_empty()) {
                continue;
            }
            for (_, index) in replica.indexes().live() {
                let name = (index.scope.database, index.scope.name.clone());
                let halt = replica.halt_of(index, store, cx);
                let usage = IndexUsage { halt, ..replica.index_usage(index) };
                report.entry(name).or_default().add(&usage);
            }
        }
        let halt = Some(IndexHalt::TooManyIndexes);
        let unbuilt = IndexUsage { backfilling_shards: 1, halt, ..IndexUsage::default() };
        for name in &self.reviews.without_room {
            report.entry(name.clone()).or_default().add(&unbuilt);
        }
        if !cx.control.allows(Feature::RedisSearches) {
            for usage in report.values_mut() {
                usage.halt = None;
            }
        }
        report
    }
}

impl Replica {
    fn halt_of(&self, index: &ShardIndex, store: &StoreState, cx: &Context) -> Option<IndexHalt> {
        let indexer = &self.leader.as_ref()?.indexer;
        if !index.has_work() {
            None
        } else if store.disk.is_low() {
            Some(IndexHalt::LowDisk)
        } else if !indexer.within_quota.contains(index.scope.database) {
            Some(IndexHalt::Quota)
        } else {
            indexer.is_stuck(cx.now.instant).then_some(IndexHalt::NoProgress)
        }
    }

    /// During a migration, foreign keys are taken to have their share of the rows.
    fn index_usage(&self, index: &ShardIndex) -> IndexUsage {
        let at = index.scope.database.index();
        let size = self.applied().size();
        let all_keys = size.by_database()[at];
        let own_keys = size.minus(self.ownership().foreign_size()).by_database()[at];
        let own =
            |count| if own_keys == all_keys { count } else { portion(count, own_keys, all_keys) };
        let progress = &index.state.progress;
        IndexUsage {
            documents: own(progress.counts.listed),
            rejected: own(progress.counts.rejected),
            bytes: own(progress.counts.bytes),
            lag: index.lag().keys,
            backfilling_shards: u64::from(!index.is_complete()),
            // The shard does not know how many of its keys are under the prefixes.
            backfill_percent: match progress.stage {
                IndexStage::Backfill { keys, .. } => portion(100, keys, all_keys).min(99),
                _ => 100,
            },
            halt: None,
        }
    }
}
