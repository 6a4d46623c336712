//! Finds the keys that other writers keep changing.
//!
//! A key whose check fails twice in a second is contended, until no other writer has changed it for
//! a second. Calls that take longer notice changes less often, so their time counts instead.

use flotilla_types::{Instant, Key, Version};
use std::collections::BTreeMap;
use std::time::Duration;

const QUIET_TIME: Duration = Duration::from_secs(1);
/// Calls with further keys still make progress: they reserve all their keys after some conflicts.
const KEYS_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Contention(BTreeMap<Key, Record>);

struct Record {
    /// Unless a change by another writer is noticed before.
    quiet_at: Instant,
    /// The last version that this executor has read or written.
    version: Option<Version>,
    is_contended: bool,
    is_awaited: bool,
}

impl Contention {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn is_contended(&self, key: &Key) -> bool {
        self.0.get(key).is_some_and(|record| record.is_contended)
    }

    /// `age` is that of the call.
    pub(super) fn note_conflict(
        &mut self,
        key: &Key,
        version: Option<Version>,
        age: Duration,
        now: Instant,
    ) {
        let is_known = self.0.contains_key(key);
        if is_known || self.0.len() < KEYS_MAX {
            let is_contended = is_known || age >= QUIET_TIME;
            let quiet_at = now + QUIET_TIME.max(2 * age);
            self.0.insert(
                key.unshared(),
                Record { quiet_at, version, is_contended, is_awaited: false },
            );
        }
    }

    pub(super) fn note_read(
        &mut self,
        key: &Key,
        version: Option<Version>,
        age: Duration,
        now: Instant,
    ) {
        if let Some(record) = self.0.get_mut(key).filter(|record| record.version != version) {
            record.quiet_at = now + QUIET_TIME.max(2 * age);
            record.version = version;
        }
    }

    pub(super) fn note_write(&mut self, key: &Key, version: Option<Version>) {
        if let Some(record) = self.0.get_mut(key) {
            record.version = version;
        }
    }

    /// A key stays contended while its reservation waits.
    pub(super) fn note_reserving<'a>(
        &mut self,
        keys: impl Iterator<Item = &'a Key>,
        is_waiting: bool,
    ) {
        for key in keys {
            if let Some(record) = self.0.get_mut(key) {
                record.is_awaited = is_waiting;
            }
        }
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, record| now < record.quiet_at || record.is_awaited);
    }
}
