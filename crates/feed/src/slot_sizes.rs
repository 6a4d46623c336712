//! Estimates how much data a restore loads into each slot, and where an empty shard should split
//! for it.
//!
//! A removal does not name the size of its row. So a slot counts with the rows that it keeps, each
//! of the mean size of its new rows.

use crate::Block;
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::watch::ChangeKind;
use flotilla_types::{SLOT_COUNT, Slots};

#[derive(Debug)]
pub struct SlotSizes {
    by_slot: Vec<Rows>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Rows {
    created: u64,
    created_bytes: u64,
    removed: u64,
}

impl Rows {
    fn bytes(&self) -> u64 {
        self.created.saturating_sub(self.removed) * (self.created_bytes / self.created.max(1))
    }
}

impl Default for SlotSizes {
    fn default() -> SlotSizes {
        SlotSizes { by_slot: vec![Rows::default(); SLOT_COUNT as usize] }
    }
}

impl SlotSizes {
    /// Call this for all blocks, in order.
    pub fn note(&mut self, block: &Block) {
        for range in &block.discarded {
            let Slots { start, end } = even_range(*range, block.ranges_total);
            self.by_slot[start.into()..end.into()].fill(Rows::default());
        }
        for change in &block.changes {
            let rows = &mut self.by_slot[usize::from(change.key.slot().0)];
            match change.kind {
                ChangeKind::Create => {
                    rows.created += 1;
                    rows.created_bytes += (change.key.as_bytes().len() + change.value.len()) as u64;
                }
                ChangeKind::Delete | ChangeKind::Expire | ChangeKind::Evict => rows.removed += 1,
                ChangeKind::Update | ChangeKind::Deadline => {}
            }
        }
    }

    /// The first slot of the upper part, if a shard with these slots would exceed `bytes_max`. The
    /// parts are as equal as the slots allow, and both have data.
    pub fn choose_split(&self, slots: Slots, bytes_max: u64) -> Option<u16> {
        let bytes_of = |slot: u16| self.by_slot.get(usize::from(slot)).map_or(0, Rows::bytes);
        let total: u64 = (slots.start..slots.end).map(bytes_of).sum();
        if total <= bytes_max {
            return None;
        }
        let mut lower = 0;
        let mut borders = Vec::new();
        for slot in slots.start..slots.end {
            if 0 < lower && lower < total {
                let from_middle = slot.abs_diff(slots.start.midpoint(slots.end));
                borders.push((lower.abs_diff(total - lower), from_middle, slot));
            }
            lower += bytes_of(slot);
        }
        borders.into_iter().min().map(|(_, _, slot)| slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BackupFormat, Sequel};
    use flotilla_protocol::watch::KeyChange;
    use flotilla_types::{Key, Tag, Version};

    fn block(kind: ChangeKind, prefix: &str, count: usize) -> Block {
        let change = |number| KeyChange {
            kind,
            key: Key::new(format!("{prefix}{number}")).unwrap(),
            version: Version(1),
            tag: Tag::STRING,
            deadline: None,
            value: vec![0; 1_000].into(),
        };
        Block {
            format: BackupFormat::Spaces,
            backup: 7,
            number: 1,
            ranges_total: 1,
            discarded: Vec::new(),
            changes: (0..count).map(change).collect(),
            sequel: Sequel::More { id: Vec::new(), keys: 0 },
        }
    }

    fn split_after(blocks: &[Block], bytes_max: u64) -> Option<u16> {
        let mut sizes = SlotSizes::default();
        for block in blocks {
            sizes.note(block);
        }
        sizes.choose_split(Slots::ALL, bytes_max)
    }

    #[test]
    fn only_rows_that_stay_count() {
        let created = || block(ChangeKind::Create, "k", 1_000);
        assert!(matches!(split_after(&[created()], 900_000), Some(7_500..8_900)));
        let updated = block(ChangeKind::Update, "k", 1_000);
        assert_eq!(split_after(&[created(), updated], 1_100_000), None);
        assert_eq!(split_after(&[created(), block(ChangeKind::Delete, "k", 200)], 900_000), None);
        let listed_again = Block { discarded: vec![0], ..created() };
        assert_eq!(split_after(&[created(), listed_again], 1_100_000), None);
    }

    #[test]
    fn one_hash_tag_causes_no_split() {
        assert_eq!(split_after(&[block(ChangeKind::Create, "{jobs}", 1_000)], 1_000), None);
    }
}
