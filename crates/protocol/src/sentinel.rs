//! What the Sentinels of the nodes tell each other.

use crate::call::{Question, Topic};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{Id, IdMap, IdSet, NodeId};
use std::time::Duration;

const FORMAT: u8 = 1;
/// The referrals follow the announcement.
const FORMAT_WITH_REFERRALS: u8 = 2;
/// The same, and then the connections.
const FORMAT_WITH_CONNECTIONS: u8 = 3;

/// What a node knows about itself and the others, for its own Sentinel.
#[derive(Clone, Debug)]
pub struct Observation {
    pub other_members: IdSet<NodeId>,
    pub unreachable: Vec<NodeId>,
    /// The nodes with a verdict, which may include this one.
    pub avoided: Vec<NodeId>,
    /// The healthy nodes that `prefer-leaders` names, or all those of a compact cluster. The lowest
    /// rank is the best.
    pub ranks: IdMap<NodeId, usize>,
    pub is_compact: bool,
    /// After a cluster was compact, its clients spread once this has been set for so long.
    pub spread_wait: Option<Duration>,
    pub is_cut_off: bool,
    /// Most members have fallen silent, so it is probably about to be cut off.
    pub is_losing_contact: bool,
    /// Its news of the others is seconds old, and may lack a verdict on itself.
    pub has_late_links: bool,
    pub is_ready: bool,
    /// It is neither draining nor leaving.
    pub is_active: bool,
}

/// The whole state of one Sentinel. It replaces the previous announcement of that node.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Announcement {
    pub node: NodeId,
    pub master_name: String,
    /// HOST:PORT.
    pub sentinel_address: String,
    /// HOST:PORT.
    pub redis_address: String,
    /// Whether clients may be sent to its node.
    pub is_serving: bool,
    /// Only for the buckets in which a client has asked.
    pub choices: IdMap<Bucket, Choice>,
    /// In ascending order.
    #[borsh(skip)]
    pub referrals: Vec<Referral>,
    /// Only in a compact cluster, until it spreads.
    #[borsh(skip)]
    pub connections: Option<Connections>,
}

/// The connections of all clients of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Connections {
    pub open: u64,
    pub max: u64,
}

/// A hash of a client's address, and of what it has asked a Sentinel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct Referral(pub u32);

/// The clients whose addresses have the same hash. They get the same node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct Bucket(pub u8);

/// There are at most 256.
impl Id for Bucket {}

/// The node of a bucket. Of two choices, the greater one wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct Choice {
    /// Rises with each failover. 0: the Sentinel may have missed a later choice.
    pub epoch: u64,
    pub node: NodeId,
}

impl Announcement {
    /// Its answers are empty.
    pub fn to_question(&self) -> Question {
        let body = if let Some(connections) = self.connections {
            encode_with_format(FORMAT_WITH_CONNECTIONS, &(self, &self.referrals, connections))
        } else if self.referrals.is_empty() {
            encode_with_format(FORMAT, self)
        } else {
            encode_with_format(FORMAT_WITH_REFERRALS, &(self, &self.referrals))
        };
        Question { topic: Topic::Sentinels, body }
    }

    /// # Errors
    /// If the body is damaged, or has another format.
    pub fn decode(body: Bytes) -> Result<Announcement, DecodeError> {
        let what = "announcement of a Sentinel";
        if body.first() == Some(&FORMAT_WITH_CONNECTIONS) {
            let (rest, referrals, connections) =
                decode_with_format(FORMAT_WITH_CONNECTIONS, what, body)?;
            return Ok(Announcement { referrals, connections: Some(connections), ..rest });
        }
        if body.first() != Some(&FORMAT_WITH_REFERRALS) {
            return decode_with_format(FORMAT, what, body);
        }
        let (rest, referrals) = decode_with_format(FORMAT_WITH_REFERRALS, what, body)?;
        Ok(Announcement { referrals, ..rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_keeps_its_encoding() {
        let announcement = Announcement {
            referrals: Vec::new(),
            connections: None,
            node: NodeId(7),
            master_name: "m".to_owned(),
            sentinel_address: "s:1".to_owned(),
            redis_address: "r:2".to_owned(),
            is_serving: true,
            choices: [(Bucket(3), Choice { epoch: 4, node: NodeId(5) })].into(),
        };
        let body = Bytes::from_static(
            b"\x01\x07\0\0\0\0\0\0\0\x01\0\0\0m\x03\0\0\0s:1\x03\0\0\0r:2\x01\
              \x01\0\0\0\x03\x04\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0",
        );
        assert_eq!(announcement.to_question().body, body);
        assert!((0..body.len()).all(|end| Announcement::decode(body.slice(..end)).is_err()));
        assert_eq!(Announcement::decode(body.clone()).ok().as_ref(), Some(&announcement));

        let announcement = Announcement { referrals: vec![Referral(9)], ..announcement };
        let body = Bytes::from([b"\x02", &body[1..], b"\x01\0\0\0\x09\0\0\0"].concat());
        assert_eq!(announcement.to_question().body, body);
        assert_eq!(Announcement::decode(body.clone()).ok().as_ref(), Some(&announcement));

        let connections = Some(Connections { open: 1, max: 2 });
        let announcement = Announcement { connections, ..announcement };
        let counts = b"\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0";
        let body = Bytes::from([b"\x03", &body[1..], counts].concat());
        assert_eq!(announcement.to_question().body, body);
        assert_eq!(Announcement::decode(body).ok(), Some(announcement));
    }
}
