//! Adopts a later control state, and notifies the parts and the nodes that depend on it.

use super::{Node, REMOVED};
use crate::control::ControlState;
use crate::protocol::message::PeerMessage;
use crate::turn::{ControlApplied, FollowUp};
use flotilla_types::planted_bug;
use std::sync::Arc;

impl Node {
    pub(super) fn handle_control_applied(&mut self, applied: ControlApplied) {
        if let Some(control) = &applied.state {
            self.adopt_control(control);
        }
        let Node { cx, turn, shards, cluster, .. } = self;
        if applied.is_recovered {
            // The other nodes do not know yet which node to report to.
            for node in cx.peers.linked() {
                turn.send(node, PeerMessage::ControlCopy(cx.control.encode()));
            }
        }
        for (index, term, answer) in applied.answers {
            cluster.handle_answer((index, term), &answer, &shards.control_group(), cx, turn);
        }
    }

    /// Replaces the control state by a newer one.
    pub(super) fn adopt_control(&mut self, control: &ControlState) {
        let Node { cx, turn, router, shards, identity, .. } = self;
        if control.epoch < cx.control.epoch {
            return;
        }
        let has_only_voter =
            |control: &ControlState| control.groups.values().any(|record| record.is_only_on(cx.me));
        let peers_before = cx.peers.list(&cx.control);
        let had_only_voter = has_only_voter(&cx.control);
        let has_only_voter = has_only_voter(control);
        let has_new_access = (&control.users, &control.authorities, &control.join_tokens)
            != (&cx.control.users, &cx.control.authorities, &cx.control.join_tokens);
        let has_new_layout = control.layout != cx.control.layout;
        if has_new_layout {
            cx.slots = Arc::new(control.layout.slots.clone());
            turn.follow_ups.push(FollowUp::ReportSoon);
        }
        cx.control = control.clone();
        cx.peers.drop_agreed_addresses(&cx.control);
        let peers = cx.peers.list(&cx.control);
        let has_new_peers = peers != peers_before;
        if has_new_peers {
            let _earlier = turn.effects.peers.replace(peers.clone());
            planted_bug!(
                cx,
                RemovedKeyAccepted,
                if peers.removed != peers_before.removed {
                    turn.effects.peers = _earlier
                }
            );
            for node in cx.peers.drop_removed(&cx.control) {
                router.handle_link_down(node, cx, turn);
                shards.handle_link_down(node, false, cx, turn);
            }
        }
        // A node that restarts without a control replica must know its peers, its users, the slots,
        // and whether others have its data.
        if has_new_peers || has_new_access || has_new_layout || has_only_voter != had_only_voter {
            identity.control = cx.control.encode();
            shards.save_identity(identity.encode());
        }
        if cx.is_removed(cx.me) {
            turn.effects.fatal = Some(REMOVED.to_owned());
        }
        shards.handle_control(cx, turn);
        let control = shards.control_group();
        if control.leads {
            for (node, _) in cx
                .control
                .members()
                .filter(|(node, _)| cx.peers.is_linked(*node) && !control.has_replica_on(*node))
            {
                turn.send(node, PeerMessage::ControlCopy(cx.control.encode()));
            }
        }
    }
}
