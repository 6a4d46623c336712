//! The name of one attempt to write, by which its node can later ask for the outcome (decision 62).

use crate::{GroupId, Key, NodeId};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct WriteTicket {
    /// The node of the client.
    pub node: NodeId,
    /// Random for each start of that node.
    pub run: u32,
    /// The only shard that accepts the ticket.
    pub group: GroupId,
    /// Rises with each attempt in this shard.
    pub number: u64,
    /// The node waits for no attempt with a lower number.
    pub done: u64,
}

/// The reply to a call, as a part of the call's commit.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeptReply {
    /// A key in the slot that the ticket was made for. It makes the ticket's shard a participant.
    pub key: Key,
    pub ticket: WriteTicket,
    /// `None` if it is too large to keep.
    pub body: Option<Bytes>,
    /// Whether the shard must fill in the new version of the key, which only it knows.
    pub needs_version: bool,
    /// Whether all calls that write in its commit have tickets. The commit then needs none.
    #[borsh(skip)]
    pub covers_commit: bool,
}
