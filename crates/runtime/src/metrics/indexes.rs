//! The indexes for searches, in the shards that this node leads.

use flotilla_host::metrics::{Exposition, Sample};
use flotilla_protocol::stats::NodeStats;
use flotilla_protocol::status::{IndexReport, IndexStatus, IndexUsage};

pub(super) fn write(exposition: &mut Exposition, indexes: &IndexReport, node: &NodeStats) {
    exposition.sample(&Sample::counter(
        "flotilla_search_rows_read_total",
        "Keys and index rows that searches have read on this node.",
        node.search_rows_read,
    ));
    let mut write_each = |name, help, value: fn(&IndexUsage) -> u64| {
        for ((database, index), usage) in indexes {
            let (database, index) = (database.number().to_string(), IndexStatus::name_of(index));
            let labels = &[("db", &*database), ("index", &*index)];
            exposition.sample(&Sample { labels, ..Sample::gauge(name, help, value(usage)) });
        }
    };
    write_each(
        "flotilla_index_documents",
        "Hashes or documents of an index, in the shards led here.",
        |usage| usage.documents,
    );
    write_each(
        "flotilla_index_rejected_documents",
        "Hashes or documents that no search finds, because a value does not fit its field.",
        |usage| usage.rejected,
    );
    write_each(
        "flotilla_index_bytes",
        "Bytes of the rows of an index, in the shards led here.",
        |usage| usage.bytes,
    );
    write_each(
        "flotilla_index_lag_writes",
        "Writes whose index rows are not updated yet, in the shards led here.",
        |usage| usage.lag,
    );
    write_each(
        "flotilla_index_backfilling_shards",
        "Shards led here that still build the rows of an index.",
        |usage| usage.backfilling_shards,
    );
}
