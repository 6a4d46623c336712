//! Shortcuts for tests that have no apply thread.

use super::Replica;
use crate::protocol::migration::PageRequest;
use crate::shards::requests::scan::ScanParts;
use crate::state_machine::GroupApplied;
use crate::turn::effect::ReplyTo;
use crate::turn::{Context, Turn};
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

    /// Serves a page of a migration without a leadership check.
    pub(crate) fn read_page(
        &mut self,
        to: ReplyTo,
        request: &PageRequest,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let mut scans = ScanParts::default();
        let (_, mut shard) = self.split(&mut scans);
        shard.read_page(to, request, cx, turn);
    }

    pub(crate) fn fake_applied_index(&mut self, index: LogIndex) {
        self.fake_applied(|result| result.applied.0 = index);
    }
}
