//! Positions of scans for Redis clients, whose cursors are numbers. The shard's leader keeps them,
//! so a scan can continue on any node.

use crate::protocol::transaction::CURSOR_BITS;
use flotilla_types::{GroupId, Key, Slots};
use std::collections::{BTreeMap, VecDeque};

/// A scan whose cursor was dropped reads its shard again.
const CURSORS_MAX: usize = 16_384;

#[derive(Debug, Default)]
pub(crate) struct Cursors {
    positions: BTreeMap<(GroupId, u64), (Slots, Key)>,
    oldest_first: VecDeque<(GroupId, u64)>,
}

impl Cursors {
    /// `number` begins at random, so cursors of other leaders do not match. Returns a cursor other
    /// than 0.
    pub(crate) fn save(&mut self, group: GroupId, position: (Slots, Key), number: u64) -> u64 {
        let cursor = 1 + number % ((1 << CURSOR_BITS) - 1);
        self.positions.insert((group, cursor), position);
        self.oldest_first.push_back((group, cursor));
        if self.oldest_first.len() > CURSORS_MAX
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            self.positions.remove(&oldest);
        }
        cursor
    }

    pub(crate) fn load(&self, group: GroupId, cursor: u64) -> Option<(Slots, Key)> {
        self.positions.get(&(group, cursor)).cloned()
    }
}
