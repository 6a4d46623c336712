//! Lets a search of deadlines skip the part of its index that it has already read.
//!
//! An early deadline moves the search back. Without this, it would then read its way to the next
//! live row again, past a tombstone for each key whose deadline was renewed.

use flotilla_storage::store::layout;
use flotilla_types::Timestamp;
use std::ops::Range;

/// Invariant: the search has read every row with a time in this range.
#[derive(Debug, Default)]
pub(super) struct IndexGap(Option<Range<Timestamp>>);

impl IndexGap {
    /// Call this for each new row. The search had read all rows before the time `searched`.
    pub(super) fn note_added(&mut self, time: Timestamp, searched: Timestamp) {
        let next = Timestamp(time.0.saturating_add(1));
        match &mut self.0 {
            Some(gap) if gap.contains(&time) => gap.start = next,
            None if next < searched => self.0 = Some(next..searched),
            _ => {}
        }
    }

    /// Where a scan of the index with this prefix stops. Then call [`IndexGap::skip`].
    pub(super) fn end_of_scan(&self, prefix: &[u8]) -> Vec<u8> {
        match &self.0 {
            Some(gap) => [prefix, &gap.start.0.to_be_bytes()].concat(),
            None => layout::prefix_end(prefix),
        }
    }

    /// Returns the time at which the search continues.
    pub(super) fn skip(&mut self) -> Option<Timestamp> {
        self.0.take().map(|gap| gap.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_begins_after_the_latest_row_that_was_added_to_it() {
        let mut gap = IndexGap::default();
        for (time, searched) in [(200, 100), (10, 100), (30, 10), (5, 10), (100, 5)] {
            gap.note_added(Timestamp(time), Timestamp(searched));
        }
        assert_eq!(gap.end_of_scan(b""), 31u64.to_be_bytes());
        assert_eq!([gap.skip(), gap.skip()], [Some(Timestamp(100)), None]);
    }
}
