//! A set of groups that is filled and emptied in each turn, without allocations.

use flotilla_types::GroupId;
use std::collections::VecDeque;

/// Invariant: the groups are sorted and distinct. The test
/// `each_group_is_taken_once_beginning_at_the_start` checks that.
#[derive(Debug, Default)]
pub(crate) struct GroupSet(VecDeque<GroupId>);

impl GroupSet {
    pub(super) fn insert(&mut self, group: GroupId) {
        if let Err(place) = self.0.binary_search(&group) {
            self.0.insert(place, group);
        }
    }

    /// Moves all groups of `other` into this set.
    pub(super) fn append(&mut self, other: &mut GroupSet) {
        while let Some(group) = other.0.pop_front() {
            self.insert(group);
        }
    }

    /// Removes the first group from `start` on, or else the first of all.
    pub(super) fn take_next(&mut self, start: GroupId) -> Option<GroupId> {
        let place = self.0.partition_point(|group| *group < start);
        self.0.remove(place).or_else(|| self.0.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_group_is_taken_once_beginning_at_the_start() {
        let mut set = GroupSet::default();
        for id in [7, 2, 9, 7, 4] {
            set.insert(GroupId(id));
        }
        let taken: Vec<_> = std::iter::from_fn(|| set.take_next(GroupId(5))).collect();
        assert_eq!(taken, [7, 9, 2, 4].map(GroupId));
    }
}
