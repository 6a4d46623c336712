//! The metrics of the indexes that the caller may see, in the shards that this node leads.

use super::visibility::keep_visible;
use crate::request::HttpRequest;
use bytes::Bytes;
use flotilla_api::printable;
use flotilla_host::metrics::{Exposition, Sample};
use flotilla_protocol::status::{IndexStatus, IndexUsage};
use flotilla_types::Space;

pub(crate) async fn write(exposition: &mut Exposition, request: &HttpRequest<'_>) {
    let Some(caller) = &request.caller else { return };
    let mut indexes = request.server.backend.indexes(caller.rights.databases);
    let name_of = |(database, name): &(Space, Bytes)| (*database, IndexStatus::name_of(name));
    let visible = keep_visible(request, indexes.keys().map(name_of).collect()).await;
    indexes.retain(|index, _| visible.contains(&name_of(index)));
    let mut write_each = |name, help, value: fn(&IndexUsage) -> u64| {
        for ((database, index), usage) in &indexes {
            let (database, index) = (database.number().to_string(), printable::escape(index));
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
        "Hashes or documents that no search finds, because a value does not fit its field. A hash \
         whose unfit fields all have deadlines counts as a document instead.",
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
