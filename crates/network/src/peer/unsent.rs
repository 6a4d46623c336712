//! Substitutes for messages that were not queued, so that no client waits for a timeout.

use flotilla_node::turn::event::Event;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_protocol::scan::ScanPart;
use flotilla_protocol::transaction::ShardReply;
use flotilla_types::NodeId;

/// Reports an unsent message to the node, as an answer of the peer if possible.
///
/// A request fails as not applied. So the message must never have been in a connection's frames.
pub(super) fn event(to: NodeId, message: &PeerMessage) -> Option<Event> {
    let answer = match *message {
        PeerMessage::Forward(ref forward) => {
            let failure = Failure::unsent();
            PeerMessage::Reply { id: forward.id, reply: Reply::Failed(failure), leader: None }
        }
        // The node asks again, or asks another node.
        PeerMessage::Scan(ref scan) | PeerMessage::RelayedScan(ref scan) => {
            let refused = scan.groups.iter().map(|(group, _)| (*group, None)).collect();
            let answer = Ok(ScanPart { refused, ..ScanPart::default() });
            PeerMessage::ScanPart { number: scan.number, answer }
        }
        PeerMessage::SnapshotChunk { group, transfer, number, .. } => {
            PeerMessage::SnapshotTaken { group, transfer, number, accepted: false }
        }
        PeerMessage::Raft { group, ref message } if message.entry_count() > 0 => {
            return Some(Event::AppendUnsent { group, to: message.to() });
        }
        _ => return None,
    };
    Some(Event::Unsent { to, answer: Box::new(answer) })
}

/// Whether a failure would be shorter.
pub(super) fn is_long(reply: &Reply) -> bool {
    reply.value_bytes() > 128
}

/// A short form of a reply that does not fit into the queue: the client gets an error at once
/// instead of a timeout.
pub(super) fn without_data(message: &PeerMessage) -> Option<PeerMessage> {
    match message {
        PeerMessage::Reply { id, reply, leader } if is_long(reply) => {
            let reply = match reply {
                Reply::Value { .. }
                | Reply::Batch(_)
                | Reply::Stale { .. }
                | Reply::Shard(
                    ShardReply::Read { .. } | ShardReply::Listed(_) | ShardReply::Watched(_),
                ) => Reply::Failed(Failure::link_is_full()),
                _ => Reply::Failed(Failure::unknown(
                    FailureReason::Timeout,
                    "a link between two nodes had no space for the results",
                )),
            };
            Some(PeerMessage::Reply { id: *id, reply, leader: *leader })
        }
        PeerMessage::ScanPart { number, answer: Ok(_) } => {
            Some(PeerMessage::ScanPart { number: *number, answer: Err(Failure::link_is_full()) })
        }
        _ => None,
    }
}
