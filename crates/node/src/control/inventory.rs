//! The replicas on one node, and the encoding for other nodes (docs/formats.md, "Derived
//! encodings"). A recovery is planned by them.

use super::ControlState;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{GroupId, LogIndex, Membership, NodeId, ReplicaKey, Term};

const FORMAT: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Inventory {
    /// The nodes that it is connected to.
    pub reaches: Vec<NodeId>,
    /// Its copy of the control state.
    pub control: ControlState,
    /// Groups whose recovery is in progress here.
    pub under_way: Vec<GroupId>,
    /// Its replicas that have data.
    pub replicas: Vec<HeldReplica>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HeldReplica {
    pub key: ReplicaKey,
    /// The end of its log.
    pub last: (Term, LogIndex),
    /// The last entry that it knows to be committed.
    pub commit: LogIndex,
    pub applied: LogIndex,
    /// The applied configuration.
    pub membership: Membership,
    pub keys: u64,
    /// The bytes of its keys and values.
    pub bytes: u64,
    /// It is damaged and does not vote. Entries behind `last` may be lost.
    pub is_damaged: bool,
}

impl Inventory {
    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, self)
    }

    pub fn decode(bytes: Bytes) -> Result<Inventory, DecodeError> {
        let inventory: Inventory = decode_with_format(FORMAT, "inventory", bytes)?;
        Ok(Inventory { control: inventory.control.check_complete()?, ..inventory })
    }
}
