//! Passes this node's control state on to nodes with an older copy.
//!
//! The control leader sends only the changes. Any node that learns of an older copy announces its
//! own epoch, and the other node then fetches the missing changes from one of them
//! (`control_receiver`).

use crate::turn::{Context, Turn};
use bytes::Bytes;
use flotilla_control::planner::PLAN_COMMANDS_MAX;
use flotilla_control::{ControlChange, ControlChanges, ControlState, PlacementStatus};
use flotilla_protocol::message::PeerMessage;
use flotilla_types::{GroupId, NodeId, ReplicaId, ReplicaKey};
use std::collections::VecDeque;

/// A node that has missed more changes gets a full copy.
pub(crate) const HISTORY_MAX: usize = 4 * PLAN_COMMANDS_MAX;

#[derive(Debug, Default)]
pub(crate) struct ControlSender {
    /// The last changes. Invariant: their epochs are consecutive. `changes_since` asserts that.
    history: VecDeque<ControlChange>,
    /// The last full copy that was encoded, and its epoch.
    encoded: Option<(u64, Bytes)>,
}

impl ControlSender {
    /// Keeps applied changes for nodes that miss them.
    pub(crate) fn record(&mut self, changes: Vec<ControlChange>) {
        for change in changes {
            let end = self.history_end();
            // A control replica also applies the changes that its node has already fetched.
            if change.epoch_before < end {
                continue;
            }
            if change.epoch_before > end {
                self.history.clear();
            }
            if self.history.len() == HISTORY_MAX {
                self.history.pop_front();
            }
            self.history.push_back(change);
        }
    }

    /// The epoch after the last recorded change.
    fn history_end(&self) -> u64 {
        self.history.back().map_or(0, |last| last.epoch_before + 1)
    }

    /// The message for the nodes that were up to date at this epoch.
    pub(crate) fn update_since(&self, epoch: u64, control: &ControlState) -> PeerMessage {
        self.changes_since(epoch, control).unwrap_or_else(|| self.announcement(control))
    }

    /// The message for a node with an older copy, which other nodes may answer too.
    pub(crate) fn announcement(&self, control: &ControlState) -> PeerMessage {
        changes_message(control, Vec::new())
    }

    /// Answers a node whose control state may be older, or whose replica may have been removed.
    pub(crate) fn handle_ask(
        &mut self,
        from: NodeId,
        epoch: u64,
        orphan: Option<(GroupId, ReplicaId)>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        // This goes first, because the other node checks a removal against its own copy.
        if epoch < cx.control.epoch {
            turn.send(from, self.announcement(&cx.control));
        }
        if let Some((group, replica)) = orphan
            && cx.control.placement_status(ReplicaKey { group, replica })
                == PlacementStatus::Removed
        {
            turn.send(from, PeerMessage::Gone { group, replica });
        }
    }

    /// Answers a node that has chosen this one to update its copy.
    pub(crate) fn handle_fetch(&mut self, from: NodeId, epoch: u64, cx: &Context, turn: &mut Turn) {
        if epoch < cx.control.epoch {
            let changes = self.changes_since(epoch, &cx.control);
            turn.send(from, changes.unwrap_or_else(|| self.full_copy(&cx.control)));
        }
    }

    fn changes_since(&self, epoch: u64, control: &ControlState) -> Option<PeerMessage> {
        if self.history_end() != control.epoch {
            return None;
        }
        let first = self.history.front()?.epoch_before;
        assert_eq!(first + self.history.len() as u64, control.epoch, "epochs are consecutive");
        let known = epoch.checked_sub(first)?;
        let changes = self.history.iter().skip(known as usize).cloned().collect();
        Some(changes_message(control, changes))
    }

    fn full_copy(&mut self, control: &ControlState) -> PeerMessage {
        self.encoded.take_if(|(epoch, _)| *epoch != control.epoch);
        let (_, bytes) = self.encoded.get_or_insert_with(|| (control.epoch, control.encode()));
        PeerMessage::ControlCopy(bytes.clone())
    }
}

fn changes_message(control: &ControlState, changes: Vec<ControlChange>) -> PeerMessage {
    PeerMessage::ControlChanges(ControlChanges { epoch: control.epoch, changes }.encode())
}
