//! How the nodes of a cluster present themselves to Redis clients (decision 128).

use borsh::{BorshDeserialize, BorshSerialize};

/// A cluster stores them when it is created. A flag of a node overrides them on that node.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ClientSettings {
    /// Whether clients may use `CLUSTER`.
    pub has_cluster_commands: bool,
    /// Whether health checks fail while the node serves no key.
    pub has_strict_ping: bool,
    /// The name for which Sentinel clients ask.
    pub master_name: String,
    /// Whether the Sentinel lists the other nodes as replicas.
    pub lists_replicas: bool,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ControlState, Inventory};
    use bytes::Bytes;
    use flotilla_protocol::request::NodeProfile;
    use flotilla_types::{ClusterId, NodeId};

    #[test]
    fn settings_keep_their_bytes_in_all_encodings_of_the_state() {
        let profile = NodeProfile::new("n1", "a:1", "a:2");
        let mut state = ControlState::genesis(ClusterId(1), NodeId(1), profile, 2, 3);
        let earlier = state.encode();
        state.client_settings = Some(ClientSettings {
            has_cluster_commands: false,
            has_strict_ping: true,
            master_name: "m".to_owned(),
            lists_replicas: true,
        });
        let unset_fields = [0; 29];
        let settings = b"\x00\x01\x01\0\0\0m\x01";
        let expected = Bytes::from([&[9][..], &earlier[1..], &unset_fields, settings].concat());
        assert_eq!(state.encode(), expected);
        assert_eq!(ControlState::decode(expected).as_ref(), Ok(&state));
        let rows = state.row_keys().map(|key| (key, state.encode_row(key).unwrap()));
        assert_eq!(ControlState::from_rows(rows).as_ref(), Ok(&state));
        let inventory =
            Inventory { reaches: vec![], control: state, under_way: vec![], replicas: vec![] };
        assert_eq!(Inventory::decode(inventory.encode()), Ok(inventory));
    }
}
