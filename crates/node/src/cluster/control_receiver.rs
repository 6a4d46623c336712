//! Selects the received changes that continue this node's control state, and fetches missing ones.
//!
//! After a restart, all other nodes may announce a later epoch. This node fetches from one at a
//! time, so that it gets at most one full copy per second.

use crate::turn::effect::Notice;
use crate::turn::{Context, Turn};
use flotilla_control::{ControlChange, ControlChanges};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::{IdMap, Instant, NodeId};
use std::time::Duration;

/// The time between two fetches, unless changes arrive that close the gap.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// No history reaches back to this epoch, so a fetch from it gets a full copy.
const BEFORE_GENESIS: u64 = 0;

#[derive(Debug, Default)]
pub(crate) struct ControlReceiver {
    /// The epochs that other nodes have announced since this node last fetched from them.
    announced: IdMap<NodeId, u64>,
    next_fetch: Instant,
    /// At this epoch, a change had another result here than in the control group.
    mismatch_at: Option<u64>,
}

impl ControlReceiver {
    /// Returns the changes to apply. After a gap or a mismatch, there are none.
    pub(crate) fn select(
        &mut self,
        from: NodeId,
        received: ControlChanges,
        cx: &Context,
    ) -> Vec<ControlChange> {
        let ControlChanges { epoch, mut changes } = received;
        self.announced.insert(from, epoch);
        changes.retain(|change| change.epoch_before >= cx.control.epoch);
        let continues = changes.first().is_some_and(|next| next.epoch_before == cx.control.epoch);
        if continues && !self.needs_full_copy(cx) { changes } else { Vec::new() }
    }

    pub(crate) fn handle_applied(&mut self) {
        self.next_fetch = Instant::ZERO;
    }

    pub(crate) fn handle_mismatch(&mut self, cx: &Context, turn: &mut Turn) {
        let epoch = cx.control.epoch;
        self.mismatch_at = Some(epoch);
        turn.notify(Notice::warning(format!(
            "changes of the control state do not match this node's copy of epoch {epoch}: \
             fetching a full copy"
        )));
    }

    fn needs_full_copy(&self, cx: &Context) -> bool {
        self.mismatch_at == Some(cx.control.epoch)
    }

    /// Fetches from the node with the latest epoch, if this node is behind.
    pub(crate) fn fetch_if_due(&mut self, cx: &Context, turn: &mut Turn) {
        if cx.now.instant < self.next_fetch {
            return;
        }
        self.announced.retain(|node, epoch| *epoch > cx.control.epoch && cx.peers.is_linked(*node));
        let latest = self.announced.iter().max_by_key(|(_, epoch)| **epoch);
        let Some((&node, _)) = latest else { return };
        // If it does not answer, the next fetch goes to another node.
        self.announced.remove(&node);
        self.next_fetch = cx.now.instant + FETCH_INTERVAL;
        let epoch = if self.needs_full_copy(cx) { BEFORE_GENESIS } else { cx.control.epoch };
        turn.send(node, PeerMessage::ControlFetch { epoch });
    }
}
