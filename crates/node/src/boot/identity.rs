//! The node's identity, and the log batches that create or join a cluster. They are synced before
//! the node sends its first message (decision 9).

use bytes::{BufMut, Bytes, BytesMut};
use flotilla_control::ControlState;
use flotilla_state_machine::{GENESIS_START, ReplicaState};
use flotilla_storage::log::{LogBatch, LogRecord};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{ClusterId, GroupId, Membership, NodeId, ReplicaKey};
use std::sync::Arc;

const FORMAT: u32 = 1;

/// The identity of a node. The latest record in the log is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// A random id, created with the data directory.
    pub node: NodeId,
    pub name: String,
    /// `None` until the node has created or joined a cluster.
    pub cluster: Option<ClusterId>,
    /// The encoded control state; empty without a cluster. It is updated when the addresses of
    /// other nodes change, so that a restarted node finds them.
    pub control: Bytes,
}

impl Identity {
    /// The identity of a node without a cluster.
    pub fn new(node: NodeId, name: String) -> Identity {
        Identity { node, name, cluster: None, control: Bytes::new() }
    }

    /// Encodes the identity (docs/internals/formats.md, "Identity").
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u32_le(FORMAT);
        out.put_u64_le(self.node.0);
        out.write_bytes(self.name.as_bytes());
        out.write_bool(self.cluster.is_some());
        out.put_u128_le(self.cluster.map_or(0, |cluster| cluster.0));
        out.write_bytes(&self.control);
        out.freeze()
    }

    /// # Errors
    /// If the bytes are invalid or have a later format.
    pub fn decode(bytes: Bytes) -> Result<Identity, DecodeError> {
        let mut reader = Reader::new(bytes);
        let format = reader.u32("identity format")?;
        if format != FORMAT {
            return Err(DecodeError::Invalid("identity format", u64::from(format)));
        }
        let node = NodeId(reader.u64("node id")?);
        let name = String::from_utf8(reader.bytes("node name")?.to_vec())
            .map_err(|_| DecodeError::Invalid("node name", 0))?;
        let has_cluster = reader.bool("cluster")?;
        let cluster = ClusterId(reader.u128("cluster id")?);
        let cluster = has_cluster.then_some(cluster);
        let control = reader.bytes("control copy")?;
        reader.finish()?;
        Ok(Identity { node, name, cluster, control })
    }

    /// The last recorded control state; `None` without a cluster.
    ///
    /// # Errors
    /// If it cannot be decoded.
    pub fn last_control(&self) -> Result<Option<ControlState>, DecodeError> {
        if self.control.is_empty() {
            Ok(None)
        } else {
            ControlState::decode(self.control.clone()).map(Some)
        }
    }

    fn record(&self) -> LogRecord {
        LogRecord::Identity(self.encode())
    }
}

/// Records an identity without a cluster.
pub fn new_identity(identity: &Identity) -> LogBatch {
    LogBatch { records: vec![identity.record()] }
}

/// Creates a cluster of one node: identity, control group and all shards in one synced log write.
pub fn genesis(identity: Identity, control: ControlState) -> (Identity, LogBatch) {
    let identity =
        Identity { cluster: Some(control.cluster), control: control.encode(), ..identity };
    let control = Arc::new(control);
    let mut records = vec![identity.record()];
    for (group, record) in &control.groups {
        for voter in &record.voters {
            let state = ReplicaState {
                applied: GENESIS_START,
                control: (*group == GroupId::CONTROL).then(|| Arc::clone(&control)),
                ..ReplicaState::new(Membership::of_voters([*voter]))
            };
            records.push(created(ReplicaKey { group: *group, replica: voter.replica }, &state));
        }
    }
    (identity, LogBatch { records })
}

/// The record that creates a replica in this state.
pub(crate) fn created(replica: ReplicaKey, state: &ReplicaState) -> LogRecord {
    LogRecord::Created { replica, start: state.applied, state: state.encode_with_control() }
}

/// Records that the node belongs to the cluster of this control state.
pub fn joined(identity: Identity, state: &ControlState) -> (Identity, LogBatch) {
    let identity = Identity { cluster: Some(state.cluster), control: state.encode(), ..identity };
    let batch = LogBatch { records: vec![identity.record()] };
    (identity, batch)
}
