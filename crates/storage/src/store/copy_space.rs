//! The space that a copy of a replica needs, and the space that a disk has for it.

const FLOOR_BYTES_MIN: u64 = 2 << 20;

/// The disk of a store, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopySpace {
    pub free: u64,
    /// Like `free`, with the blocks of root if this process may use them.
    pub usable: u64,
    /// What [`StateStore::release_reserve`](super::StateStore::release_reserve) would free.
    pub reserve: u64,
    /// A copy leaves a quarter of the usable space to the log, but not more than this.
    pub floor: u64,
    /// With less free space, the node refuses puts.
    pub kept_for_puts: u64,
}

impl CopySpace {
    pub const UNLIMITED: CopySpace =
        CopySpace { free: 1 << 62, usable: 1 << 62, reserve: 0, floor: 0, kept_for_puts: 0 };

    /// The bytes that are missing for a copy after which the node still accepts puts.
    pub fn missing_beside_puts(self, bytes: u64) -> u64 {
        bytes.saturating_add(self.kept_for_puts).saturating_sub(self.free)
    }

    /// The bytes that are missing for a copy that may take all but the space for the log.
    pub fn missing(self, bytes: u64) -> u64 {
        let left = (bytes / 3).max(FLOOR_BYTES_MIN).min(self.floor);
        bytes.saturating_add(left).saturating_sub(self.usable + self.reserve)
    }

    /// Whether such a copy needs the reserve.
    pub fn needs_reserve(self, bytes: u64) -> bool {
        CopySpace { reserve: 0, ..self }.missing(bytes) > 0
    }
}

/// The tables and the recent rows that a view reads, with their garbage. After
/// [`StoreView::keep_only`](super::StoreView::keep_only), some rows of other replicas still count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ViewBytes {
    /// Of the tables.
    pub file_bytes: u64,
    /// The same before compression.
    pub row_bytes: u64,
    /// Of the rows that are only in memory.
    pub recent_bytes: u64,
}

impl ViewBytes {
    /// The space for live rows of this size, if they compress like all rows of the tables.
    pub fn likely_bytes(self, live_bytes: u64) -> u64 {
        let scaled = u128::from(live_bytes) * u128::from(self.file_bytes);
        let compressed = scaled.checked_div(u128::from(self.row_bytes));
        let all = self.file_bytes + self.recent_bytes;
        compressed.map_or(live_bytes, |bytes| bytes as u64).min(all)
    }

    /// The same if compression has saved nothing on the garbage, and leaves nothing of the recent
    /// rows.
    pub fn least_bytes(self, live_bytes: u64) -> u64 {
        let saved = self.row_bytes.saturating_sub(self.file_bytes);
        live_bytes.saturating_sub(saved + self.recent_bytes).min(self.likely_bytes(live_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn least_size_holds_however_live_rows_and_garbage_compress() {
        // Each pair is the size before and after compression.
        let kinds =
            [(0, 0), (1_000, 1_000), (1_000, 500), (1_000, 10), (9_000, 9_000), (9_000, 90)];
        for live in kinds {
            for garbage in kinds {
                for recent in kinds {
                    let view = ViewBytes {
                        file_bytes: live.1 + garbage.1,
                        row_bytes: live.0 + garbage.0,
                        recent_bytes: recent.0,
                    };
                    let least = view.least_bytes(live.0 + recent.0);
                    assert!(least <= live.1 + recent.1, "{least} with {view:?}");
                }
            }
        }
    }

    #[test]
    fn garbage_does_not_count_and_compression_does() {
        let sizes = |file_bytes, row_bytes| {
            let view = ViewBytes { file_bytes, row_bytes, recent_bytes: 0 };
            (view.least_bytes(600), view.likely_bytes(600))
        };
        assert_eq!(sizes(800, 800), (600, 600));
        assert_eq!(sizes(60, 600), (60, 60));
        assert_eq!(sizes(400, 800), (200, 300));
    }
}
