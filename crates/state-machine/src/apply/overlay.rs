//! The keys whose latest write is not in the store yet.
//!
//! A job has an overlay on top of the store. The draft of a transaction has its own on top of the
//! job's, because its writes may never take effect.

#![expect(clippy::disallowed_types, reason = "nothing depends on the order of the hash map")]

use flotilla_types::{Key, Stored};
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// An empty overlay keeps its memory for this many keys.
const KEPT_KEYS_MAX: usize = 256;

/// The latest state of each written key. `None` is a deleted key.
#[derive(Debug, Default)]
pub(crate) struct Overlay(HashMap<Key, Option<Stored>, BuildHasherDefault<KeyHasher>>);

#[derive(Default)]
struct KeyHasher(u64);

impl Hasher for KeyHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        self.0 = xxh3_64_with_seed(bytes, self.0);
    }

    /// The space of the key.
    fn write_u8(&mut self, space: u8) {
        self.0 = space.into();
    }

    /// The hash of its bytes already depends on their number.
    fn write_usize(&mut self, _length: usize) {}
}

impl Overlay {
    /// `None` if the key was not written.
    pub(crate) fn get(&self, key: &Key) -> Option<&Option<Stored>> {
        self.0.get(key)
    }

    /// Replaces an earlier write of the key.
    pub(crate) fn set(&mut self, key: Key, state: Option<Stored>) {
        self.0.insert(key, state);
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
        self.0.shrink_to(KEPT_KEYS_MAX);
    }
}
