//! The memory of the remembered lengths. `faults` compares them with a model.

use super::*;

/// Writes plain strings, and returns how many of their lengths the store then has.
fn count_remembered(store: &EngineStore, numbers: std::ops::Range<u64>) -> usize {
    let length_of = |number| (number % 7) as u16;
    let row = |number| RowWrite {
        key: head_of(1, number),
        value: Some(vec![0; 13 + usize::from(length_of(number))].into()),
    };
    store.write_sorted(&mut numbers.clone().map(row)).expect("there is space");
    let mut count = 0;
    for number in numbers {
        let Some(length) = store.plain_length(&head_of(1, number)) else { continue };
        assert_eq!(length, length_of(number));
        count += 1;
    }
    count
}

#[test]
fn lengths_grow_with_their_keys_up_to_an_eighth_of_the_cache() {
    const SLOTS_MAX: u64 = 1 << 16;
    let (_directory, store) = open(with_tables(1 << 20));
    assert_eq!(store.memory().cache_bytes, 0);
    assert!(count_remembered(&store, 0..10_000) > 9_800);
    assert!(store.memory().cache_bytes < 10_000 * 48);
    count_remembered(&store, 10_000..2 * SLOTS_MAX);
    // New keys replace old ones.
    assert!(count_remembered(&store, 2 * SLOTS_MAX..2 * SLOTS_MAX + 1_000) > 950);
    assert_eq!(store.memory().cache_bytes, store.0.options.cache_bytes.0 / 8);
}

#[test]
fn store_without_a_cache_remembers_no_length() {
    let (_directory, store) =
        open(EngineOptions { cache_bytes: ByteSize(0), ..Default::default() });
    assert_eq!(count_remembered(&store, 0..100), 0);
}
