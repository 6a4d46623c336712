//! Removes expired fields (decision 73).
//!
//! A field expires by a write of its hash. A command that would see an expired field makes that
//! write first, even if it only reads. So no node with an earlier time can show the field again.

use super::deadlines::{self, BY_DEADLINE, INDEX};
use super::{FIELDS, Hash};
use crate::tree::gather;
use crate::{Context, Event, Stop};
use bytes::Bytes;
use flotilla_types::{FieldTimes, Key, Timestamp};

impl Hash {
    /// Removes the expired fields first. An absent key gives an empty hash.
    pub(crate) fn open_or_new(cx: &mut Context, key: &Key) -> Result<Hash, Stop> {
        let hash = Hash::open_as_stored(cx, key)?;
        if hash.has_expired_fields(cx) { hash.expire(cx) } else { Ok(hash) }
    }

    /// For a command that only reads these fields. It needs no write while others expire.
    pub(crate) fn open_to_read(
        cx: &mut Context,
        key: &Key,
        fields: &[Bytes],
    ) -> Result<Hash, Stop> {
        let hash = Hash::open_as_stored(cx, key)?;
        if !hash.has_expired_fields(cx) {
            return Ok(hash);
        }
        let earliest =
            gather(fields, |field| hash.deadline(cx, field))?.into_iter().flatten().min();
        let is_affected = earliest.is_some_and(|deadline| deadline <= cx.time_of(key));
        if is_affected { hash.expire(cx) } else { Ok(hash) }
    }

    /// One step of the background: removes the expired fields, or else frees more of their space.
    pub(crate) fn purge(cx: &mut Context, key: &Key) -> Result<(), Stop> {
        let mut hash = Hash::open_as_stored(cx, key)?;
        hash.0.hasten_purge();
        if hash.has_expired_fields(cx) {
            return hash.expire(cx).map(drop);
        }
        cx.expiring(|cx| hash.save(cx))
    }

    /// Describes the deadlines in the head. Call this before a changed hash is saved.
    pub(super) fn update_times(&mut self, cx: &mut Context) -> Result<(), Stop> {
        self.0.purge(cx, INDEX)?;
        let Some(last_rank) = self.0.len(BY_DEADLINE).checked_sub(1) else {
            self.0.set_metadata(Bytes::new());
            self.0.set_times(None);
            return Ok(());
        };
        let first = self.deadline_at(cx, 0)?;
        let end = match self.0.len(FIELDS) {
            0 => Some(self.deadline_at(cx, last_rank)?),
            _ => None,
        };
        let due = if self.0.has_stale_entries() { cx.time_of(self.0.key()) } else { first };
        self.0.set_metadata(Bytes::copy_from_slice(&deadlines::encode(first)));
        self.0.set_times(Some(FieldTimes::new(due, end)));
        Ok(())
    }

    fn has_expired_fields(&self, cx: &Context) -> bool {
        deadlines::decode(self.0.metadata()).is_some_and(|first| first <= cx.time_of(self.0.key()))
    }

    /// Saves the hash without its expired fields, and opens it again.
    fn expire(mut self, cx: &mut Context) -> Result<Hash, Stop> {
        let key = self.0.key().clone();
        let later = deadlines::encode(Timestamp(cx.time_of(&key).0 + 1));
        cx.expiring(|cx| {
            let count = self.0.rank(cx, BY_DEADLINE, &later)?;
            cx.notify(&key, Event::FIELDS_EXPIRED)?;
            if count == self.len() {
                cx.notify(&key, Event::DEL)?;
                return cx.delete(&key).map(drop);
            }
            self.remove_earliest(cx, count)?;
            self.save(cx)
        })?;
        Hash::open_as_stored(cx, &key)
    }

    fn deadline_at(&self, cx: &mut Context, rank: u64) -> Result<Timestamp, Stop> {
        self.decode(&self.0.keys(cx, BY_DEADLINE, rank..rank + 1)?.pop().unwrap_or_default())
    }
}
