//! The replicas on one node, and the encoding for other nodes (docs/internals/formats.md, "Derived
//! encodings"). A recovery is planned by them.

use crate::ControlState;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{GroupId, LogIndex, Membership, NodeId, ReplicaKey, Term};

const FORMAT: u8 = 2;
/// The same, followed by the keys of the unsure replicas.
const FORMAT_WITH_UNSURE: u8 = 3;
/// The same, and then the extras of the control state.
const FORMAT_WITH_EXTRAS: u8 = 4;
/// The same, and then its fields of format level 4.
const FORMAT_WITH_LEVEL_4: u8 = 5;
/// The same, and then its `ShardSetting`.
const FORMAT_WITH_SHARD_SETTING: u8 = 6;
/// Format 3, then all additions of the control state, then the keys of the complete replicas. From
/// format level 7.
const FORMAT_WITH_LEVEL_7: u8 = 7;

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
    /// It is unsure, and neither answers nor a leader have helped. Its log is valid up to `last`.
    #[borsh(skip)]
    pub is_unsure: bool,
    /// Its log has all committed entries, because no quorum exists without it. Needs
    /// `Feature::SecondVoter`.
    #[borsh(skip)]
    pub is_complete: bool,
}

impl HeldReplica {
    /// Whether it counts towards a quorum, if it is a voter.
    pub fn can_vote(&self) -> bool {
        !self.is_damaged && !self.is_unsure
    }
}

impl Inventory {
    pub fn encode(&self) -> Bytes {
        let unsure = self.replicas.iter().filter(|replica| replica.is_unsure);
        let unsure: Vec<ReplicaKey> = unsure.map(|replica| replica.key).collect();
        let complete = self.replicas.iter().filter(|replica| replica.is_complete);
        let complete: Vec<ReplicaKey> = complete.map(|replica| replica.key).collect();
        if !complete.is_empty() || self.control.has_level_7_fields() {
            let additions = (self.control.all_additions(), &self.control.client_settings);
            let parts = (self, unsure, additions, complete);
            return encode_with_format(FORMAT_WITH_LEVEL_7, &parts);
        }
        if let Some(setting) = self.control.shard_setting {
            let extras = self.control.extras().unwrap_or_default();
            let parts = (self, unsure, extras, self.control.level_4().unwrap_or_default(), setting);
            return encode_with_format(FORMAT_WITH_SHARD_SETTING, &parts);
        }
        if let Some(level_4) = self.control.level_4() {
            let parts = (self, unsure, self.control.extras().unwrap_or_default(), level_4);
            return encode_with_format(FORMAT_WITH_LEVEL_4, &parts);
        }
        if let Some(extras) = self.control.extras() {
            return encode_with_format(FORMAT_WITH_EXTRAS, &(self, unsure, extras));
        }
        if unsure.is_empty() {
            return encode_with_format(FORMAT, self);
        }
        encode_with_format(FORMAT_WITH_UNSURE, &(self, unsure))
    }

    pub fn decode(bytes: Bytes) -> Result<Inventory, DecodeError> {
        let (mut inventory, unsure): (Inventory, Vec<ReplicaKey>) = match bytes.first() {
            Some(&FORMAT_WITH_LEVEL_7) => {
                let (mut plain, unsure, additions, complete): (
                    Inventory,
                    _,
                    (_, _),
                    Vec<ReplicaKey>,
                ) = decode_with_format(FORMAT_WITH_LEVEL_7, "inventory", bytes)?;
                for replica in &mut plain.replicas {
                    replica.is_complete = complete.contains(&replica.key);
                }
                let (additions, client_settings) = additions;
                let mut control = plain.control.with_additions(additions);
                control.client_settings = client_settings;
                (Inventory { control, ..plain }, unsure)
            }
            Some(&FORMAT_WITH_SHARD_SETTING) => {
                let (plain, unsure, extras, level_4, setting): (Inventory, _, _, _, _) =
                    decode_with_format(FORMAT_WITH_SHARD_SETTING, "inventory", bytes)?;
                let mut control = plain.control.with_extras(extras).with_level_4(level_4);
                control.shard_setting = Some(setting);
                (Inventory { control, ..plain }, unsure)
            }
            Some(&FORMAT_WITH_LEVEL_4) => {
                let (plain, unsure, extras, level_4): (Inventory, _, _, _) =
                    decode_with_format(FORMAT_WITH_LEVEL_4, "inventory", bytes)?;
                let control = plain.control.with_extras(extras).with_level_4(level_4);
                (Inventory { control, ..plain }, unsure)
            }
            Some(&FORMAT_WITH_EXTRAS) => {
                let (plain, unsure, extras): (Inventory, _, _) =
                    decode_with_format(FORMAT_WITH_EXTRAS, "inventory", bytes)?;
                (Inventory { control: plain.control.with_extras(extras), ..plain }, unsure)
            }
            Some(&FORMAT_WITH_UNSURE) => {
                decode_with_format(FORMAT_WITH_UNSURE, "inventory", bytes)?
            }
            _ => (decode_with_format(FORMAT, "inventory", bytes)?, Vec::new()),
        };
        for replica in &mut inventory.replicas {
            replica.is_unsure = unsure.contains(&replica.key);
        }
        Ok(Inventory { control: inventory.control.check_complete()?, ..inventory })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_protocol::status::PointStatus;
    use flotilla_types::ReplicaId;
    use flotilla_types::{ClusterId, NodeId};

    fn inventory(is_unsure: bool) -> Inventory {
        let replica = HeldReplica {
            key: ReplicaKey { group: GroupId(3), replica: ReplicaId(4) },
            last: (Term(1), LogIndex(1)),
            commit: LogIndex(1),
            applied: LogIndex(1),
            membership: Membership::default(),
            keys: 0,
            bytes: 0,
            is_damaged: false,
            is_unsure,
            is_complete: false,
        };
        Inventory {
            reaches: vec![],
            control: ControlState::genesis(
                ClusterId(1),
                NodeId(1),
                NodeProfile::new("n1", "", "h:1"),
                1,
                1,
            ),
            under_way: vec![],
            replicas: vec![replica],
        }
    }

    #[test]
    fn unsure_replicas_follow_the_earlier_format() {
        let usual = inventory(false).encode();
        assert_eq!(usual[0], 2);
        let keys = b"\x01\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0";
        let expected = Bytes::from([&[3][..], &usual[1..], keys].concat());
        assert_eq!(inventory(true).encode(), expected);
        assert_eq!(Inventory::decode(expected), Ok(inventory(true)));
    }

    #[test]
    fn complete_replicas_follow_all_additions_of_the_control_state() {
        let mut complete = inventory(false);
        let usual = complete.encode();
        complete.replicas[0].is_complete = true;
        let additions = borsh::to_vec(&(complete.control.all_additions(), None::<u8>)).unwrap();
        let keys = b"\x01\0\0\0\x03\0\0\0\x04\0\0\0\0\0\0\0";
        let expected = Bytes::from([&[7][..], &usual[1..], &[0; 4], &additions, keys].concat());
        assert_eq!(complete.encode(), expected);
        assert_eq!(Inventory::decode(expected), Ok(complete));
    }

    #[test]
    fn extras_of_the_control_state_are_in_all_its_encodings() {
        let mut inventory = inventory(true);
        assert_eq!(inventory.control.encode()[0], 4);
        inventory.control.archive_points.standby =
            Some(PointStatus { point_ms: 1, late_after_ms: 2, loaded: None });
        let state = &inventory.control;
        let rows = state.row_keys().map(|key| (key, state.encode_row(key).unwrap()));
        assert_eq!(ControlState::from_rows(rows).as_ref(), Ok(state));
        assert_eq!(ControlState::decode(state.encode()).as_ref(), Ok(state));
        assert_eq!(Inventory::decode(inventory.encode()), Ok(inventory));
    }
}
