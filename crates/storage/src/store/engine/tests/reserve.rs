//! When a store on a full disk gives up its reserve, and what it frees with that space.

use super::*;
use crate::store::RecentStore;
use crate::store::layout::RowKind;
use std::assert_matches;

const MIB: u64 = 1 << 20;
const ROWS: u64 = 4_000;

type Store = RecentStore<EngineStore>;

fn row_of(kind: RowKind, number: u64) -> Bytes {
    key_of(0, (kind as u64) << 56 | number)
}

fn deletes(kind: RowKind, numbers: impl Iterator<Item = u64>) -> WriteBatch {
    numbers.map(|number| RowWrite { key: row_of(kind, number), value: None }).collect()
}

/// A store of 16 MB with its reserve and these deleted keys. Another program has just filled the
/// disk.
fn on_full_disk(
    table_bytes: u64,
    deleted: impl Iterator<Item = u64>,
) -> (tempfile::TempDir, Store) {
    let (directory, store) = open(with_tables(table_bytes));
    let put = |at| RowWrite { key: row_of(RowKind::Key, at), value: Some(vec![7; 4_000].into()) };
    store.write_sorted(&mut (0..ROWS).map(put)).expect("there is space");
    compact_all(&store);
    store.write(deletes(RowKind::Key, deleted)).expect("there is space");
    store.0.faults.capacity.store(used_bytes(&store.0), Relaxed);
    assert!(store.0.reserve.bytes() > 0);
    (directory, RecentStore::new(store))
}

fn has_reserve(store: &Store) -> bool {
    store.engine().0.reserve.bytes() > 0
}

/// Returns the bytes that they have freed.
fn run_merges(store: &Store) -> u64 {
    let before = store.disk_bytes();
    for _ in 0..30 {
        assert_matches!(store.compact(), Ok(_) | Err(StoreError::DiskFull(_)));
    }
    before.saturating_sub(store.disk_bytes())
}

#[test]
fn reserve_waits_for_deletes_of_keys() {
    let (_directory, store) = on_full_disk(MIB, 0..60);
    // A new deadline deletes a row of the index.
    for batch in [deletes(RowKind::Key, 2_000..2_001), deletes(RowKind::Expiry, 0..1_000)] {
        store.write(batch).expect("there is memory");
        assert_matches!(store.persist(), Err(StoreError::DiskFull(_)));
        assert_eq!(run_merges(&store), 0);
        assert!(has_reserve(&store));
    }
    store.write(deletes(RowKind::Key, 2_000..3_000)).expect("there is memory");
    store.persist().expect("it gets the reserve");
    assert!(run_merges(&store) > 3 * MIB);
}

#[test]
fn deletes_during_a_checkpoint_get_the_reserve_for_the_next_one() {
    let (_directory, store) = on_full_disk(MIB, 0..60);
    let checkpoint = store.begin_persist().expect("it has no rows");
    store.write(deletes(RowKind::Key, 2_000..3_000)).expect("there is memory");
    checkpoint().expect("it has no rows");
    store.persist().expect("it gets the reserve");
}

#[test]
fn earlier_deletes_get_the_reserve_with_tables_of_any_size() {
    for table_bytes in [32 << 10, MIB, 64 * MIB] {
        let (_directory, store) = on_full_disk(table_bytes, (0..ROWS).filter(|at| at % 32 != 0));
        assert!(run_merges(&store) > 0, "tables of {table_bytes} bytes");
    }
}

#[test]
fn garbage_that_is_spread_over_many_tables_gets_the_reserve() {
    let (_directory, store) = on_full_disk(32 << 10, (0..ROWS).step_by(5));
    assert!(run_merges(&store) > 0);
}

#[test]
fn table_that_needs_the_kept_reserve_does_not_hold_up_a_smaller_one() {
    // The first table has 5 MiB, and the last one has the rows from 3,912 on.
    let deleted = (0..1_300).filter(|at| at % 2 == 0).chain((3_912..ROWS).step_by(3));
    let (_directory, store) = on_full_disk(4 * MIB, deleted);
    let engine = &store.engine().0;
    // The disk is so large that all this garbage would not admit puts.
    engine.faults.other_bytes.store(1 << 30, Relaxed);
    engine.faults.capacity.fetch_add((1 << 30) + 5 * MIB / 2, Relaxed);
    assert!(run_merges(&store) > 0 && has_reserve(&store));
}

#[test]
fn deletes_free_a_disk_that_root_has_filled() {
    let (_directory, store) = on_full_disk(MIB, 0..60);
    store.engine().0.faults.bytes_of_root.store(8 * MIB, Relaxed);
    let mut batch = deletes(RowKind::Key, 2_000..3_000);
    // Larger than the space that merges leave free.
    batch.put(row_of(RowKind::Key, ROWS), vec![7; 600 << 10].into());
    store.write(batch).expect("there is memory");
    store.persist().expect("it gets the reserve");
    assert!(run_merges(&store) > 0);
}

#[test]
fn failed_merge_does_not_get_the_reserve_without_garbage() {
    let (_directory, store) = on_full_disk(MIB, 0..0);
    let engine = store.engine();
    // The reserve alone would admit puts.
    engine.0.faults.capacity.fetch_add(2 * MIB, Relaxed);
    for at in ROWS..ROWS + 8 {
        let put = RowWrite { key: row_of(RowKind::Key, at), value: Some("new".into()) };
        engine.write([put].into_iter().collect()).expect("there is space");
    }
    *lock(&engine.0.faults.hook) = Some(Box::new(|| Err(disk_full())));
    assert_matches!(store.compact(), Err(StoreError::DiskFull(_)));
    assert!(run_merges(&store) == 0 && has_reserve(&store));
}

#[test]
fn garbage_is_freed_after_a_merge_has_run_out_of_space() {
    let (_directory, store) = on_full_disk(MIB, 0..0);
    let engine = store.engine();
    engine.0.faults.capacity.store(1 << 30, Relaxed);
    for part in 0..8 {
        engine.write(deletes(RowKind::Key, part * 400..part * 400 + 400)).expect("there is space");
    }
    *lock(&engine.0.faults.hook) = Some(Box::new(|| Err(disk_full())));
    assert_matches!(store.compact(), Err(StoreError::DiskFull(_)));
    *lock(&engine.0.faults.hook) = None;
    // Neither a checkpoint nor more space follows.
    assert!(run_merges(&store) > 10 * MIB);
}

#[test]
fn copy_that_fits_is_taken_below_the_floor() {
    for (rows, fits) in [(1_500, true), (ROWS, false)] {
        let (_directory, store) = on_full_disk(MIB, 0..0);
        let engine = &store.engine().0;
        engine.faults.other_bytes.store(1 << 30, Relaxed);
        engine.faults.capacity.fetch_add((1 << 30) + 16 * MIB, Relaxed);
        assert!(engine.space().free < engine.space().floor());
        let put = |at| RowWrite { key: key_of(1, at), value: Some(vec![7; 4_000].into()) };
        let mut load = store.begin_load().expect("a thread");
        let added = load.add((0..rows).map(put).collect());
        assert_eq!(added.and_then(|()| store.finish_load(load)).is_ok(), fits, "{rows} rows");
        assert!(engine.space().free >= 4 * MIB);
    }
}
