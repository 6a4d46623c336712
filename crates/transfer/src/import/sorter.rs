//! Puts the items of a large hash, set or sorted set into the order of their pages.
//!
//! These types are ordered by a hash code with a random seed. In any other order, each item of a
//! part rewrites another page. The order affects only the speed.

use anyhow::Context;
use flotilla_api::http::encode_key;
use flotilla_client::{Client, Method, Request};
use flotilla_commands::transfer::{Item, MemberOrder, write_items};
use flotilla_feed::BlockReader;
use flotilla_input::part::{self, Splitter};
use flotilla_types::{Key, ValueType};
use std::collections::VecDeque;
use std::io::{Read, Seek, SeekFrom, Write};
use tempfile::SpooledTempFile;

const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Their places take 96 MiB. A larger collection is sorted in several runs.
const RUN_ITEMS_MAX: usize = (4 << 20) - flotilla_commands::transfer::ITEMS_MAX;

pub(super) struct Sorter {
    value_type: ValueType,
    order: MemberOrder,
    /// The JSON of the items.
    file: SpooledTempFile,
    places: Vec<Place>,
}

/// With the offset as the second key, the last value of a repeated member still wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    hash: u64,
    offset: u64,
    bytes: usize,
}

/// Sorted items.
pub(super) struct Run {
    file: SpooledTempFile,
    places: VecDeque<Place>,
    /// `None` after the last part.
    splitter: Option<Splitter>,
}

impl Sorter {
    /// Reads the seed from the rows that the key has so far. `None` if that fails, as for a user
    /// who may only write, or if the type needs no sorting.
    pub(super) async fn for_key(client: &Client, key: &Key, value_type: ValueType) -> Option<Self> {
        if !matches!(value_type, ValueType::Hash | ValueType::Set | ValueType::SortedSet) {
            return None;
        }
        let order =
            tokio::time::timeout(client.timeout(), read_order(client, key)).await.ok()??;
        let file = SpooledTempFile::new(MEMORY_BYTES_MAX);
        Some(Sorter { value_type, order, file, places: Vec::new() })
    }

    pub(super) fn add(&mut self, items: &[Item]) -> anyhow::Result<()> {
        let start = self.file.stream_position()?;
        let mut all = Vec::new();
        let mut json = Vec::new();
        for item in items {
            let hash = match item {
                Item::Hash { field: member, .. }
                | Item::Set { member }
                | Item::SortedSet { member, .. } => self.order.hash(member),
                Item::List { .. } | Item::Stream(_) => anyhow::bail!("its parts differ in type"),
            };
            json.clear();
            write_items(&mut json, std::slice::from_ref(item));
            self.places.push(Place { hash, offset: start + all.len() as u64, bytes: json.len() });
            all.extend_from_slice(&json);
        }
        self.file.write_all(&all).context("cannot write a temporary file in $TMPDIR")
    }

    pub(super) fn is_full(&self) -> bool {
        self.places.len() >= RUN_ITEMS_MAX
    }

    pub(super) fn take_run(&mut self) -> Run {
        let mut places = std::mem::take(&mut self.places);
        // A sorted set arrives by score, and has a tree in each order. Sorting bands of this size
        // makes a part touch equally many pages of both, which minimizes their sum.
        let band = match self.value_type {
            ValueType::SortedSet => (places.len() * part::ITEMS_MAX).isqrt(),
            _ => places.len(),
        };
        for band in places.chunks_mut(band.max(1)) {
            band.sort_unstable();
        }
        Run {
            file: std::mem::replace(&mut self.file, SpooledTempFile::new(MEMORY_BYTES_MAX)),
            places: places.into(),
            splitter: Some(Splitter::new(self.value_type)),
        }
    }
}

impl Run {
    pub(super) fn items_left(&self) -> usize {
        self.places.len()
    }

    pub(super) fn has_ended(&self) -> bool {
        self.splitter.is_none()
    }

    /// The JSON of the next part. A run has at least one, which may be empty.
    pub(super) fn next_part(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(mut splitter) = self.splitter.take() else { return Ok(None) };
        let mut item = Vec::new();
        while let Some(place) = self.places.pop_front() {
            item.resize(place.bytes, 0);
            self.file.seek(SeekFrom::Start(place.offset))?;
            self.file.read_exact(&mut item).context("cannot read a temporary file")?;
            if let Some((_, json)) = splitter.push(&item) {
                self.splitter = Some(splitter);
                return Ok(Some(json));
            }
        }
        Ok(Some(splitter.finish().1))
    }
}

async fn read_order(client: &Client, key: &Key) -> Option<MemberOrder> {
    let path = format!("/v1/kv/{}?rows=true", encode_key(key.as_bytes()));
    let request = Request::new(Method::GET, path).in_database(key.space());
    let mut response = client.stream(&request).await.ok()?;
    let mut blocks = BlockReader::default();
    loop {
        blocks.push(&response.next().await.ok()??);
        while let Some((block, _)) = blocks.next_block().ok()? {
            if let Some(head) = block.changes.iter().find(|row| row.key == *key) {
                return MemberOrder::of_head(head.tag, &head.value);
            }
        }
    }
}
