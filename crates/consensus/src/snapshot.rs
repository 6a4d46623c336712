//! Metadata of snapshots: a position and a membership. The node sends the rows separately.

use crate::membership;
use bytes::BytesMut;
use flotilla_types::wire::Reader;
use flotilla_types::{LogIndex, Membership, Term};
use raft::eraftpb;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot includes.
    pub index: LogIndex,
    /// The term of that entry.
    pub term: Term,
    /// The membership as of that entry.
    pub membership: Membership,
}

impl SnapshotMeta {
    /// Converts to the library's type. `data` contains the membership in our encoding, which
    /// includes the nodes.
    pub(crate) fn to_raft(&self) -> eraftpb::Snapshot {
        let mut data = BytesMut::new();
        self.membership.encode(&mut data);
        let mut snapshot = eraftpb::Snapshot { data: data.freeze(), ..Default::default() };
        let metadata = snapshot.mut_metadata();
        metadata.index = self.index.0;
        metadata.term = self.term.0;
        metadata.set_conf_state(membership::to_conf_state(&self.membership));
        snapshot
    }

    /// The inverse of [`SnapshotMeta::to_raft`].
    pub(crate) fn from_raft(snapshot: &eraftpb::Snapshot) -> SnapshotMeta {
        let metadata = snapshot.get_metadata();
        let membership = Membership::decode(&mut Reader::new(snapshot.data.clone()))
            .expect("`to_raft` encoded the data");
        SnapshotMeta { index: LogIndex(metadata.index), term: Term(metadata.term), membership }
    }
}
