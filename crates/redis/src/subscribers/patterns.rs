//! The patterns that have subscribers. A channel is compared with all of them, which can take long.
//! So that happens on a clone, outside the lock that connections and the node's loop need.

use super::feed::Feed;
use super::notification::NOTIFICATION_PREFIX;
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
    pub(super) fn matching(&self, channel: &[u8], is_sharded: bool, feed: Feed) -> Vec<Bytes> {
        if is_sharded {
            return Vec::new();
        }
        let matching = self.of_feed(feed).filter(|(_, pattern)| pattern.matches(channel));
        matching.map(|(name, _)| name.clone()).collect()
    }

    /// The work of [`Patterns::matching`], as a number of deliveries that take about as long.
    pub(super) fn work_for(&self, channel: &[u8], feed: Feed) -> usize {
        let count = if feed == Feed::Keys { self.of_feed(feed).count() } else { self.0.len() };
        count * (1 + channel.len() / 32)
    }

    fn of_feed(&self, feed: Feed) -> impl Iterator<Item = (&Bytes, &Arc<Pattern>)> {
        let prefix = if feed == Feed::Keys { NOTIFICATION_PREFIX } else { b"" };
        let from_prefix = self.0.range(Bytes::from_static(prefix)..);
        from_prefix.take_while(move |(name, _)| name.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_is_compared_only_with_patterns_that_get_events() {
        let mut patterns = Patterns::default();
        for name in ["*", "__key*", "chat:*"] {
            patterns.add(&name.into());
        }
        let channel = b"__keyevent@0__:set";
        assert_eq!(patterns.matching(channel, false, Feed::Keys), ["__key*"]);
        assert_eq!(patterns.work_for(channel, Feed::Keys), 1);
        assert_eq!(patterns.matching(channel, false, Feed::Messages), ["*", "__key*"]);
    }
}
