//! Whole filters: when tables have them, and what happens if they cannot be used.

use super::*;
use std::assert_matches;

const LARGE: EngineOptions =
    EngineOptions { cache_bytes: ByteSize(64 << 20), ..with_tables(8 << 20) };
const KEYS: u32 = 100_000;

/// Gets some keys of `write_even_keys`, and returns the bytes that it has read for each.
fn check_gets(store: &EngineStore, first: u32) -> u64 {
    let before = read_bytes();
    for number in (first..KEYS).step_by(1_000) {
        let found = store.get_once(format!("{number:06}").as_bytes()).expect("no fault");
        assert_eq!(found, (number % 2 == 0).then(|| "v".into()));
    }
    (read_bytes() - before) / u64::from(KEYS / 1_000)
}

fn write_even_keys(store: &EngineStore) {
    write(store, (0..KEYS).step_by(2), Some(b"v"));
}

#[test]
fn whole_filter_counts_as_cache_until_its_table_is_gone() {
    let (_directory, store) = open(LARGE);
    write_even_keys(&store);
    assert!((60_000..70_000).contains(&store.memory().cache_bytes));
    assert!(check_gets(&store, 1) < 400);
    store.drop_tables_within(b"0").expect("there is space");
    let with_filter = store.memory().cache_bytes;
    store.0.delete_unused();
    assert!(store.memory().cache_bytes + 60_000 < with_filter);
}

#[test]
fn filters_are_whole_only_while_all_fit_into_a_large_cache() {
    let (_directory, store) = open(LARGE);
    write_even_keys(&store);
    let one_table = store.0.tables().totals;
    let is_whole = |tables, options| {
        let totals = (1..tables).fold(one_table, |sum, _| sum + one_table);
        totals.sizes(&options).has_whole_filter
    };
    assert!(is_whole(60, LARGE));
    assert!(!is_whole(70, LARGE));
    assert!(!is_whole(1, EngineOptions { cache_bytes: ByteSize(63 << 20), ..LARGE }));
}

#[test]
fn get_with_a_smaller_cache_does_not_read_a_whole_filter() {
    let (directory, store) = open(LARGE);
    write_even_keys(&store);
    drop(store);
    let options = EngineOptions { cache_bytes: ByteSize(0), ..LARGE };
    let store = EngineStore::open(directory.path(), options).expect("an intact store");
    for first in [0, 1] {
        assert!(check_gets(&store, first) < 20_000);
    }
    assert_eq!(store.memory().cache_bytes, 0);
}

#[test]
fn damaged_whole_filter_hides_no_row() {
    let (directory, store) = open(LARGE);
    write_even_keys(&store);
    let table = Arc::clone(store.0.tables().iter().next().expect("a table"));
    let path = table.path.to_path_buf();
    let offset = *table.regions.filter.expect("a filter").offset() as usize;
    drop((table, store));
    let mut bytes = std::fs::read(&path).expect("a table");
    bytes[offset + 1_000..][..50_000].fill(0);
    std::fs::write(&path, bytes).expect("a writable file");
    let store = EngineStore::open(directory.path(), LARGE).expect("the rows are intact");
    check_gets(&store, 0);
    assert_matches!(store.verify(&mut crate::verify::Silent), Err(StoreError::Damaged(_)));
}
