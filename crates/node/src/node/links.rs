//! Notifies the parts of the node when a link to another node goes up or down.

use super::Node;
use crate::turn::effect::Notice;
use flotilla_protocol::message::PeerMessage;
use flotilla_types::NodeId;

impl Node {
    pub(super) fn handle_link_up(&mut self, peer: NodeId) {
        if self.cx.is_removed(peer) {
            return; // It was removed while this event waited.
        }
        self.known_ends.handle_link_up(peer);
        self.send_log_ends(peer);
        let Node { cx, turn, router, shards, .. } = self;
        let greeting = cx.peers.greet(peer, cx.now);
        router.handle_link_up();
        shards.handle_link_up(peer);
        turn.notify(Notice::info("the link is up").of_peer(cx.control.name_of(peer)));
        turn.send(peer, greeting);
        // After a restart, the control state here may be old, and may not even have the present
        // control voters.
        turn.send(peer, PeerMessage::ControlAsk { epoch: cx.control.epoch, orphan: None });
        cx.peers.send_addresses(peer, &mut turn.effects);
    }

    pub(super) fn handle_link_down(&mut self, peer: NodeId, refused: bool) {
        let Node { cx, turn, router, shards, .. } = self;
        let was_up = cx.peers.handle_link_down(peer, cx.now.instant);
        let line =
            if refused { "the link is down: its process has ended" } else { "the link is down" };
        let notice = if was_up { Notice::info(line) } else { Notice::debug(line) };
        turn.notify(notice.of_peer(cx.control.name_of(peer)));
        router.handle_link_down(peer, cx, turn);
        shards.handle_link_down(peer, refused, cx, turn);
    }
}
