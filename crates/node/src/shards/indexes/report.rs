//! The sizes and lags of the indexes in the shards led here.

use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use flotilla_protocol::databases::portion;
use flotilla_protocol::status::{IndexReport, IndexUsage};
use flotilla_types::index::{IndexStage, ShardIndex};

pub(crate) fn report_indexes(replicas: &Replicas) -> IndexReport {
    let mut report = IndexReport::new();
    for replica in replicas.values().filter(|replica| replica.is_leader()) {
        // A shard without slots is about to open, or to be removed.
        if replica.ownership().slots.is_some_and(|slots| slots.is_empty()) {
            continue;
        }
        for (_, index) in replica.indexes().live() {
            let name = (index.scope.database, index.scope.name.clone());
            report.entry(name).or_default().add(&replica.index_usage(index));
        }
    }
    report
}

impl Replica {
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
        }
    }
}
