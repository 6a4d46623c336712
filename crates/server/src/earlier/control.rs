//! Decodes the control states and commands of release 0.1 (docs/internals/formats.md,
//! "Release 0.1").
//!
//! Nodes convert alone, and perhaps with different releases. So the results depend only on the old
//! bytes, and must never change.

use bytes::Bytes;
use flotilla_control::{
    ControlCommand, ControlState, GroupRecord, GroupRecovery, Layout, NodeRecord, NodeState,
    RecoveredGroup, Recovery, RowKey,
};
use flotilla_host::data_dir::CONVERTED_FORMAT;
use flotilla_protocol::request::{Formats, LinkSecurity, NodeProfile};
use flotilla_types::wire::{DecodeError, Reader};
use flotilla_types::{ClusterId, IdMap, ReplicaId, SLOT_COUNT, Timestamp};
use std::collections::BTreeMap;

const FORMAT: u8 = 1;

/// A whole state, as the identity stores it.
pub(super) fn decode_state(bytes: Bytes) -> Result<ControlState, DecodeError> {
    let rows = decode_all(bytes, |reader| {
        let mut rows = BTreeMap::new();
        while reader.remaining() > 0 {
            rows.insert(RowKey::decode(&reader.bytes("row name")?)?, reader.bytes("row")?);
        }
        Ok(rows)
    })?;
    decode_rows(rows)
}

pub(super) fn decode_rows(mut rows: BTreeMap<RowKey, Bytes>) -> Result<ControlState, DecodeError> {
    let header = rows.remove(&RowKey::Header).ok_or(DecodeError::Short("control header"))?;
    let mut state = decode_all(header, decode_header)?;
    for (key, row) in rows {
        match key {
            RowKey::Node(node) => {
                state.nodes.insert(node, decode_all(row, decode_node)?);
            }
            RowKey::Group(group) => {
                state.groups.insert(group, decode_all(row, decode_group)?);
            }
            _ => return Err(DecodeError::Invalid("control row kind", key.encode()[0].into())),
        }
    }
    Ok(state)
}

/// Release 0.1 never proposed its kinds 2 and 9.
pub(super) fn decode_command(bytes: Bytes) -> Result<ControlCommand, DecodeError> {
    decode_all(bytes, |reader| {
        Ok(match reader.u8("command kind")? {
            1 => ControlCommand::AddNode {
                node: reader.value("node")?,
                profile: decode_profile(reader)?,
                replaces: reader.value("replaced node")?,
            },
            3 => ControlCommand::DrainNode { node: reader.value("node")? },
            4 => ControlCommand::ActivateNode { node: reader.value("node")? },
            5 => ControlCommand::RemoveNode {
                node: reader.value("node")?,
                removal: reader.value("removal")?,
            },
            6 => ControlCommand::SetGroup {
                group: reader.value("group")?,
                expected_epoch: reader.u64("epoch")?,
                voters: reader.value("voters")?,
                learners: reader.value("learners")?,
                preferred_leader: reader.value("leader")?,
            },
            7 => ControlCommand::ReseedReplica {
                group: reader.value("group")?,
                replica: reader.value("replica")?,
            },
            8 => ControlCommand::ConfirmLeft {
                group: reader.value("group")?,
                expected_epoch: reader.u64("epoch")?,
                replicas: reader.value("replicas")?,
            },
            10 => ControlCommand::SetRebalancing { rebalancing: reader.value("rebalancing")? },
            11 => ControlCommand::LeaveNode { node: reader.value("node")? },
            12 => ControlCommand::SetMoveRate { bytes_per_second: reader.u64("move rate")? },
            13 => ControlCommand::Recover(decode_recovery(reader)?),
            other => return Err(DecodeError::Invalid("command kind", other.into())),
        })
    })
}

/// The node gets plain links, and no key until it reports one.
pub(super) fn decode_profile(reader: &mut Reader) -> Result<NodeProfile, DecodeError> {
    let profile = NodeProfile {
        name: reader.value("name")?,
        http: reader.value::<Option<String>>("HTTP address")?.unwrap_or_default(),
        peer: reader.value("peer address")?,
        resp: reader.value("Redis address")?,
        zone: reader.value("zone")?,
        weight: reader.u32("weight")?,
        formats: Formats { min: 1, max: CONVERTED_FORMAT },
        data_format: CONVERTED_FORMAT,
        security: LinkSecurity { public_key: String::new(), accepts_plain: true },
    };
    reader.value::<Formats>("formats")?;
    Ok(profile)
}

/// A number of shards or replicas.
pub(super) fn decode_count(reader: &mut Reader, what: &'static str) -> Result<u32, DecodeError> {
    match reader.u32(what)? {
        count @ 1..=SLOT_COUNT => Ok(count),
        other => Err(DecodeError::Invalid(what, other.into())),
    }
}

/// Decodes all bytes after the format.
fn decode_all<T>(
    bytes: Bytes,
    decode: impl FnOnce(&mut Reader) -> Result<T, DecodeError>,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let format = reader.u8("control format")?;
    if format != FORMAT {
        return Err(DecodeError::Format("control data", format));
    }
    let value = decode(&mut reader)?;
    reader.finish()?;
    Ok(value)
}

fn decode_header(reader: &mut Reader) -> Result<ControlState, DecodeError> {
    let cluster = ClusterId(reader.u128("cluster")?);
    let shards = decode_count(reader, "shards")?;
    let replicas_desired = decode_count(reader, "replicas")?;
    reader.u32("format level")?;
    Ok(ControlState {
        verdicts: Default::default(),
        leader_preference: Vec::new(),
        databases: Default::default(),
        named_archives: Vec::new(),
        shard_setting: None,
        join_limits: Vec::new(),
        client_settings: None,
        cluster,
        shards_min: shards,
        layout: Layout::even(shards),
        replicas_desired,
        format_level: CONVERTED_FORMAT,
        epoch: reader.u64("epoch")?,
        next_replica: reader.u64("next replica")?,
        rebalancing: reader.value("rebalancing")?,
        move_bytes_per_second: reader.u64("move rate")?,
        upgrade: None,
        nodes: IdMap::new(),
        groups: IdMap::new(),
        users: BTreeMap::new(),
        authorities: Vec::new(),
        join_tokens: Vec::new(),
        last_backup: Timestamp(0),
        keyspace_events: None,
        archive_points: Default::default(),
    })
}

fn decode_node(reader: &mut Reader) -> Result<NodeRecord, DecodeError> {
    let epoch = reader.u64("epoch")?;
    let state = match reader.u8("node state")? {
        0 => NodeState::Active,
        1 => NodeState::Draining,
        2 => NodeState::Removed,
        3 => NodeState::Leaving,
        other => return Err(DecodeError::Invalid("node state", other.into())),
    };
    Ok(NodeRecord { epoch, state, profile: decode_profile(reader)? })
}

fn decode_group(reader: &mut Reader) -> Result<GroupRecord, DecodeError> {
    let mut record = GroupRecord {
        epoch: reader.u64("epoch")?,
        voters: reader.value("voters")?,
        learners: reader.value("learners")?,
        leaving: reader.value("leaving replicas")?,
        lost: reader.value("lost replicas")?,
        preferred_leader: reader.value("leader")?,
        recovery: None,
    };
    if reader.remaining() > 0 {
        let voter = reader.value("recovered voter")?;
        record.recovery = Some(GroupRecovery { voter, from: decode_optional_replica(reader)? });
    }
    Ok(record)
}

fn decode_recovery(reader: &mut Reader) -> Result<Recovery, DecodeError> {
    let removed = reader.value("removed nodes")?;
    let mut groups = Vec::new();
    for _ in 0..reader.u32("recovered groups")? {
        groups.push(RecoveredGroup {
            group: reader.value("group")?,
            voter: reader.value("voter")?,
            from: decode_optional_replica(reader)?,
            expected_epoch: reader.u64("epoch")?,
        });
    }
    Ok(Recovery {
        removed,
        groups,
        known: reader.value("known members")?,
        epoch_floor: reader.u64("epoch")?,
        next_replica: reader.u64("next replica")?,
    })
}

fn decode_optional_replica(reader: &mut Reader) -> Result<Option<ReplicaId>, DecodeError> {
    let id = reader.u64("replica")?;
    Ok((id != 0).then_some(ReplicaId(id)))
}
