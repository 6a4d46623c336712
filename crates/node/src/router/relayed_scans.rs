//! Passes on the scans of a node that does not reach a shard's leader, and returns their answers.

use super::{Local, Router};
use crate::turn::{Context, FollowUp, PartId, ScanPartRequest, Turn};
use flotilla_protocol::message::{PeerMessage, ScanForward};
use flotilla_protocol::scan::ScanPart;
use flotilla_types::{GroupId, Instant, NodeId};
use std::collections::BTreeMap;

/// By their numbers on this node.
#[derive(Debug, Default)]
pub(super) struct RelayedScans(BTreeMap<u64, Relayed>);

#[derive(Debug)]
struct Relayed {
    origin: PartId,
    group: GroupId,
    leader: NodeId,
    expires: Instant,
}

impl Router {
    pub(crate) fn relay_scan(
        &mut self,
        from: NodeId,
        scan: ScanForward,
        local: Local,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let part = ScanPartRequest::of(from, scan.clone(), cx.now.instant);
        if let [(group, _)] = scan.groups[..]
            && let Some(leader) = self.reachable_leader_of(group, local, cx)
        {
            let number = turn.next_number();
            let relayed = Relayed { origin: part.id, group, leader, expires: part.expires };
            self.relayed_scans.0.insert(number, relayed);
            turn.send(leader, PeerMessage::Scan(ScanForward { number, ..scan }));
        } else {
            turn.follow_ups.push(FollowUp::ServeScan(part));
        }
    }
}

impl RelayedScans {
    pub(super) fn awaited(&self) -> impl Iterator<Item = NodeId> {
        self.0.values().map(|relayed| relayed.leader)
    }

    /// Who waits for this answer, if another node does.
    pub(super) fn take_origin(&mut self, number: u64) -> Option<PartId> {
        self.0.remove(&number).map(|relayed| relayed.origin)
    }

    /// Refuses the scans that will get no answer, so that their nodes ask again.
    pub(super) fn expire(&mut self, cx: &Context, turn: &mut Turn) {
        let is_over = |one: &Relayed| one.expires <= cx.now.instant || !cx.is_reachable(one.leader);
        for (_, relayed) in self.0.extract_if(.., |_, one| is_over(one)) {
            let (node, number) = relayed.origin;
            let answer =
                Ok(ScanPart { refused: vec![(relayed.group, None)], ..ScanPart::default() });
            turn.send(node, PeerMessage::ScanPart { number, answer });
        }
    }
}
