//! Rows in memory: hashed for single reads, and sorted for views and checkpoints.
//!
//! A write changes only the [`Memtable`], which lists the changed rows. Its owner moves that list
//! into [`SortedRows`] when it needs their order.
//!
//! If a row was created and deleted in the same memtable, its tombstone hides nothing. It stays for
//! single reads, but is not sorted, so neither scans nor the checkpoint pass it.

#![expect(clippy::disallowed_types, reason = "nothing depends on the order of the hash map")]

use super::layout::{GENERATION_PREFIX_BYTES, TABLE_DATA};
use super::{RowWrite, WriteBatch};
use bytes::{Buf, Bytes, BytesMut};
use std::cmp::Ordering;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasherDefault, Hasher};
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

/// Memory of a row beside its key and value, also while rows are sorted.
const ROW_OVERHEAD: usize = 190;
const LEAF_ROWS_MAX: usize = 32;
/// New rows are sorted together if they are this many times as many as the sorted ones.
const REBUILD_FACTOR: usize = 4;
/// The flags of the row, and the length of its key.
const HEADER_BYTES: usize = 5;
const HAS_VALUE: u8 = 1;
/// Without this memtable, the store would have no such row.
const IS_NEW: u8 = 2;
const CACHE_LINE_BYTES: usize = 64;
/// The processor loads the rest of a longer row by itself, once that is read in order.
const PRELOAD_BYTES_MAX: usize = 8 * CACHE_LINE_BYTES;

/// Header, key and value in an allocation of their own, so that a replaced row is freed at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row(Arc<[u8]>);

/// Builds rows in the layout of the memtable, so that each is copied only once more.
#[derive(Debug, Default)]
pub struct RowBuilder(BytesMut);

/// The newest row of each key.
#[derive(Debug, Default)]
pub(super) struct Memtable {
    /// By the hash of their key.
    by_hash: HashMap<u64, Slot, BuildHasherDefault<IsHash>>,
    /// The keys whose hash another key had first.
    by_key: BTreeMap<Vec<u8>, Slot>,
    /// The newest row of each key that has changed since [`Memtable::take_unsorted`].
    unsorted: Vec<Row>,
    /// The number of rows that have left `unsorted`.
    taken: usize,
    /// Of keys and values.
    bytes: usize,
    /// The memory of replaced rows that stay among the sorted ones until the next sort.
    replaced_bytes: usize,
}

#[derive(Debug)]
struct Slot {
    row: Row,
    /// Among all rows that were ever in [`Memtable::unsorted`].
    position: usize,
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
        self.0[0] = HAS_VALUE;
        self.finish(key_bytes, batch);
    }

    /// Like [`RowBuilder::put`], for a row that a lookup has found absent.
    pub fn create(&mut self, key_bytes: usize, batch: &mut WriteBatch) {
        self.0[0] = HAS_VALUE | IS_NEW;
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
        (self.0[0] & HAS_VALUE != 0).then(|| &self.0[HEADER_BYTES + self.key().len()..])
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

    fn hides_nothing(&self) -> bool {
        self.0[0] == IS_NEW
    }

    /// Only the first row of a key in a memtable knows what is below it.
    #[inline]
    fn inherit_from(&mut self, replaced: &Row) {
        if (self.0[0] ^ replaced.0[0]) & IS_NEW != 0 {
            Arc::make_mut(&mut self.0)[0] ^= IS_NEW;
        }
    }
}

impl Memtable {
    /// Takes all rows, and keeps room for as many.
    pub(super) fn take(&mut self) -> Memtable {
        let by_hash =
            HashMap::with_capacity_and_hasher(self.by_hash.len(), BuildHasherDefault::default());
        std::mem::replace(self, Memtable { by_hash, ..Memtable::default() })
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Row> {
        self.get_hashed(key, hash_of(key))
    }

    #[inline]
    fn get_hashed(&self, key: &[u8], hash: u64) -> Option<&Row> {
        let first = self.by_hash.get(&hash)?;
        let slot = if first.row.key() == key { first } else { self.by_key.get(key)? };
        Some(&slot.row)
    }

    /// Moves the start of the row with this hash into the processor's cache, if there is one.
    #[inline]
    pub(super) fn preload(&self, hash: u64) -> bool {
        let Some(slot) = self.by_hash.get(&hash) else { return false };
        let start = &slot.row.0[..slot.row.0.len().min(PRELOAD_BYTES_MAX)];
        let lines = start.iter().step_by(CACHE_LINE_BYTES);
        std::hint::black_box(lines.fold(0, |sum, byte| sum | byte));
        true
    }

    pub(super) fn insert(&mut self, row: Row) {
        let hash = hash_of(row.key());
        self.insert_hashed(row, hash);
    }

    #[inline]
    fn insert_hashed(&mut self, mut row: Row, hash: u64) {
        self.bytes += row.bytes();
        let position = self.taken + self.unsorted.len();
        let slot = match self.by_hash.entry(hash) {
            Entry::Vacant(vacant) => {
                vacant.insert(Slot { row: row.clone(), position });
                return self.unsorted.push(row);
            }
            Entry::Occupied(first) if first.get().row.key() == row.key() => first.into_mut(),
            Entry::Occupied(_) => match self.by_key.get_mut(row.key()) {
                Some(slot) => slot,
                None => {
                    self.by_key.insert(row.key().to_vec(), Slot { row: row.clone(), position });
                    return self.unsorted.push(row);
                }
            },
        };
        self.bytes -= slot.row.bytes();
        row.inherit_from(&slot.row);
        if let Some(at) = slot.position.checked_sub(self.taken) {
            self.unsorted[at] = row.clone();
        } else {
            self.replaced_bytes += slot.row.bytes() + ROW_OVERHEAD;
            slot.position = position;
            self.unsorted.push(row.clone());
        }
        slot.row = row;
    }

    /// The rows that have changed since the last call, for [`SortedRows::extend`].
    pub(super) fn take_unsorted(&mut self) -> Vec<Row> {
        self.taken += self.unsorted.len();
        self.replaced_bytes = 0;
        std::mem::take(&mut self.unsorted)
    }

    /// In no order.
    pub(super) fn into_rows(self) -> impl Iterator<Item = Row> {
        self.by_hash.into_values().chain(self.by_key.into_values()).map(|slot| slot.row)
    }

    /// Of keys and values.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Includes the sorted rows.
    pub(super) fn memory_bytes(&self) -> usize {
        let count = self.by_hash.len() + self.by_key.len();
        self.bytes + count * ROW_OVERHEAD + self.replaced_bytes
    }
}

impl SortedRows {
    /// The keys of the rows must differ.
    fn of(rows: Vec<Row>) -> SortedRows {
        let count = rows.len();
        let mut bytes = 0;
        let mut lists: BTreeMap<Prefix, Vec<(Start, Row)>> = BTreeMap::new();
        for row in rows {
            let (prefix, start) = split(row.key());
            bytes += row.bytes();
            lists.entry(prefix).or_default().push((start, row));
        }
        let parts = lists.into_iter().map(|(prefix, rows)| (prefix, Part::of(rows))).collect();
        SortedRows { parts: Arc::new(parts), bytes, count }
    }

    /// Adds or replaces rows. Their keys must differ.
    pub(super) fn extend(&mut self, mut rows: Vec<Row>) {
        for tombstone in rows.extract_if(.., |row| row.hides_nothing()) {
            self.remove(tombstone.key());
        }
        if rows.len() <= REBUILD_FACTOR * self.count {
            for row in rows {
                self.insert(row);
            }
            return;
        }
        let older = std::mem::replace(self, SortedRows::of(rows));
        for row in older.rows() {
            if self.get(row.key()).is_none() {
                self.insert(row.clone());
            }
        }
    }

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

    fn remove(&mut self, key: &[u8]) {
        let Some(row) = self.get(key) else { return };
        self.bytes -= row.bytes();
        self.count -= 1;
        let (prefix, start) = split(key);
        let part = Arc::make_mut(&mut self.parts).get_mut(&prefix).expect("it has the row");
        part.remove(start, key);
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
    fn of(mut rows: Vec<(Start, Row)>) -> Part {
        rows.sort_unstable_by(|(start, row), (other_start, other)| {
            compare_starts(start, other_start).then_with(|| row.key().cmp(other.key()))
        });
        let mut rest = rows.into_iter();
        let mut leaves = Vec::new();
        while rest.len() > 0 {
            leaves.push(Leaf::new(rest.by_ref().take(LEAF_ROWS_MAX - 1).collect()));
        }
        Part(Arc::new(leaves))
    }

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

    /// It must have the row.
    fn remove(&mut self, start: Start, key: &[u8]) {
        let number = self.find(start, key);
        let leaves = Arc::make_mut(&mut self.0);
        let rows = Arc::make_mut(&mut leaves[number].rows);
        rows.remove(rows.binary_search_by(|row| compare(row, start, key)).expect("it is there"));
        match rows.first() {
            Some((first, _)) => leaves[number].start = *first,
            None => drop(leaves.remove(number)),
        }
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

#[inline]
pub(super) fn hash_of(key: &[u8]) -> u64 {
    xxh3_64(key)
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
    use flotilla_types::Rng;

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
        assert_eq!((rows.bytes(), rows.memory_bytes()), (1, 1 + ROW_OVERHEAD));
    }

    #[test]
    fn replaced_row_counts_while_it_is_among_the_sorted_ones() {
        let row = Row::new(&RowWrite { key: "k".into(), value: Some("value".into()) });
        let mut rows = Memtable::default();
        rows.insert(row.clone());
        let once = rows.memory_bytes();
        rows.take_unsorted();
        for _ in 0..3 {
            rows.insert(row.clone());
        }
        assert_eq!((rows.bytes(), rows.memory_bytes()), (6, 2 * once));
        assert_eq!(rows.take_unsorted(), [row]);
        assert_eq!(rows.memory_bytes(), once);
    }

    /// Most keys share their hash with others.
    #[test]
    fn rows_equal_a_map_however_seldom_they_are_sorted() {
        let mut rng = Rng::new(1);
        let hash_of = |key: &[u8]| xxh3_64(key) % 200;
        for _ in 0..50 {
            let mut rows = Memtable::default();
            let mut sorted = SortedRows::default();
            let mut model = BTreeMap::new();
            for _ in 0..6 {
                for _ in 0..1 << rng.below(10) {
                    let zeros = "0".repeat(40 * rng.below(2) as usize);
                    let key = format!("{}{zeros}{}", rng.below(2), rng.below(150));
                    let value = Some(rng.next_u64().to_string().into());
                    let row = Row::new(&RowWrite { key: key.clone().into(), value });
                    rows.insert_hashed(row.clone(), hash_of(key.as_bytes()));
                    model.insert(key.into_bytes(), row);
                }
                for (key, row) in &model {
                    assert_eq!(rows.get_hashed(key, hash_of(key)), Some(row));
                }
                sorted.extend(rows.take_unsorted());
                assert!(sorted.rows().eq(model.values()));
                assert_eq!((sorted.bytes, sorted.count), (rows.bytes(), model.len()));
            }
            assert_eq!(rows.into_rows().count(), model.len());
        }
    }
}
