//! The rows for a run: those of the local replicas, and those that the executor has committed or
//! fetched in the last second. The newer one counts. A wrong choice costs only a conflict.

use crate::fetch::{Fetched, row_bytes, unshared};
use bytes::Bytes;
use flotilla_commands::{Found, LocalRow};
use flotilla_types::{Instant, Key, Stored, Version};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

const KEEP_TIME: Duration = Duration::from_secs(1);
/// A healthy follower has applied a commit after this time.
const FOLLOWER_LAG: Duration = Duration::from_millis(250);

/// Fetched rows stay in the cache while a call has their pin, so that its next run finds them.
#[derive(Clone, Default)]
pub(super) struct CachePin(Arc<()>);

/// The second thread shares it.
#[derive(Clone)]
pub(super) struct Cache(Arc<Mutex<Content>>);

struct Content {
    rows: BTreeMap<Key, Cached>,
    bytes: usize,
    /// Only rows with a pin may exceed it.
    bytes_max: usize,
    /// The time of the last tick.
    now: Instant,
}

struct Cached {
    stored: Option<Stored>,
    /// The last version that the key is known to have had, also if it is absent now.
    version: Version,
    since: Instant,
    pin: Weak<()>,
}

impl Cache {
    pub(super) fn new(bytes_max: usize) -> Cache {
        let content = Content { rows: BTreeMap::new(), bytes: 0, bytes_max, now: Instant::ZERO };
        Cache(Arc::new(Mutex::new(content)))
    }

    pub(super) fn bytes(&self) -> usize {
        self.lock().bytes
    }

    /// Drops the rows without a pin if the cache is full. Returns the bytes beyond its limit.
    pub(super) fn make_room(&self) -> usize {
        let mut content = self.lock();
        if content.bytes > content.bytes_max {
            content.evict(|_| true);
        }
        content.bytes.saturating_sub(content.bytes_max)
    }

    /// The bytes that the rows need beyond those that they replace.
    pub(super) fn growth_by(&self, fetched: &Fetched) -> usize {
        let content = self.lock();
        let old_bytes = |key| Some(row_bytes(key, content.rows.get(key)?.stored.as_ref()));
        fetched.bytes.saturating_sub(fetched.rows.keys().filter_map(old_bytes).sum())
    }

    /// The keys that it has with another version.
    pub(super) fn outdated_by(&self, fetched: &Fetched) -> Vec<Key> {
        let content = self.lock();
        let version = |row: &Option<Stored>| row.as_ref().map(|stored| stored.head.version);
        let differs = |key, row| {
            content.rows.get(key).is_some_and(|own| version(&own.stored) != version(row))
        };
        fetched
            .rows
            .iter()
            .filter(|(key, row)| differs(*key, row))
            .map(|(key, _)| key.clone())
            .collect()
    }

    pub(super) fn add_fetched(&self, fetched: Fetched, now: Instant) -> CachePin {
        let pin = CachePin::default();
        let mut content = self.lock();
        for (key, stored) in fetched.rows {
            let version = stored.as_ref().map_or(Version(0), |stored| stored.head.version);
            content
                .insert(&key, Cached { stored, version, since: now, pin: Arc::downgrade(&pin.0) });
        }
        pin
    }

    /// `version` is the new one of a put, or the one that a delete has removed.
    pub(super) fn add_committed(
        &self,
        key: &Key,
        stored: Option<Stored>,
        version: Version,
        now: Instant,
    ) {
        let mut content = self.lock();
        if content.bytes + row_bytes(key, stored.as_ref()) > content.bytes_max {
            return content.remove(key);
        }
        let stored = stored.map(unshared);
        content.insert(key, Cached { stored, version, since: now, pin: Weak::new() });
    }

    /// The newer one of the cached and the local row.
    pub(super) fn choose(&self, key: &Key, local: Option<LocalRow>) -> Found {
        let content = self.lock();
        let cached = content.rows.get(key);
        let Some(local) = local else {
            return cached.map_or(Found::Unknown, |cached| cached.stored.clone().into());
        };
        let stored = match cached {
            Some(cached) if cached.is_newer(&local, content.now) => cached.stored.clone(),
            _ => local.stored,
        };
        stored.filter(|stored| !stored.head.is_expired(local.clock)).into()
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.lock().rows.contains_key(key)
    }

    pub(super) fn value(&self, key: &Key) -> Option<Bytes> {
        Some(self.lock().rows.get(key)?.stored.as_ref()?.value.clone())
    }

    pub(super) fn remove(&self, key: &Key) {
        self.lock().remove(key);
    }

    /// A cache that is filling up keeps only the rows that followers may still lack.
    pub(super) fn age(&self, now: Instant) {
        let mut content = self.lock();
        let time = if content.bytes > content.bytes_max / 2 { FOLLOWER_LAG } else { KEEP_TIME };
        content.now = now;
        content.evict(|cached| now - cached.since >= time);
    }

    fn lock(&self) -> MutexGuard<'_, Content> {
        self.0.lock().expect("no holder of the cache panics")
    }
}

impl Content {
    fn insert(&mut self, key: &Key, mut new: Cached) {
        self.bytes += row_bytes(key, new.stored.as_ref());
        let Some(old) = self.rows.get_mut(key) else {
            self.rows.insert(key.unshared(), new);
            return;
        };
        self.bytes -= row_bytes(key, old.stored.as_ref());
        if new.stored.is_none() {
            new.version = new.version.max(old.version);
        }
        *old = new;
    }

    fn remove(&mut self, key: &Key) {
        if let Some(old) = self.rows.remove(key) {
            self.bytes -= row_bytes(key, old.stored.as_ref());
        }
    }

    fn evict(&mut self, is_old: impl Fn(&Cached) -> bool) {
        for (key, old) in self.rows.extract_if(.., |_, row| is_old(row) && !row.is_pinned()) {
            self.bytes -= row_bytes(&key, old.stored.as_ref());
        }
    }
}

impl Cached {
    fn is_pinned(&self) -> bool {
        self.pin.strong_count() > 0
    }

    /// An absent key has no version to compare. A row that was just fetched then wins, so calls
    /// make progress however far the replica is behind.
    fn is_newer(&self, local: &LocalRow, now: Instant) -> bool {
        match (&self.stored, &local.stored) {
            (Some(_), Some(stored)) => self.version > stored.head.version,
            _ if self.is_pinned() => true,
            (_, Some(stored)) => self.version >= stored.head.version,
            // A prepared transaction raises the shard's version before it writes its rows.
            (_, None) => self.version > local.version || now - self.since < FOLLOWER_LAG,
        }
    }
}
