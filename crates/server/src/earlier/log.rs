//! Converts the content of a log of release 0.1, and writes it to a new log.

use super::control;
use bytes::Bytes;
use flotilla_control::ControlState;
use flotilla_node::boot::Identity;
use flotilla_state_machine::apply::earlier;
use flotilla_state_machine::{GENESIS_START, Mutations, ReplicaState};
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{
    InstallPhase, LogBatch, LogError, LogRecord, RaftLog, Recovered, RecoveredReplica,
};
use flotilla_types::wire::{DecodeError, Reader};
use flotilla_types::{
    ClusterId, Entry, EntryKind, GroupId, LogIndex, Member, MemberStep, Membership,
    MembershipChange, ReplicaKey,
};
use std::sync::Arc;

/// A record of entries ends when it has this size.
const RECORD_BYTES: usize = 256 << 10;
/// An upper bound for the bytes that the log adds to the data of an entry.
const ENTRY_OVERHEAD_BYTES: usize = 16;

/// Keeps all entries, terms and votes. After a kill, acknowledged writes may be only in the log.
pub(super) fn convert(mut log: Recovered) -> Result<Recovered, DecodeError> {
    let Some(identity) = log.identity.take() else { return Ok(log) };
    let (identity, genesis) = decode_identity(identity)?;
    log.identity = Some(identity.encode());
    for (key, replica) in &mut log.replicas {
        if let Some(state) = first_state(*key, replica, genesis.as_ref()) {
            replica.first_state = state.encode_with_control();
        }
        for entry in &mut replica.entries {
            entry.data = convert_entry(key.group, entry)?;
        }
    }
    Ok(log)
}

/// Also returns the first control state, if this node created the cluster.
pub(super) fn decode_identity(
    bytes: Bytes,
) -> Result<(Identity, Option<ControlState>), DecodeError> {
    let mut reader = Reader::new(bytes);
    let format = reader.u32("identity format")?;
    if format != 1 {
        return Err(DecodeError::Invalid("identity format", format.into()));
    }
    let mut identity = Identity::new(reader.value("node id")?, reader.value("node name")?);
    let has_cluster = reader.bool("cluster")?;
    let cluster = ClusterId(reader.u128("cluster id")?);
    let copy = reader.bytes("control copy")?;
    let mut genesis = None;
    if reader.bool("genesis")? {
        let shards = control::decode_count(&mut reader, "shards")?;
        let replicas = control::decode_count(&mut reader, "replicas")?;
        let profile = control::decode_profile(&mut reader)?;
        genesis = Some(ControlState::genesis(cluster, identity.node, profile, shards, replicas));
    }
    reader.finish()?;
    let control =
        if copy.is_empty() { genesis.clone() } else { Some(control::decode_state(copy)?) };
    identity.cluster = has_cluster.then_some(cluster);
    identity.control = control.map_or_default(|control| control.encode());
    Ok((identity, genesis))
}

/// The state of a replica before its first entry; `None` after a purge or a snapshot.
fn first_state(
    key: ReplicaKey,
    replica: &RecoveredReplica,
    genesis: Option<&ControlState>,
) -> Option<ReplicaState> {
    if replica.start.0 == LogIndex(0) {
        // It waits for its first snapshot.
        return Some(ReplicaState::new(Membership::default()));
    }
    let genesis = genesis.filter(|_| replica.start == GENESIS_START)?;
    let voters = &genesis.groups.get(&key.group)?.voters;
    let voter = voters.iter().find(|voter| voter.replica == key.replica)?;
    Some(ReplicaState {
        applied: GENESIS_START,
        hash: earlier::DIGEST_PAUSED,
        control: (key.group == GroupId::CONTROL).then(|| Arc::new(genesis.clone())),
        ..ReplicaState::new(Membership::of_voters([*voter]))
    })
}

fn convert_entry(group: GroupId, entry: &Entry) -> Result<Bytes, DecodeError> {
    let data = entry.data.clone();
    if entry.kind == EntryKind::Membership {
        return Ok(decode_membership_change(data)?.encode());
    }
    if !earlier::has_content(entry) {
        return Ok(Bytes::copy_from_slice(&data));
    }
    if group == GroupId::CONTROL {
        return Ok(earlier::mark(&control::decode_command(data)?.encode()));
    }
    // Mutations keep their encoding. An unknown one must fail the conversion, not the node.
    let mut mutations = Mutations::decode(data)?;
    while mutations.next_item()?.is_some() {}
    Ok(earlier::mark(&entry.data))
}

fn decode_membership_change(bytes: Bytes) -> Result<MembershipChange, DecodeError> {
    let mut reader = Reader::new(bytes);
    let steps: Vec<(u8, Member)> = reader.value("membership change")?;
    reader.finish()?;
    let steps = steps.into_iter().map(|(kind, member)| match kind {
        0 => Ok(MemberStep::AddVoter(member)),
        1 => Ok(MemberStep::AddLearner(member)),
        2 => Ok(MemberStep::Remove(member.replica)),
        other => Err(DecodeError::Invalid("membership step", other.into())),
    });
    Ok(MembershipChange { steps: steps.collect::<Result<_, _>>()? })
}

/// The approximate size of all entries in a log.
pub(super) fn bytes(content: &Recovered) -> u64 {
    let entries = content.replicas.values().flat_map(|replica| &replica.entries);
    entries.map(|entry| (entry.data.len() + ENTRY_OVERHEAD_BYTES) as u64).sum()
}

/// Gives an empty log this content, durably.
pub(super) fn write(mut log: RaftLog<FileDisk>, content: &Recovered) -> Result<(), LogError> {
    let identity = content.identity.clone().map(LogRecord::Identity);
    let tombstones = content.tombstones.iter().map(|key| LogRecord::Tombstone { replica: *key });
    let replicas = content.replicas.iter().flat_map(|(key, replica)| records_of(*key, replica));
    for record in identity.into_iter().chain(tombstones).chain(replicas) {
        log.append(&LogBatch { records: vec![record] })?;
    }
    log.sync()?;
    log.seal()
}

fn records_of(replica: ReplicaKey, content: &RecoveredReplica) -> Vec<LogRecord> {
    let state = content.first_state.clone();
    let mut records = vec![LogRecord::Created { replica, start: content.start, state }];
    match content.install {
        Some((InstallPhase::Installing, snapshot)) => {
            records.push(LogRecord::Installing { replica, snapshot });
        }
        Some((InstallPhase::Installed, snapshot)) => {
            let (through, term) = content.start;
            records.push(LogRecord::Installed { replica, snapshot });
            records.push(LogRecord::Purge { replica, through, term });
        }
        None => {}
    }
    let mut bytes = 0;
    let fills_record = |entry: &Entry| {
        bytes += entry.data.len() + ENTRY_OVERHEAD_BYTES;
        let is_full = bytes >= RECORD_BYTES;
        if is_full {
            bytes = 0;
        }
        is_full
    };
    for entries in content.entries.split_inclusive(fills_record) {
        records.push(LogRecord::Entries { replica, entries: entries.to_vec() });
    }
    records.push(LogRecord::HardState { replica, hard_state: content.hard_state });
    records
}
