//! Stands in for `homes` at format level 4: a key is hot if several writes over several shards use
//! it at once on this node. These writes go to one executor, where they share commits.

use crate::Service;
use flotilla_types::{Feature, Instant, Key};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Two writes often meet by chance.
const RIVALS_MIN: usize = 2;
const HOT_TIME: Duration = Duration::from_secs(2);
/// Later keys of a write are ignored.
const WRITE_KEYS_MAX: usize = 64;
const HOT_KEYS_MAX: usize = 1024;

#[derive(Default)]
pub(crate) struct HotKeys(Mutex<Table>);

/// By the hashes of keys.
#[derive(Default)]
struct Table {
    running: BTreeMap<u64, usize>,
    routes: BTreeMap<u64, Route>,
    next_sweep: Instant,
}

/// The lowest of the hot keys that are used together, and until when that one is hot.
#[derive(Clone)]
struct Route {
    key: Key,
    until: Instant,
}

/// A write counts until this is dropped.
pub(crate) struct RunningWrite<'a> {
    route: Option<Route>,
    hashes: Vec<u64>,
    table: &'a HotKeys,
}

impl Service {
    /// `None` if the keys are in one shard, or the cluster has another format level.
    pub(crate) fn begin_write<I: Iterator<Item = Key>>(
        &self,
        keys: impl Fn() -> I,
    ) -> Option<RunningWrite<'_>> {
        if self.node.allows(Feature::Ages) || !self.node.allows(Feature::CallRoutes) {
            return None;
        }
        keys().nth(1)?;
        let slots = self.node.slots();
        let shards = || keys().take(WRITE_KEYS_MAX).map(|key| slots.shard_of(&key));
        let first = shards().next()?;
        if shards().all(|shard| shard == first) {
            return None;
        }
        Some(self.shared.hot_keys.begin(keys().take(WRITE_KEYS_MAX).collect(), self.node.now()))
    }
}

impl HotKeys {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().expect("no thread panics with this lock")
    }

    fn begin(&self, keys: BTreeSet<Key>, now: Instant) -> RunningWrite<'_> {
        let hash = |key: &Key| xxh3_64_with_seed(key.as_bytes(), key.space().number().into());
        let hashes: Vec<u64> = keys.iter().map(hash).collect();
        let Table { running, routes, next_sweep } = &mut *self.lock();
        if now >= *next_sweep {
            *next_sweep = now + HOT_TIME / 4;
            routes.retain(|_, route| now < route.until);
        }
        let until = now + HOT_TIME;
        for (key, hash) in keys.iter().zip(&hashes) {
            let rivals = running.entry(*hash).or_default();
            if let Some(route) = routes.get_mut(hash) {
                if *rivals > 0 && route.key == *key {
                    route.until = until;
                }
            } else if *rivals >= RIVALS_MIN && routes.len() < HOT_KEYS_MAX {
                routes.insert(*hash, Route { key: key.unshared(), until });
            }
            *rivals += 1;
        }
        let known = hashes.iter().filter_map(|hash| routes.get(hash));
        let lowest = known.min_by_key(|route| route.rank()).cloned();
        RunningWrite { route: lowest, hashes, table: self }
    }
}

impl RunningWrite<'_> {
    pub(crate) fn route(&self) -> Option<&Key> {
        self.route.as_ref().map(|route| &route.key)
    }

    /// Its other hot keys take the same route. If that shard stops, they soon leave it.
    pub(crate) fn note_success(&self) {
        let Some(lowest) = &self.route else { return };
        let routes = &mut self.table.lock().routes;
        for hash in &self.hashes {
            if let Some(route) = routes.get_mut(hash).filter(|route| lowest.rank() < route.rank()) {
                route.clone_from(lowest);
            }
        }
    }
}

impl Route {
    fn rank(&self) -> impl Ord {
        (&self.key, std::cmp::Reverse(self.until))
    }
}

impl Drop for RunningWrite<'_> {
    fn drop(&mut self) {
        let running = &mut self.table.lock().running;
        for hash in &self.hashes {
            let count = running.get_mut(hash).expect("this write is counted");
            *count -= 1;
            if *count == 0 {
                running.remove(hash);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_follow_the_lowest_key_while_that_is_hot() {
        let table = HotKeys::default();
        let begin = |keys: &str, now| {
            table.begin(keys.split(' ').map(|key| Key::new(key.to_owned()).unwrap()).collect(), now)
        };
        let writes =
            ["1 b a", "2 b a", "3 b a", "4 b", "5 c"].map(|keys| begin(keys, Instant::ZERO));
        let first_byte = |write: &RunningWrite| write.route().map(|key| key.as_bytes()[0]);
        assert_eq!(writes.each_ref().map(first_byte), [None, None, Some(b'a'), Some(b'b'), None]);
        writes[2].note_success();
        drop(writes);
        assert_eq!(first_byte(&begin("4 b", Instant::ZERO)), Some(b'a'));
        assert_eq!(begin("6 b a", Instant::ZERO + HOT_TIME).route(), None);
        let table = table.lock();
        assert!(table.running.is_empty() && table.routes.is_empty());
    }
}
