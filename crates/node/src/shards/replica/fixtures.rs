//! Shortcuts for tests that have no apply thread.

use super::Replica;
use crate::state_machine::GroupApplied;
use flotilla_types::LogIndex;

impl Replica {
    /// Changes the applied state without entries. No request wakes up.
    pub(crate) fn fake_applied(&mut self, change: impl FnOnce(&mut GroupApplied)) {
        let mut result = GroupApplied {
            applied: (self.applied.index(), self.applied.term()),
            clock: self.applied.clock(),
            bytes: self.applied.bytes(),
            ownership: self.ownership.clone(),
            ..GroupApplied::new(self.key)
        };
        change(&mut result);
        self.applied.advance(&result, LogIndex(u64::MAX));
        self.ownership = result.ownership;
    }

    pub(crate) fn fake_applied_index(&mut self, index: LogIndex) {
        self.fake_applied(|result| result.applied.0 = index);
    }
}
