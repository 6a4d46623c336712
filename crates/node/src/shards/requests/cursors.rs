//! Positions of scans for Redis clients, whose cursors are numbers. The shard's leader keeps them,
//! so a scan can continue on any node.

use flotilla_protocol::transaction::CURSOR_BITS;
use flotilla_types::{GroupId, Key, Slots};
use std::collections::{BTreeMap, VecDeque};

const CURSORS_MAX: usize = 16_384;
/// Memory of a cursor besides its key.
const CURSOR_OVERHEAD: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Cursors {
    positions: BTreeMap<(GroupId, u64), (Slots, Key)>,
    oldest_first: VecDeque<Saved>,
    bytes: usize,
}

#[derive(Debug)]
struct Saved {
    group: GroupId,
    cursor: u64,
    bytes: usize,
}

impl Cursors {
    /// `number` begins at random, so cursors of other leaders do not match. Returns a cursor other
    /// than 0.
    pub(crate) fn save(&mut self, group: GroupId, position: (Slots, Key), number: u64) -> u64 {
        let cursor = 1 + number % ((1 << CURSOR_BITS) - 1);
        let (slots, key) = position;
        // The key may be a slice of a whole page.
        let key = key.unshared();
        let bytes = key.as_bytes().len() + CURSOR_OVERHEAD;
        self.positions.insert((group, cursor), (slots, key));
        self.oldest_first.push_back(Saved { group, cursor, bytes });
        self.bytes += bytes;
        cursor
    }

    /// Drops the oldest cursors. Their scans read the shard again.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        while (self.bytes > bytes_max || self.oldest_first.len() > CURSORS_MAX)
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.positions.remove(&(oldest.group, oldest.cursor));
            self.bytes -= oldest.bytes;
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn load(&self, group: GroupId, cursor: u64) -> Option<(Slots, Key)> {
        self.positions.get(&(group, cursor)).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_cursors_are_dropped_by_size() {
        let mut cursors = Cursors::default();
        let key = Key::new(vec![b'k'; 4_000]).expect("allowed");
        let saved =
            [1, 2, 3].map(|number| cursors.save(GroupId(1), (Slots::ALL, key.clone()), number));
        cursors.trim(10_000);
        let kept = saved.map(|cursor| cursors.load(GroupId(1), cursor).is_some());
        assert_eq!(kept, [false, true, true]);
    }
}
