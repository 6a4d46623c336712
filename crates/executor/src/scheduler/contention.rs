//! Finds the keys that other writers keep changing.
//!
//! A key whose check fails twice in a second is contended, until no other writer has changed it for
//! a second.

use flotilla_types::{Instant, Key, Version};
use std::collections::BTreeMap;
use std::time::Duration;

const QUIET_TIME: Duration = Duration::from_secs(1);
/// Calls with further keys still make progress: they reserve all their keys after some conflicts.
const KEYS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Contention(BTreeMap<Key, Record>);

struct Record {
    /// When a change by another writer was last noticed.
    changed_at: Instant,
    /// The last version that this executor has read or written.
    version: Option<Version>,
    is_contended: bool,
}

impl Contention {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_contended(&self, key: &Key) -> bool {
        self.0.get(key).is_some_and(|record| record.is_contended)
    }

    pub(super) fn note_conflict(&mut self, key: &Key, version: Option<Version>, now: Instant) {
        let is_contended = self.0.contains_key(key);
        if is_contended || self.0.len() < KEYS_MAX {
            self.0.insert(key.unshared(), Record { changed_at: now, version, is_contended });
        }
    }

    pub(super) fn note_read(&mut self, key: &Key, version: Option<Version>, now: Instant) {
        if let Some(record) = self.0.get_mut(key).filter(|record| record.version != version) {
            record.changed_at = now;
            record.version = version;
        }
    }

    pub(super) fn note_write(&mut self, key: &Key, version: Option<Version>) {
        if let Some(record) = self.0.get_mut(key) {
            record.version = version;
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, record| now - record.changed_at < QUIET_TIME);
    }
}
