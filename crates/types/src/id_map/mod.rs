//! Ordered maps and sets of ids, in a sorted `Vec` (decision 61).
//!
//! They have the order, the `Debug` text and the borsh bytes of `BTreeMap` and `BTreeSet`, but need
//! far less code. An insert or a removal takes linear time, except at the end. So their keys are
//! [`Id`]s, of which no client can create more.

mod set;
#[cfg(test)]
mod tests;

pub use set::IdSet;

use crate::{GroupId, NodeId, ReplicaId, ReplicaKey, ShardId};
use borsh::{BorshDeserialize, BorshSerialize};
use std::ops::Index;
use std::{fmt, io, mem, slice, vec};

/// A key whose number is bounded by the number of nodes, shards or replicas, or by a small
/// constant.
pub trait Id: Ord {}

impl Id for NodeId {}
impl Id for GroupId {}
impl Id for ShardId {}
impl Id for ReplicaId {}
impl Id for ReplicaKey {}
/// A generation of the rows of a replica.
impl Id for (ReplicaKey, u32) {}
impl<T: Id> Id for &T {}
impl<A: Id, B: Id> Id for (A, B) {}

/// The keys are strictly ascending.
#[derive(Clone, PartialEq, Eq, BorshSerialize)]
pub struct IdMap<K, V>(Vec<(K, V)>);

/// The place of a key, which may be absent.
pub struct Entry<'a, K, V> {
    map: &'a mut IdMap<K, V>,
    key: K,
}

pub struct Iter<'a, K, V>(slice::Iter<'a, (K, V)>);

pub struct IterMut<'a, K, V>(slice::IterMut<'a, (K, V)>);

impl<K: Id, V> IdMap<K, V> {
    pub const fn new() -> Self {
        IdMap(Vec::new())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains_key(&self, key: &K) -> bool {
        self.search(key).is_ok()
    }

    pub fn get(&self, key: &K) -> Option<&V> {
        self.search(key).ok().map(|at| &self.0[at].1)
    }

    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.search(key).ok().map(|at| &mut self.0[at].1)
    }

    /// Returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        // Most maps are filled in ascending order.
        let is_last = self.0.last().is_none_or(|(last, _)| *last < key);
        let place = if is_last { Err(self.len()) } else { self.search(&key) };
        match place {
            Ok(at) => Some(mem::replace(&mut self.0[at].1, value)),
            Err(at) => {
                self.0.insert(at, (key, value));
                None
            }
        }
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { map: self, key }
    }

    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.search(key).ok().map(|at| self.0.remove(at).1)
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.0.retain_mut(|(key, value)| keep(key, value));
    }

    /// Removes and returns the entries that match.
    pub fn extract_if(
        &mut self,
        mut matches: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)> {
        self.0.extract_if(.., move |(key, value)| matches(key, value))
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter(self.0.iter())
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut(self.0.iter_mut())
    }

    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + ExactSizeIterator + Clone {
        self.0.iter().map(|(key, _)| key)
    }

    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + ExactSizeIterator + Clone {
        self.0.iter().map(|(_, value)| value)
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.0.iter_mut().map(|(_, value)| value)
    }

    pub fn into_keys(self) -> impl Iterator<Item = K> {
        self.0.into_iter().map(|(key, _)| key)
    }

    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.0.into_iter().map(|(_, value)| value)
    }

    fn search(&self, key: &K) -> Result<usize, usize> {
        self.0.binary_search_by(|(other, _)| other.cmp(key))
    }
}

impl<'a, K: Id, V> Entry<'a, K, V> {
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        let at = self.map.search(&self.key).unwrap_or_else(|at| {
            self.map.0.insert(at, (self.key, create()));
            at
        });
        &mut self.map.0[at].1
    }

    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        IdMap(Vec::new())
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for IdMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(Iter(self.0.iter())).finish()
    }
}

impl<K: Id, V> Index<&K> for IdMap<K, V> {
    type Output = V;

    #[track_caller]
    fn index(&self, key: &K) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Id, V> Extend<(K, V)> for IdMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<'a, K: Id + Copy, V: Copy> Extend<(&'a K, &'a V)> for IdMap<K, V> {
    fn extend<I: IntoIterator<Item = (&'a K, &'a V)>>(&mut self, entries: I) {
        self.extend(entries.into_iter().map(|(key, value)| (*key, *value)));
    }
}

impl<K: Id, V> FromIterator<(K, V)> for IdMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = IdMap::new();
        map.extend(entries);
        map
    }
}

impl<K: Id, V, const N: usize> From<[(K, V); N]> for IdMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        IdMap::from_iter(entries)
    }
}

impl<K: Id + BorshDeserialize, V: BorshDeserialize> BorshDeserialize for IdMap<K, V> {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let map = IdMap(Vec::deserialize_reader(reader)?);
        require_ascending(map.keys())?;
        Ok(map)
    }
}

/// Each value has only one encoding, because replicas compare hashes.
fn require_ascending<K: Ord>(keys: impl Iterator<Item = K>) -> io::Result<()> {
    if keys.is_sorted_by(|a, b| a < b) {
        return Ok(());
    }
    Err(io::Error::new(io::ErrorKind::InvalidData, "the keys are not in ascending order"))
}

impl<K, V> IntoIterator for IdMap<K, V> {
    type Item = (K, V);
    type IntoIter = vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, K: Id, V> IntoIterator for &'a IdMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K: Id, V> IntoIterator for &'a mut IdMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Iter(self.0.clone())
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(key, value)| (key, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        self.0.next_back().map(|(key, value)| (key, value))
    }
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next().map(|(key, value)| (&*key, value))
    }
}
