//! Recognizes a cache that would evict the keys of an import.

use super::{Kind, stored_size};
use crate::indexes::ClusterIndexes;
use anyhow::Context;
use bytes::Bytes;
use flotilla_console::Target;
use flotilla_feed::{IndexInput, IndexShape, IndexSizes};
use flotilla_input::Index;
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_search::Schema;
use flotilla_types::Space;
use indicatif::HumanBytes;
use std::collections::BTreeMap;

/// A cache evicts before it is full, and its shards do not fill evenly.
const USABLE_PERCENT: u64 = 80;

/// An estimate of the bytes for each database.
#[derive(Clone, Debug, Default)]
pub(crate) struct Volume(BTreeMap<Space, Share>);

#[derive(Clone, Debug, Default)]
struct Share {
    bytes: u64,
    index_sizes: IndexSizes,
    /// The indexes that the cluster may not have yet, by name.
    indexes: BTreeMap<Bytes, Option<IndexShape>>,
}

/// `None` if this release cannot read the definition.
fn shape_of(index: &Index) -> Option<IndexShape> {
    Schema::parse(&index.arguments).ok().as_ref().map(IndexShape::of)
}

impl Volume {
    pub(crate) fn add(&mut self, space: Space, kind: Kind, key: &[u8], value: &[u8]) {
        let share = self.0.entry(space).or_default();
        let value_bytes = stored_size::value_bytes(kind, value);
        share.bytes += key.len() as u64 + value_bytes;
        share.index_sizes.add(IndexInput {
            value_type: kind.value_type(),
            key,
            value,
            value_bytes,
        });
    }

    pub(crate) fn add_index(&mut self, index: &Index) {
        self.0.entry(index.space).or_default().indexes.insert(index.name.clone(), shape_of(index));
    }

    /// A line for each cache that is too small. Its present keys do not count, because they are
    /// older than those of the import.
    pub(crate) async fn evicted_by(&self, target: &Target) -> anyhow::Result<Vec<String>> {
        if self.0.is_empty() {
            return Ok(Vec::new());
        }
        let response = target.get("/v1/databases").await;
        let body = response.context("cannot read the limits of the databases")?;
        let databases: Vec<DatabaseStatus> =
            serde_json::from_slice(&body).context("invalid response")?;
        let mut lines = Vec::new();
        for DatabaseStatus { db, cache, bytes_allowed, bytes_max, .. } in databases {
            if cache
                && let Some(limit) = bytes_allowed.or(bytes_max)
                && let Some(space) = Space::database(db)
                && let Some(share) = self.0.get(&space)
            {
                let index_bytes = share.bytes_of_indexes(space, target).await;
                let bytes = share.bytes + index_bytes;
                if bytes <= limit / 100 * USABLE_PERCENT {
                    continue;
                }
                let size = match index_bytes {
                    0 => format!("about {}", HumanBytes(bytes)),
                    _ => format!("up to {} with the rows of its indexes", HumanBytes(bytes)),
                };
                lines.push(format!(
                    "the keys that database {db} evicts: it is a cache of {}, and gets {size}; \
                     raise its limit with `flotilla db set`",
                    HumanBytes(limit)
                ));
            }
        }
        Ok(lines)
    }
}

impl Share {
    async fn bytes_of_indexes(&self, space: Space, target: &Target) -> u64 {
        if self.index_sizes.is_empty() {
            return 0;
        }
        let cluster = ClusterIndexes { client: target.client(), retry_for: target.timeout };
        let mut shapes = Vec::from_iter(self.indexes.values().cloned());
        // A database whose indexes cannot be listed may have one.
        for listed in cluster.list(space).await.unwrap_or_else(|_| vec![Err(String::new())]) {
            match listed {
                Ok(index) if self.indexes.contains_key(&index.name) => {}
                Ok(index) => shapes.push(shape_of(&index)),
                Err(_) => shapes.push(None),
            }
        }
        shapes.iter().map(|shape| self.index_sizes.bytes_max(shape.as_ref())).sum()
    }
}
