//! Counts the bytes of each database, and applies the evictions of caches.

use super::EntryError;
use super::entry_applier::EntryApplier;
use super::write::{Write, bytes_of};
use flotilla_protocol::databases::DatabaseStep;
use flotilla_protocol::watch::ChangeKind;
use flotilla_storage::store::{StateStore, StoreError};
use flotilla_types::{Key, KeyHead, Stored, Version, planted_bug};

impl<S: StateStore> EntryApplier<'_, S> {
    /// Pages count for their head, so they follow it into another database or shard. Call this
    /// before the overlay has the write.
    #[inline]
    pub(super) fn tally_write(
        &mut self,
        key: &Key,
        before: Option<KeyHead>,
        after: Option<&Stored>,
    ) -> Result<(), StoreError> {
        if self.loaded.state.tally.is_none() || key.space().is_internal() {
            return Ok(());
        }
        let old = match before {
            Some(head) if head.tag.has_pages => {
                self.find_with_head(key)?.map_or(0, |old| old.usage(key))
            }
            _ => bytes_of(key, before),
        };
        let new = after.map_or(0, |new| new.usage(key));
        let tally = self.loaded.state.tally.as_mut().expect("checked above");
        let bytes = &mut tally.bytes[key.space().index()];
        *bytes = bytes.wrapping_add(new).wrapping_sub(old);
        Ok(())
    }

    pub(crate) fn apply_database_step(&mut self, step: DatabaseStep) -> Result<(), EntryError> {
        let tally = self.loaded.state.begin_tally();
        match step {
            DatabaseStep::Fence(epoch) => tally.fence = tally.fence.max(epoch),
            DatabaseStep::Count(earlier) if !tally.is_counted => {
                tally.bytes = std::array::from_fn(|at| tally.bytes[at].wrapping_add(earlier[at]));
                tally.is_counted = true;
            }
            DatabaseStep::Evict { epoch, keys } if epoch >= tally.fence => {
                for (key, version) in keys {
                    self.evict(key, version)?;
                }
            }
            DatabaseStep::Count(_) | DatabaseStep::Evict { .. } => {}
        }
        Ok(())
    }

    fn evict(&mut self, key: Key, mut seen: Version) -> Result<(), EntryError> {
        if key.space().is_internal() || self.refusal_of_write([&key], None).is_some() {
            return Ok(());
        }
        let Some(old) = self.find_with_head(&key)? else { return Ok(()) };
        planted_bug!(self.faults, EvictionIgnoresVersion, seen = old.head.version);
        if old.head.version != seen {
            return Ok(());
        }
        self.loaded.state.begin_tally().evicted_keys[key.space().index()] += 1;
        self.write(Write {
            key,
            before: Some(old.head),
            after: None,
            version: Version(self.loaded.state.version.0 + 1),
            has_expired: old.head.is_expired(self.loaded.state.clock),
            kind: ChangeKind::Evict,
            garbage: old.pages(),
        })
    }

    /// Like `find`, and loads the value if it is a head with pages.
    fn find_with_head(&mut self, key: &Key) -> Result<Option<Stored>, StoreError> {
        let mut found = self.find(key)?;
        if let Some(stored) = found.as_mut().filter(|stored| stored.head.tag.has_pages) {
            self.load(key, stored)?;
        }
        Ok(found)
    }
}
