//! The cursors of `FT.AGGREGATE` on this node. A cursor keeps no view and no rows: only its words,
//! and the place of its last row.

use bytes::Bytes;
use flotilla_search::aggregate::{Bookmark, CursorOptions};
use flotilla_types::Instant;
use flotilla_types::index::IndexId;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};

/// As in Redis.
const CURSORS_OF_AN_INDEX_MAX: usize = 128;
const BYTES_MAX: usize = 8 << 20;
/// The memory of a cursor and of a word, besides their content.
const CURSOR_BYTES: usize = 256;
const WORD_BYTES: usize = 64;

#[derive(Default)]
pub(crate) struct Cursors(Mutex<BTreeMap<(IndexId, u64), (Cursor, Instant)>>);

#[derive(Clone)]
pub(super) struct Cursor {
    /// Those of `FT.AGGREGATE` after the index.
    pub(super) words: Vec<Bytes>,
    pub(super) options: CursorOptions,
    pub(super) bookmark: Bookmark,
}

impl Cursor {
    fn bytes(&self) -> usize {
        let word_bytes: usize = self.words.iter().map(|word| WORD_BYTES + word.len()).sum();
        CURSOR_BYTES + word_bytes + self.bookmark.bytes()
    }
}

impl Cursors {
    /// A read leaves it in place until it has succeeded, so that the client can repeat it.
    pub(super) fn get(&self, index: IndexId, id: u64, now: Instant) -> Option<Cursor> {
        self.lock(now).get(&(index, id)).map(|(cursor, _)| cursor.clone())
    }

    /// Replaces the cursor with this id. The error names the limit that it would exceed.
    pub(super) fn set(
        &self,
        index: IndexId,
        id: u64,
        cursor: Cursor,
        now: Instant,
    ) -> Result<(), String> {
        let mut all = self.lock(now);
        let others = || all.iter().filter(|(key, _)| **key != (index, id));
        if others().filter(|((own, _), _)| *own == index).count() >= CURSORS_OF_AN_INDEX_MAX {
            return Err(format!(
                "the index has reached its limit of {CURSORS_OF_AN_INDEX_MAX} cursors"
            ));
        }
        if others().map(|(_, (own, _))| own.bytes()).sum::<usize>() + cursor.bytes() > BYTES_MAX {
            return Err(format!(
                "the cursors of this node have reached their limit of {BYTES_MAX} bytes"
            ));
        }
        let end = now + cursor.options.idle_max;
        all.insert((index, id), (cursor, end));
        Ok(())
    }

    /// Returns whether it existed.
    pub(super) fn remove(&self, index: IndexId, id: u64, now: Instant) -> bool {
        self.lock(now).remove(&(index, id)).is_some()
    }

    /// Without those that were idle for too long.
    fn lock(&self, now: Instant) -> MutexGuard<'_, BTreeMap<(IndexId, u64), (Cursor, Instant)>> {
        let mut all = self.0.lock().expect("no holder of this lock panics");
        all.retain(|_, (_, end)| now < *end);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn limits_hold_until_cursors_end_or_stay_idle() {
        let (cursors, start) = (Cursors::default(), Instant::ZERO);
        let options = CursorOptions { rows: 1, idle_max: Duration::from_secs(1) };
        let cursor = |bytes| Cursor {
            words: vec![vec![0; bytes].into()],
            options,
            bookmark: Bookmark::default(),
        };
        let set = |index, id, bytes, now| cursors.set(IndexId(index), id, cursor(bytes), now);
        (0..128).for_each(|id| set(1, id, 1, start).unwrap());
        assert!(set(1, 128, 1, start).unwrap_err().contains("128 cursors"));
        assert_eq!((set(1, 127, 1, start), set(2, 0, 5 << 20, start)), (Ok(()), Ok(())));
        assert!(set(2, 1, 5 << 20, start).unwrap_err().contains("bytes"));
        assert!(
            cursors.remove(IndexId(1), 0, start) && cursors.get(IndexId(2), 1, start).is_none()
        );
        assert_eq!(set(1, 128, 1, start), Ok(()));
        assert!(cursors.get(IndexId(1), 1, start + options.idle_max).is_none());
    }
}
