use super::*;
use crate::Rng;
use std::collections::{BTreeMap, BTreeSet};

fn assert_same<T>(ours: &T, model: &(impl BorshSerialize + fmt::Debug))
where
    T: BorshSerialize + BorshDeserialize + PartialEq + fmt::Debug,
{
    assert_eq!(format!("{ours:?}"), format!("{model:?}"));
    let bytes = borsh::to_vec(model).unwrap();
    assert_eq!(borsh::to_vec(ours).unwrap(), bytes);
    assert_eq!(&borsh::from_slice::<T>(&bytes).unwrap(), ours);
}

#[test]
fn map_matches_btree_map() {
    let mut rng = Rng::new(1);
    let mut map = IdMap::new();
    let mut model = BTreeMap::new();
    for step in 0..2_000u64 {
        let [key, other] = [(); 2].map(|()| NodeId(rng.below(24)));
        match rng.below(12) {
            0..4 => assert_eq!(map.insert(key, step), model.insert(key, step)),
            4..7 => assert_eq!(map.entry(key).or_insert(step), model.entry(key).or_insert(step)),
            7..10 => assert_eq!(map.remove(&key), model.remove(&key)),
            10 => {
                map.retain(|id, _| *id < key);
                model.retain(|id, _| *id < key);
            }
            _ => {
                let more = [(key, 1), (other, 2), (key, 3)];
                map = map.into_iter().chain(more).collect();
                model = model.into_iter().chain(more).collect();
            }
        }
        assert_eq!(map.get(&other), model.get(&other));
        assert_same(&map, &model);
    }
}

#[test]
fn set_matches_btree_set() {
    let mut rng = Rng::new(1);
    let mut set = IdSet::new();
    let mut model = BTreeSet::new();
    for _ in 0..2_000 {
        let ids = [(); 3].map(|()| NodeId(rng.below(24)));
        assert_eq!(set.insert(ids[0]), model.insert(ids[0]));
        assert_eq!(set.remove(&ids[1]), model.remove(&ids[1]));
        assert!(set.difference(&ids.into()).eq(model.difference(&ids.into())));
        let pair = [ids[0], ids[2]];
        assert_eq!(IdSet::from(pair).is_subset(&set), BTreeSet::from(pair).is_subset(&model));
        assert_same(&set, &model);
    }
}

#[test]
fn unsorted_and_repeated_keys_are_refused() {
    for (ids, is_valid) in [([1, 2], true), ([2, 1], false), ([1, 1], false)] {
        let bytes = borsh::to_vec(&ids.map(NodeId).to_vec()).unwrap();
        assert_eq!(borsh::from_slice::<IdSet<NodeId>>(&bytes).is_ok(), is_valid);
        assert_eq!(borsh::from_slice::<IdMap<NodeId, ()>>(&bytes).is_ok(), is_valid);
    }
}
