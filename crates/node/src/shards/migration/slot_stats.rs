//! How the requests and the bytes of a shard are spread over its slots. Only its leader measures
//! that, to choose the border of a split.

use crate::protocol::report::Median;
use flotilla_types::Key;
use std::collections::{BTreeMap, VecDeque};

/// A prime, so that samples do not follow the rhythm of a client.
const LOAD_PER_SAMPLE: u64 = 31;
const SAMPLES: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct SlotStats {
    /// The slots of some recent requests.
    samples: VecDeque<u16>,
    unsampled: u64,
    by_size: Option<Median>,
    /// The size of the shard when `by_size` was measured.
    measured_bytes: u64,
    /// The bytes of each slot in the rows up to `cursor`.
    sizes: BTreeMap<u16, u64>,
    cursor: Option<Key>,
}

impl SlotStats {
    pub(crate) fn note_request(&mut self, key: &Key, load: u64) {
        self.unsampled += load;
        if self.unsampled >= LOAD_PER_SAMPLE {
            self.unsampled -= LOAD_PER_SAMPLE;
            self.samples.truncate(SAMPLES - 1);
            self.samples.push_front(key.slot().0);
        }
    }

    pub(crate) fn by_size(&self) -> Option<Median> {
        self.by_size
    }

    /// The last key that the measurement in progress has counted.
    pub(crate) fn cursor(&self) -> Option<Key> {
        self.cursor.clone()
    }

    pub(crate) fn by_load(&self) -> Option<Median> {
        if self.samples.len() < SAMPLES {
            return None;
        }
        let mut counts = BTreeMap::new();
        for slot in &self.samples {
            *counts.entry(*slot).or_default() += 1;
        }
        Median::of(&counts)
    }

    /// Whether the size has changed by a quarter since it was measured.
    pub(crate) fn is_outdated(&self, bytes: u64) -> bool {
        bytes.abs_diff(self.measured_bytes) > self.measured_bytes / 4
    }

    pub(crate) fn add_sizes(
        &mut self,
        rows: Vec<(u16, u32)>,
        cursor: Option<Key>,
        shard_bytes: u64,
    ) {
        for (slot, bytes) in rows {
            *self.sizes.entry(slot).or_default() += u64::from(bytes);
        }
        self.cursor = cursor;
        if self.cursor.is_none() {
            self.by_size = Median::of(&std::mem::take(&mut self.sizes));
            self.measured_bytes = shard_bytes;
        }
    }
}
