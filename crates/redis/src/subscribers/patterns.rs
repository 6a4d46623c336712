//! The patterns that have subscribers. A channel is compared with all of them, which can take long.
//! So that happens on a clone, outside the lock that connections and the node's loop need.

use bytes::Bytes;
use flotilla_api::redis::Pattern;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Clones share their memory until one of them changes.
#[derive(Clone, Default)]
pub(super) struct Patterns(Arc<BTreeMap<Bytes, Arc<Pattern>>>);

impl Patterns {
    pub(super) fn add(&mut self, name: &Bytes) {
        if !self.0.contains_key(name)
            && let Ok(pattern) = Pattern::parse(name)
        {
            Arc::make_mut(&mut self.0).insert(name.clone(), Arc::new(pattern));
        }
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        Arc::make_mut(&mut self.0).remove(name);
    }

    /// The names of the patterns that match the channel. No pattern matches a shard channel.
    pub(super) fn matching(&self, channel: &[u8], is_sharded: bool) -> Vec<Bytes> {
        if is_sharded {
            return Vec::new();
        }
        let matching = self.0.iter().filter(|(_, pattern)| pattern.matches(channel));
        matching.map(|(name, _)| name.clone()).collect()
    }

    /// The work of [`Patterns::matching`], as a number of deliveries that take about as long.
    pub(super) fn work_for(&self, channel: &[u8]) -> usize {
        self.0.len() * (1 + channel.len() / 32)
    }
}
