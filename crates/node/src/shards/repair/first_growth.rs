//! The first node writes a checkpoint before its groups get other members.
//!
//! Otherwise only the newest file of its log would know of them. Without that file, the node would
//! take itself for the only voter, and begin a second history.

use crate::shards::replica::table::Replicas;
use crate::shards::replication::store_state::StoreState;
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

    /// Returns whether members may change now. Otherwise a checkpoint is running.
    pub(in crate::shards) fn ensure_stored(
        &mut self,
        replicas: &Replicas,
        store: &mut StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) -> bool {
        let Some(control) = replicas.get(&GroupId::CONTROL) else { return true };
        let is_alone = control.is_leader() && control.group.membership().members().len() == 1;
        let grows = cx.control.groups[&GroupId::CONTROL].desired().any(|one| one.node != cx.me);
        // Such a node may be unable to write a checkpoint, and needs the others to save its data.
        let is_failing = store.disk.is_full() || store.disk.has_damaged_table();
        if !is_alone || !grows || is_failing {
            self.planned = None;
            return true;
        }
        let planned = *self.planned.get_or_insert(control.applied().index());
        let is_stored = self.stored >= planned;
        if !is_stored && !store.checkpoints.is_running() {
            store.checkpoints.begin(cx.now.instant);
            turn.effects.store.push(StoreJob::Persist);
        }
        is_stored
    }
}
