//! Rows in memory: sorted for scans and checkpoints, and hashed for single reads.

#![expect(clippy::disallowed_types, reason = "nothing depends on the order of the hash map")]

use super::layout::{GENERATION_PREFIX_BYTES, TABLE_DATA};
use super::{RowWrite, WriteBatch};
use bytes::{Buf, Bytes, BytesMut};
use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Memory of a row beside its key and value.
const ROW_OVERHEAD: usize = 150;
const LEAF_ROWS_MAX: usize = 32;
/// Whether the row has a value, and the length of its key.
const HEADER_BYTES: usize = 5;

/// Header, key and value in an allocation of their own, so that a replaced row is freed at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row(Arc<[u8]>);

/// Builds rows in the layout of the memtable, so that each is copied only once more.
#[derive(Debug, Default)]
pub struct RowBuilder(BytesMut);

#[derive(Debug, Default)]
pub(super) struct Memtable {
    pub(super) sorted: SortedRows,
    /// By the hash of their key. Of two keys with the same hash, it has one.
    by_hash: HashMap<u64, Row, BuildHasherDefault<IsHash>>,
}

/// Copies share their leaves until one of them changes.
#[derive(Clone, Debug, Default)]
pub(super) struct SortedRows {
    parts: Arc<BTreeMap<Prefix, Part>>,
    /// Of keys and values.
    pub(super) bytes: usize,
    count: usize,
}

/// The part of a key that all rows of a replica's generation share, as numbers. Shorter keys end
/// with zeros.
type Prefix = [u64; 3];
/// The bytes after the prefix. They decide most comparisons, without reading the key.
type Start = [u64; 4];

/// The rows with one prefix, in leaves that are sorted and not empty.
#[derive(Clone, Debug, Default)]
struct Part(Arc<Vec<Leaf>>);

#[derive(Clone, Debug)]
struct Leaf {
    /// Of the first row, so that a search reads only the leaf that it finds.
    start: Start,
    rows: Arc<Vec<(Start, Row)>>,
}

/// The keys of the map are hashes already.
#[derive(Debug, Default)]
struct IsHash(u64);

impl RowBuilder {
    /// Begins a row. The caller appends its key, and then its value.
    #[inline]
    pub fn begin(&mut self) -> &mut BytesMut {
        self.0.clear();
        self.0.extend_from_slice(&[0; HEADER_BYTES]);
        &mut self.0
    }

    /// The key and the value.
    #[inline]
    pub fn content(&mut self) -> &mut [u8] {
        &mut self.0[HEADER_BYTES..]
    }

    pub fn put(&mut self, key_bytes: usize, batch: &mut WriteBatch) {
        self.0[0] = 1;
        self.finish(key_bytes, batch);
    }

    /// The content is only a key.
    pub fn delete(&mut self, batch: &mut WriteBatch) {
        self.finish(self.0.len() - HEADER_BYTES, batch);
    }

    fn finish(&mut self, key_bytes: usize, batch: &mut WriteBatch) {
        assert!(HEADER_BYTES + key_bytes <= self.0.len(), "the row has its whole key");
        self.0[1..HEADER_BYTES].copy_from_slice(&(key_bytes as u32).to_le_bytes());
        batch.rows.push(Row(self.0[..].into()));
    }
}

impl Row {
    pub(super) fn new(RowWrite { key, value }: &RowWrite) -> Row {
        let length = (key.len() as u32).to_le_bytes();
        let parts =
            [&[u8::from(value.is_some())][..], &length, key, value.as_deref().unwrap_or_default()];
        Row(parts.concat().into())
    }

    #[inline]
    pub(super) fn key(&self) -> &[u8] {
        let ([_, length @ ..], rest) =
            self.0.split_first_chunk::<HEADER_BYTES>().expect("a row has a header");
        &rest[..u32::from_le_bytes(*length) as usize]
    }

    /// `None`: the row is deleted.
    pub(super) fn value(&self) -> Option<&[u8]> {
        (self.0[0] == 1).then(|| &self.0[HEADER_BYTES + self.key().len()..])
    }

    pub(super) fn shared_value(&self) -> Option<Bytes> {
        let start = self.0.len() - self.value()?.len();
        let mut value = Bytes::from_owner(Arc::clone(&self.0));
        value.advance(start);
        Some(value)
    }

    pub(super) fn to_write(&self) -> RowWrite {
        RowWrite { key: Bytes::copy_from_slice(self.key()), value: self.shared_value() }
    }

    fn bytes(&self) -> usize {
        self.0.len() - HEADER_BYTES
    }
}

impl Memtable {
    /// Takes all rows, and keeps room for as many.
    pub(super) fn take(&mut self) -> Memtable {
        let by_hash =
            HashMap::with_capacity_and_hasher(self.by_hash.len(), BuildHasherDefault::default());
        std::mem::replace(self, Memtable { sorted: SortedRows::default(), by_hash })
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Row> {
        match self.by_hash.get(&xxh3_64(key))? {
            row if row.key() == key => Some(row),
            _ => self.sorted.get(key),
        }
    }

    pub(super) fn insert(&mut self, row: Row) {
        self.by_hash.insert(xxh3_64(row.key()), row.clone());
        self.sorted.insert(row);
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.sorted.bytes + self.sorted.count * ROW_OVERHEAD
    }
}

impl SortedRows {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Row> {
        let (prefix, start) = split(key);
        let part = self.parts.get(&prefix)?;
        let rows = &part.0.get(part.find(start, key))?.rows;
        rows.binary_search_by(|row| compare(row, start, key)).ok().map(|at| &rows[at].1)
    }

    fn insert(&mut self, row: Row) {
        let (prefix, start) = split(row.key());
        self.bytes += row.bytes();
        match Arc::make_mut(&mut self.parts).entry(prefix).or_default().insert(start, row) {
            Some(replaced) => self.bytes -= replaced.bytes(),
            None => self.count += 1,
        }
    }

    pub(super) fn range<'a>(
        &'a self,
        from: &'a [u8],
        to: &'a [u8],
    ) -> impl DoubleEndedIterator<Item = &'a Row> {
        let first = split(from).0;
        self.parts
            .range(first..=split(to).0.max(first))
            .flat_map(move |(_, part)| part.range(from, to))
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = &Row> {
        self.parts
            .values()
            .flat_map(|part| part.0.iter().flat_map(|leaf| leaf.rows.iter().map(|(_, row)| row)))
    }

    /// Drops the rows of other tables, replicas or generations.
    pub(super) fn keep_only(&mut self, prefix: &[u8]) {
        Arc::make_mut(&mut self.parts)
            .retain(|part, _| part.map(u64::to_be_bytes).as_flattened().starts_with(prefix));
    }
}

impl Part {
    /// The position of the leaf that a key belongs in.
    fn find(&self, start: Start, key: &[u8]) -> usize {
        self.0
            .partition_point(|leaf| {
                compare_starts(&leaf.start, &start).then_with(|| leaf.first_key().cmp(key)).is_le()
            })
            .saturating_sub(1)
    }

    /// Returns the replaced row.
    fn insert(&mut self, start: Start, row: Row) -> Option<Row> {
        let key = row.key();
        let number = self.find(start, key);
        let leaves = Arc::make_mut(&mut self.0);
        let Some(leaf) = leaves.get_mut(number) else {
            leaves.push(Leaf::new(vec![(start, row)]));
            return None;
        };
        leaf.start = leaf.start.min(start);
        let rows = Arc::make_mut(&mut leaf.rows);
        match rows.binary_search_by(|other| compare(other, start, key)) {
            Ok(at) => return Some(std::mem::replace(&mut rows[at].1, row)),
            Err(at) => rows.insert(at, (start, row)),
        }
        if rows.len() == LEAF_ROWS_MAX {
            let upper = rows.split_off(LEAF_ROWS_MAX / 2);
            // With rising keys, the lower half never grows again.
            rows.shrink_to_fit();
            leaves.insert(number + 1, Leaf::new(upper));
        }
        None
    }

    fn range<'a>(
        &'a self,
        from: &'a [u8],
        to: &'a [u8],
    ) -> impl DoubleEndedIterator<Item = &'a Row> {
        let first = self.0.partition_point(|leaf| leaf.first_key() <= from).saturating_sub(1);
        let end = self.0.partition_point(|leaf| leaf.first_key() < to).max(first);
        self.0[first..end].iter().flat_map(move |Leaf { rows, .. }| {
            let first = rows.partition_point(|(_, row)| row.key() < from);
            let end = rows.partition_point(|(_, row)| row.key() < to).max(first);
            rows[first..end].iter().map(|(_, row)| row)
        })
    }
}

impl Leaf {
    fn new(rows: Vec<(Start, Row)>) -> Leaf {
        Leaf { start: rows[0].0, rows: Arc::new(rows) }
    }

    fn first_key(&self) -> &[u8] {
        self.rows[0].1.key()
    }
}

impl Hasher for IsHash {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("the keys are u64");
    }
}

/// Unlike the comparison of arrays, it needs no loop.
#[inline(always)]
fn compare_starts([a, b, c, d]: &Start, other: &Start) -> Ordering {
    if *a != other[0] {
        return a.cmp(&other[0]);
    }
    if *b != other[1] {
        return b.cmp(&other[1]);
    }
    if *c != other[2] { c.cmp(&other[2]) } else { d.cmp(&other[3]) }
}

#[inline(always)]
fn compare(row: &(Start, Row), start: Start, key: &[u8]) -> Ordering {
    compare_starts(&row.0, &start).then_with(|| row.1.key().cmp(key))
}

fn split(key: &[u8]) -> (Prefix, Start) {
    let shared = if key.first() == Some(&TABLE_DATA) { GENERATION_PREFIX_BYTES } else { 1 };
    let (prefix, rest) = key.split_at(shared.min(key.len()));
    (numbers(prefix), numbers(rest))
}

/// The first bytes as numbers with the same order.
fn numbers<const N: usize>(bytes: &[u8]) -> [u64; N] {
    let mut padded = [[0; 8]; N];
    let known = bytes.len().min(8 * N);
    padded.as_flattened_mut()[..known].copy_from_slice(&bytes[..known]);
    padded.map(u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, a full disk would refuse the checkpoint that frees it, and one hot key would
    /// cause checkpoints.
    #[test]
    fn replaced_rows_do_not_count() {
        let mut rows = Memtable::default();
        for value in [Some("value"), Some(""), None] {
            let write = RowWrite { key: "k".into(), value: value.map(Bytes::from) };
            rows.insert(Row::new(&write));
            assert_eq!(rows.get(b"k").map(Row::to_write), Some(write));
        }
        assert_eq!((rows.sorted.bytes, rows.memory_bytes()), (1, 1 + ROW_OVERHEAD));
    }
}
