//! Checks the structure of all trees in a store, for tests.

use super::Head;
use crate::MemoryStore;
use flotilla_types::page::{LEAF, entries, totals};
use flotilla_types::{Pages, ValueType};
use std::collections::BTreeSet;
use xxhash_rust::xxh3::xxh3_64;

/// Checks all that parents know of their children, and that exactly the reachable pages exist.
/// Returns the highest level.
pub fn check_rows(store: &MemoryStore) -> u8 {
    let mut unreached: BTreeSet<_> =
        store.rows().keys().filter(|key| Pages::of_key(key).is_some()).collect();
    let mut level_max = 0;
    for stored in store.rows().values().filter(|stored| stored.head.tag.has_pages) {
        let head = Head::decode(stored.head.tag, &stored.value).expect("a valid head");
        let paging = head.paging.expect("it has pages");
        let count = |tree: usize| head.roots.get(tree).map_or(0, |root| root.count);
        let (index, primary) = match stored.head.tag.value_type {
            ValueType::SortedSet => (1, 0),
            ValueType::Hash => (2, 1),
            _ => (3, 4),
        };
        assert!(count(index) >= count(primary));
        assert_eq!(head.stale.is_some(), count(index) > count(primary));
        let mut pending: Vec<_> = head.roots.iter().map(|root| (&root.page, root.level)).collect();
        while let Some((page, level)) = pending.pop() {
            level_max = level_max.max(level);
            assert!(level == 0 || page.len() <= store.limits.page_bytes);
            for entry in entries(page) {
                let Some(child) = entry.child() else {
                    assert!(level <= LEAF);
                    continue;
                };
                let key = paging.pages.key(child.number);
                assert!(unreached.remove(&key), "{child:?} is missing, or has two parents");
                let page = &store.rows()[&key].value;
                let totals = totals(page);
                assert!(child.number < paging.next_number);
                assert_eq!(child.checksum, xxh3_64(page));
                assert_eq!((child.count, page.len()), (totals.count, totals.end));
                assert_eq!(child.bytes, totals.bytes_below + page.len() as u64);
                let first = entries(page).next().expect("no page is empty");
                assert!(first.key.starts_with(entry.key));
                assert_eq!(entry.is_prefix, first.is_prefix || first.key != entry.key);
                pending.push((page, level - 1));
            }
        }
    }
    assert_eq!(unreached, BTreeSet::new());
    level_max
}
