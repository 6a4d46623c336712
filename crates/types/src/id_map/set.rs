//! An ordered set of ids.

use super::{Id, require_ascending};
use borsh::{BorshDeserialize, BorshSerialize};
use std::{fmt, io, slice, vec};

/// The ids are strictly ascending.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, BorshSerialize)]
pub struct IdSet<K>(Vec<K>);

impl<K: Id> IdSet<K> {
    pub const fn new() -> Self {
        IdSet(Vec::new())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, id: &K) -> bool {
        self.0.binary_search(id).is_ok()
    }

    /// Returns whether the id is new.
    pub fn insert(&mut self, id: K) -> bool {
        let Err(at) = self.0.binary_search(&id) else { return false };
        self.0.insert(at, id);
        true
    }

    /// Returns whether the set had the id.
    pub fn remove(&mut self, id: &K) -> bool {
        let Ok(at) = self.0.binary_search(id) else { return false };
        self.0.remove(at);
        true
    }

    pub fn retain(&mut self, keep: impl FnMut(&K) -> bool) {
        self.0.retain(keep);
    }

    /// Removes and returns the ids that match.
    pub fn extract_if(&mut self, mut matches: impl FnMut(&K) -> bool) -> impl Iterator<Item = K> {
        self.0.extract_if(.., move |id| matches(id))
    }

    pub fn clear(&mut self) {
        self.0.clear();
    }

    pub fn first(&self) -> Option<&K> {
        self.0.first()
    }

    pub fn iter(&self) -> slice::Iter<'_, K> {
        self.0.iter()
    }

    /// The ids that `other` lacks.
    pub fn difference(&self, other: &Self) -> impl Iterator<Item = &K> {
        self.iter().filter(|id| !other.contains(id))
    }

    pub fn is_subset(&self, other: &Self) -> bool {
        self.iter().all(|id| other.contains(id))
    }
}

impl<K> Default for IdSet<K> {
    fn default() -> Self {
        IdSet(Vec::new())
    }
}

impl<K: fmt::Debug> fmt::Debug for IdSet<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(&self.0).finish()
    }
}

impl<K: Id> Extend<K> for IdSet<K> {
    fn extend<I: IntoIterator<Item = K>>(&mut self, ids: I) {
        for id in ids {
            self.insert(id);
        }
    }
}

impl<'a, K: Id + Copy> Extend<&'a K> for IdSet<K> {
    fn extend<I: IntoIterator<Item = &'a K>>(&mut self, ids: I) {
        self.extend(ids.into_iter().copied());
    }
}

impl<K: Id> FromIterator<K> for IdSet<K> {
    fn from_iter<I: IntoIterator<Item = K>>(ids: I) -> Self {
        let mut set = IdSet::new();
        set.extend(ids);
        set
    }
}

impl<K: Id, const N: usize> From<[K; N]> for IdSet<K> {
    fn from(ids: [K; N]) -> Self {
        IdSet::from_iter(ids)
    }
}

impl<K: Id + BorshDeserialize> BorshDeserialize for IdSet<K> {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let set = IdSet(Vec::deserialize_reader(reader)?);
        require_ascending(set.iter())?;
        Ok(set)
    }
}

impl<K> IntoIterator for IdSet<K> {
    type Item = K;
    type IntoIter = vec::IntoIter<K>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'a, K> IntoIterator for &'a IdSet<K> {
    type Item = &'a K;
    type IntoIter = slice::Iter<'a, K>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}
