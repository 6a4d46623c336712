//! The keys whose latest write is not in the store yet.
//!
//! A job has an overlay on top of the store. The draft of a transaction has its own on top of the
//! job's, because its writes may never take effect.

use flotilla_types::{Key, Stored};
use std::collections::BTreeMap;

/// The latest state of each written key. `None` is a deleted key.
#[derive(Debug, Default)]
pub(crate) struct Overlay(BTreeMap<Key, Option<Stored>>);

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
    }
}
