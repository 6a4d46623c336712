//! The keys of each database at a restore point, which show when one application has lost its data.
//!
//! A backup states only the total. So the writer adds up the changes. If that misses the total, as
//! after a gap, it starts over with the cluster's own figures, which lag by about a second.

use super::Point;
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::watch::KeyChange;
use flotilla_types::Space;

/// Larger numbers are cut, so that they fit into a header.
pub type KeysByDatabase = [u32; Space::DATABASES as usize];

#[derive(Default)]
pub(super) struct KeyCounter {
    last: KeysByDatabase,
    growth: [i64; Space::DATABASES as usize],
}

impl KeyCounter {
    pub(super) fn after(point: Option<Point>) -> KeyCounter {
        let last = point.and_then(|point| point.keys_by_database).unwrap_or_default();
        KeyCounter { last, ..KeyCounter::default() }
    }

    pub(super) fn add(&mut self, changes: &[KeyChange]) {
        for change in changes.iter().filter(|change| !change.key.space().is_internal()) {
            self.growth[change.key.space().index()] += change.kind.growth();
        }
    }

    /// Call this at a point with `total` keys. `listed` are the cluster's figures.
    pub(super) fn settle(&mut self, total: u64, listed: DatabaseCounts) -> KeysByDatabase {
        let growth = std::mem::take(&mut self.growth);
        let counted: DatabaseCounts =
            std::array::from_fn(|at| u64::from(self.last[at]).saturating_add_signed(growth[at]));
        let is_exact = counted.iter().sum::<u64>() == total;
        self.last = std::array::from_fn(|at| {
            let keys = match growth[at] {
                _ if is_exact => counted[at],
                // An old figure must not hide a flush that has just begun.
                ..0 if self.last[at] > 0 => counted[at].min(listed[at]),
                _ => listed[at],
            };
            keys.try_into().unwrap_or(u32::MAX)
        });
        self.last
    }
}

impl Point {
    /// A database with fewer keys, such as that of an idle queue, halves all the time.
    pub const NOTABLE_KEYS_MIN: u64 = 10;

    /// 0 if the archive does not say.
    pub fn keys_of(&self, database: Space) -> u64 {
        self.keys_by_database.map_or(0, |counts| counts[database.index()].into())
    }

    /// Whether the total has halved or doubled up to the later point, or one database has halved.
    pub fn differs_greatly(self, later: Point) -> bool {
        let has_halved = |database| {
            let before = self.keys_of(database);
            before >= Point::NOTABLE_KEYS_MIN && later.keys_of(database) < before.div_ceil(2)
        };
        self.keys.min(later.keys) < self.keys.max(later.keys).div_ceil(2)
            || (later.keys_by_database.is_some() && Space::databases().any(has_halved))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_figures_are_used_only_for_a_start_and_hide_no_flush() {
        let mut counter = KeyCounter::default();
        // The growth of database 0, its true size, and its listed one.
        let steps = [(0, 505, 500), (-300, 205, 505), (0, 205, 205), (7, 212, 205)];
        let counts = steps.map(|(growth, total, keys)| {
            let mut listed = DatabaseCounts::default();
            (counter.growth[0], listed[0]) = (growth, keys);
            counter.settle(total, listed)[0]
        });
        assert_eq!(counts, [500, 200, 205, 212]);
    }
}
