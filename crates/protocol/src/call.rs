//! Requests that nodes deliver without decoding them: calls for an executor, and questions for all
//! nodes (docs/decisions/0049-routing-and-reservations.md).

use crate::recipient::Recipient;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{Instant, Key, NodeId, Version, WriteTicket};
use std::time::Duration;

/// A reservation ends this long, plus some round trips, after its grant or its last renewal.
pub const RESERVATION_TIME: Duration = Duration::from_secs(1);
/// A holder renews its reservation this often, and for this long. The writes that wait for it must
/// not time out. A first reservation is renewed only once it has all its keys, so that a wait for
/// one of them does not keep the others.
pub const RENEWAL_INTERVAL: Duration = Duration::from_millis(250);
pub const RENEWED_TIME_MAX: Duration = Duration::from_secs(5);

/// Work for an executor.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct RoutedCall {
    /// The leader of this key runs the call. Without one, the client's node does.
    pub key: Option<Key>,
    /// Such a call is sent again only if it is known to have had no effect.
    pub may_write: bool,
    pub body: Bytes,
}

impl RoutedCall {
    pub fn new(key: Option<Key>, may_write: bool, body: Bytes) -> RoutedCall {
        RoutedCall { key, may_write, body }
    }
}

/// The encoded reply to a call that has written begins with its format, the kind "done" and this
/// flag. An optional version follows (docs/internals/formats.md, "Calls").
const WRITTEN: [u8; 3] = [1, 0, 1];

/// Any other call has had no effect.
pub fn is_done(reply: &[u8]) -> bool {
    reply.starts_with(&WRITTEN[..2])
}

pub fn has_written(reply: &[u8]) -> bool {
    reply.starts_with(&WRITTEN)
}

/// Adds the version to the encoded reply of a call that has written. `None` for any other reply.
pub fn with_version(reply: &[u8], version: Version) -> Option<Bytes> {
    let rest = reply.strip_prefix(&WRITTEN)?.strip_prefix(&[u8::from(false)])?;
    Some([&WRITTEN[..], &[u8::from(true)], &version.0.to_le_bytes(), rest].concat().into())
}

/// A call for this node's executor. The result is the event `CallEnded`.
#[derive(Clone, Debug)]
pub struct CallJob {
    pub id: u64,
    /// See [`RoutedCall::key`].
    pub key: Option<Key>,
    pub body: Bytes,
    /// At this time, the node answers that the outcome is unknown.
    pub expires: Instant,
    /// What the links to other nodes may add to a commit and its reply.
    pub link_time: Duration,
    /// The commit must contain it, with the reply.
    pub ticket: Option<WriteTicket>,
    /// For a client of another node, it shows only what that node has reported.
    pub recipient: Option<Recipient>,
}

/// A question that each node answers from its own memory.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Question {
    pub topic: Topic,
    pub body: Bytes,
}

/// The part of a server that answers a question.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum Topic {
    Subscribers,
    Clients,
    Scripts,
    Sentinels,
    ClientCounts,
    /// The node's copy of `notify-keyspace-events`.
    KeyspaceEvents,
    /// A flush begins, so caching clients must drop all keys.
    Flush,
    /// The keys with the most load in the shards that the node leads.
    HotKeys,
    /// The epoch of the node's control state. Needs `Feature::UserRules`.
    Epoch,
}

/// Has each member of the cluster once.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Answers {
    /// In the order of the ids. The body is empty if a node does not serve the topic.
    pub bodies: Vec<(NodeId, Bytes)>,
    /// The nodes that were unreachable, or did not answer in time.
    pub silent: Vec<NodeId>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Forward, PeerMessage};
    use crate::request::{Reply, Request};
    use crate::terms::{Privileges, Relief, ReservationId};
    use crate::transaction::{ShardRead, ShardWrite};
    use bytes::BytesMut;
    use flotilla_types::GroupId;
    use flotilla_types::wire::Reader;
    use std::sync::Arc;

    const BODY: Bytes = Bytes::from_static(b"b");
    const ID: ReservationId = ReservationId(7);

    #[test]
    fn requests_keep_their_encoding() {
        let call = RoutedCall::new(Key::new("k").ok(), true, BODY);
        let release = Request::ReadShard(GroupId(2), Arc::new(ShardRead::Release(ID)));
        let renew = ShardRead::Renew(ReservationId(7));
        assert_eq!(borsh::to_vec(&renew).unwrap(), b"\x0d\x07\0\0\0\0\0\0\0");
        for (request, bytes) in [
            (Request::Call(Box::new(call)), &b"\x0c\x01\x01\0\0\0k\x01\x01\0\0\0b"[..]),
            (release, b"\x0a\x02\0\0\0\x0a\x07\0\0\0\0\0\0\0"),
        ] {
            let mut out = BytesMut::new();
            request.encode(&mut out);
            assert_eq!(out, bytes);
            assert_eq!(Request::decode(&mut Reader::new(out.freeze())), Ok(request));
        }
    }

    #[test]
    fn messages_keep_their_encoding() {
        let question = Question { topic: Topic::Clients, body: BODY };
        let reply = PeerMessage::Reply { id: 7, reply: Reply::Called(BODY), leader: None };
        for (message, bytes) in [
            (reply, &b"\x03\x07\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x14\x01\0\0\0b"[..]),
            (PeerMessage::Ask { number: 7, question }, b"\x23\x07\0\0\0\0\0\0\0\x01\x01\0\0\0b"),
            (PeerMessage::Answer { number: 7, body: BODY }, b"\x24\x07\0\0\0\0\0\0\0\x01\0\0\0b"),
        ] {
            let mut out = BytesMut::new();
            message.encode(&mut out);
            assert_eq!(out, bytes);
            let decoded = PeerMessage::decode(&mut Reader::new(out.freeze())).expect("valid");
            assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
        }
    }

    /// The fields of a forwarded request before its privileges.
    const FORWARD: &[u8] = b"\x02\x01\0\0\0\0\0\0\0\x02\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0\0";
    const STEP: &[u8] = b"\x09\x02\0\0\0\x03\0\0\0\0";
    const REMOVAL: &[u8] = b"\x0e\0\x01";

    #[test]
    fn privileges_keep_their_encoding() {
        let removal = Privileges { relief: Relief::Removal, ..Privileges::default() };
        for (privileges, prefix) in [
            (Privileges::default(), &b""[..]),
            (removal, REMOVAL),
            (ID.into(), b"\x0e\x01\x07\0\0\0\0\0\0\0\0"),
        ] {
            let message = PeerMessage::Forward(Forward {
                id: 1,
                expires_in_ms: 2,
                group: GroupId(3),
                term: None,
                may_relay: false,
                ticket: None,
                stamp: None,
                privileges,
                request: Request::WriteShard(GroupId(2), Arc::new(ShardWrite::Forget(Vec::new()))),
            });
            let mut out = BytesMut::new();
            message.encode(&mut out);
            assert_eq!(out, [FORWARD, prefix, STEP].concat());
            let decoded = PeerMessage::decode(&mut Reader::new(out.freeze())).expect("valid");
            assert_eq!(format!("{decoded:?}"), format!("{message:?}"));
        }
    }

    #[test]
    fn privileges_come_once_and_only_before_a_commit() {
        let decodes = |rest: &[&[u8]]| {
            let bytes = [FORWARD, &rest.concat()].concat();
            PeerMessage::decode(&mut Reader::new(bytes.into())).is_ok()
        };
        let status: &[u8] = b"\x06";
        assert!(decodes(&[REMOVAL, STEP]) && decodes(&[status]));
        assert!(!decodes(&[REMOVAL, REMOVAL, STEP]));
        assert!(!decodes(&[REMOVAL, status]));
    }
}
