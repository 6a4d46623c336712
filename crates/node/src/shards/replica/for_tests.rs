//! Shortcuts for tests that have no apply thread.

use super::Replica;
use crate::fixtures::{SHARD, START, members};
use crate::shards::requests::scan::ScanParts;
use crate::turn::effect::ReplyTo;
use crate::turn::{Context, Turn};
use flotilla_consensus::{Group, GroupConfig, Restored};
use flotilla_protocol::migration::PageRequest;
use flotilla_state_machine::GroupApplied;
use flotilla_types::{HardState, LogIndex, Membership, Rng};

impl Replica {
    /// The only voter of the shard, just after its election.
    pub(crate) fn lone_leader(cx: &Context) -> Replica {
        let restored = Restored {
            hard_state: HardState { term: START.1, commit: START.0, vote: None },
            membership: Membership::of_voters(members().into_iter().take(1)),
            applied: START.0,
            start: START,
            entries: Vec::new(),
        };
        let config = GroupConfig { replica: SHARD.replica, ..cx.config.group.clone() };
        let mut group = Group::new(config, restored, Rng::new(1)).expect("it is consistent");
        group.campaign();
        let term = group.term();
        let mut replica = Replica::new(SHARD, group, cx.now.instant);
        replica.fake_applied(|result| result.applied = (START.0, term));
        assert!(replica.is_leader());
        replica
    }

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
        self.indexes = result.indexes;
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
