//! Compares trees with a `Vec` and a `BTreeMap`, with pages of 64 bytes.

use super::*;
use crate::testing::check_rows;
use crate::{CallLimits, MemoryStore};
use flotilla_types::Rng;
use std::collections::{BTreeMap, BTreeSet};

const TREE: Tree = Tree(0);

pub(crate) fn tiny_store() -> MemoryStore {
    MemoryStore::new(CallLimits {
        page_bytes: 64,
        small_items_max: 4,
        freed_items_max: 2,
        ..CallLimits::default()
    })
}

fn change<T>(
    store: &mut MemoryStore,
    body: impl FnOnce(&mut Context, &mut Collection) -> Result<T, Stop>,
) -> T {
    let key = Key::new(Bytes::from("k")).unwrap();
    let result = store.with(|cx| {
        let mut collection = Collection::open_or_new(cx, &key, ValueType::Stream)?;
        let result = body(cx, &mut collection)?;
        collection.save(cx)?;
        Ok(result)
    });
    result.unwrap()
}

/// Some are larger than a page, and many have a long prefix in common.
fn random_bytes(rng: &mut Rng) -> Bytes {
    let mut bytes = vec![1; *rng.pick(&[0, 0, 0, 0, 3, 6, 70]).unwrap()];
    bytes.extend((0..rng.below(5)).map(|_| rng.pick(&[0, 1, 255]).unwrap()));
    bytes.into()
}

fn random_range(rng: &mut Rng, length: usize) -> Range<usize> {
    let length = length as u64;
    let count = if rng.chance(1, 25) { rng.between(0, length) } else { rng.below(4).min(length) };
    let starts = [0, length - count, rng.between(0, length - count)];
    let start = *rng.pick(&starts).unwrap() as usize;
    start..start + count as usize
}

fn ranks(range: &Range<usize>) -> Range<u64> {
    range.start as u64..range.end as u64
}

#[test]
fn splices_match_a_vec() {
    let mut level_max = 0;
    for seed in 0..8 {
        let rng = &mut Rng::new(seed);
        let mut store = tiny_store();
        let mut model: Vec<Bytes> = Vec::new();
        for _ in 0..150 {
            change(&mut store, |cx, collection| {
                for _ in 0..rng.between(1, 3) {
                    let range = random_range(rng, model.len());
                    let count = *rng.pick(&[0, 0, 0, 1, 1, 2, 30]).unwrap();
                    let added: Vec<_> = (0..count).map(|_| random_bytes(rng)).collect();
                    if rng.chance(1, 100) {
                        collection.trim(cx, TREE, ranks(&range))?;
                        model = model[range].to_vec();
                    } else {
                        collection.splice(
                            cx,
                            TREE,
                            ranks(&range),
                            added.iter().map(|value| ("", value)),
                        )?;
                        model.splice(range, added);
                    }
                }
                let range = random_range(rng, model.len());
                let items = collection.items(cx, TREE, ranks(&range))?;
                assert!(items.iter().map(|item| &item.value).eq(&model[range]), "seed {seed}");
                let mut expected = model.iter().rev();
                let mut batches = Batches::new(0..collection.len(TREE), Direction::Backward);
                while let Some(batch) =
                    batches.next(cx, |cx, ranks| collection.items(cx, TREE, ranks))?
                {
                    for item in batch.iter().rev() {
                        assert_eq!(Some(&item.value), expected.next(), "seed {seed}");
                    }
                }
                assert_eq!(expected.next(), None);
                Ok(())
            });
            level_max = level_max.max(check_rows(&store));
        }
    }
    assert!(level_max >= 5);
}

#[test]
fn two_sorted_trees_match_two_maps() {
    for seed in 0..4 {
        let rng = &mut Rng::new(seed);
        let mut store = tiny_store();
        let mut models = [BTreeMap::<Bytes, Bytes>::new(), BTreeMap::new()];
        for step in 0..200 {
            let tree = Tree(rng.below(2) as usize);
            let model = &mut models[tree.0];
            change(&mut store, |cx, collection| {
                for _ in 0..6 {
                    let key = random_bytes(rng);
                    assert_eq!(
                        collection.get(cx, tree, &key)?.as_ref(),
                        model.get(&key),
                        "seed {seed}"
                    );
                    assert_eq!(
                        collection.rank(cx, tree, &key)?,
                        model.range(..key.clone()).count() as u64
                    );
                    if step < 120 && rng.chance(5, 6) {
                        let value = random_bytes(rng);
                        assert_eq!(
                            collection.put(cx, tree, &key, &value)?,
                            model.insert(key, value).is_none()
                        );
                    } else {
                        let key = model.keys().find(|next| **next >= key).unwrap_or(&key).clone();
                        assert_eq!(
                            collection.remove(cx, tree, &key)?,
                            model.remove(&key).is_some()
                        );
                    }
                }
                assert!(collection.keys(cx, tree, 0..u64::MAX)?.iter().eq(model.keys()));
                Ok(())
            });
            check_rows(&store);
        }
    }
}

#[test]
fn searches_in_pages_with_many_entries_match_a_sorted_vec() {
    let rng = &mut Rng::new(0);
    let mut random_key = || [random_bytes(rng), random_bytes(rng)].concat();
    let keys: BTreeSet<_> = (0..3000).map(|_| random_key()).collect();
    let keys = Vec::from_iter(keys);
    let mut store = MemoryStore::new(CallLimits { page_bytes: 512, ..CallLimits::default() });
    change(&mut store, |cx, collection| {
        collection.splice(cx, TREE, 0..0, keys.iter().map(|key| (key, "")))?;
        for key in (0..3000).map(|_| random_key()).chain(keys.iter().cloned()) {
            let Position { rank, is_found, .. } = collection.find(cx, TREE, &key)?;
            let found = if is_found { Ok(rank as usize) } else { Err(rank as usize) };
            assert_eq!(found, keys.binary_search(&key), "{key:?}");
        }
        Ok(())
    });
    assert!(check_rows(&store) >= 3);
}

#[test]
fn scattered_removals_merge_pages() {
    let mut store = tiny_store();
    change(&mut store, |cx, collection| collection.splice(cx, TREE, 0..0, [("", "ab"); 1600]));
    assert!(store.rows().len() > 100);
    change(&mut store, |cx, collection| {
        gather(1..=100, |kept| collection.remove_range(cx, TREE, kept..kept + 15))
    });
    check_rows(&store);
    assert!(store.rows().len() < 50, "{}", store.rows().len());
}

#[test]
fn trim_to_few_items_takes_few_rows_and_keeps_the_rest_of_the_head() {
    let mut store = tiny_store();
    change(&mut store, |cx, collection| {
        collection.set_metadata("metadata".into());
        collection.push(cx, Tree(2), b"other", b"tree")?;
        collection.splice(cx, TREE, 0..0, [("", "ab"); 1600])
    });
    store.limits.memory_bytes_max = 10_000;
    change(&mut store, |cx, collection| collection.remove_range(cx, TREE, 0..1590));
    check_rows(&store);
    change(&mut store, |cx, collection| {
        assert_eq!(collection.len(TREE), 10);
        assert_eq!(collection.metadata(), "metadata");
        assert_eq!(collection.get(cx, Tree(2), b"other")?.unwrap(), "tree");
        Ok(())
    });
}
