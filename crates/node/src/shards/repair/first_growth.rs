//! The first node writes a checkpoint before its groups get other members.
//!
//! Otherwise only the newest file of its log would know of them. Without that file, the node would
//! take itself for the only voter, and begin a second history.

use crate::shards::Shards;
use crate::turn::effect::StoreJob;
use crate::turn::{Context, Turn};
use flotilla_types::{GroupId, IdMap, LogIndex, ReplicaKey};

#[derive(Debug, Default)]
pub(crate) struct FirstGrowth {
    /// At this index, the record of the control group had another member.
    planned: Option<LogIndex>,
    stored: LogIndex,
}

impl FirstGrowth {
    pub(crate) fn note_checkpoint(&mut self, indexes: &IdMap<ReplicaKey, LogIndex>) {
        for (_, index) in indexes.iter().filter(|(key, _)| key.group == GroupId::CONTROL) {
            self.stored = *index;
        }
    }
}

impl Shards {
    /// Returns whether members may change now. Otherwise a checkpoint is running.
    pub(in crate::shards) fn store_first_growth(&mut self, cx: &Context, turn: &mut Turn) -> bool {
        let Some(control) = self.replicas.get(&GroupId::CONTROL) else { return true };
        let is_alone = control.is_leader() && control.group.membership().members().len() == 1;
        let grows = cx.control.groups[&GroupId::CONTROL].desired().any(|one| one.node != cx.me);
        // Such a node may be unable to write a checkpoint, and needs the others to save its data.
        let is_failing = self.store.disk.is_full() || self.store.disk.has_damaged_table();
        if !is_alone || !grows || is_failing {
            self.first_growth.planned = None;
            return true;
        }
        let planned = *self.first_growth.planned.get_or_insert(control.applied().index());
        let is_stored = self.first_growth.stored >= planned;
        if !is_stored && !self.store.checkpoints.is_running() {
            self.store.checkpoints.begin(cx.now.instant);
            turn.effects.store.push(StoreJob::Persist);
        }
        is_stored
    }
}
