//! Records of the log and their encoding (docs/internals/formats.md, "The Raft log").
//!
//! The records of each replica have consecutive sequence numbers. They show which replicas lost
//! records in a damaged range: a replica whose next record has the next number lost none.

use bytes::BufMut;
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{Entry, EntryKind, GroupId, HardState, LogIndex, ReplicaId, ReplicaKey, Term};

/// A change of the log's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogRecord {
    /// The node's identity, opaque to the log. The latest one is valid.
    Identity(Bytes),
    /// Whether damage may have hidden replicas: all records of a new replica can be in one damaged
    /// range. Recovery sets it. The node clears it when it knows all its replicas from another
    /// source.
    HiddenReplicas(bool),
    /// Whether the replicas may have forgotten votes or entries. Recovery sets it if the log ends
    /// in a bad sector.
    Unsure(bool),
    /// Consecutive entries of a replica. They replace all its entries from the first index on. That
    /// index must be after the purged entries, and at most one after the last entry.
    Entries { replica: ReplicaKey, entries: Vec<Entry> },
    /// The latest one is valid.
    HardState { replica: ReplicaKey, hard_state: HardState },
    /// The store has durably applied the entries up to `through`, so they are no longer needed.
    Purge { replica: ReplicaKey, through: LogIndex, term: Term },
    /// The installation of a snapshot has begun. The store may have either generation.
    Installing { replica: ReplicaKey, snapshot: InstallRecord },
    /// A snapshot is installed. The replica's log starts after it.
    Installed { replica: ReplicaKey, snapshot: InstallRecord },
    /// A new replica.
    Created {
        replica: ReplicaKey,
        /// The position before the first entry.
        start: (LogIndex, Term),
        /// Its state at `start`, opaque to the log. It is kept until entries are purged. Until
        /// then, the rows of the replica can be rebuilt from the log alone.
        state: Bytes,
    },
    /// The replica is permanently removed. Later records of it are skipped.
    Tombstone { replica: ReplicaKey },
}

/// A snapshot that is being installed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InstallRecord {
    /// The last entry that the snapshot includes.
    pub index: LogIndex,
    pub term: Term,
    /// The generation of its rows.
    pub generation: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstallPhase {
    Installing,
    Installed,
}

/// Records that are written together. Recovery finds all of them or none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogBatch {
    /// They take effect in this order.
    pub records: Vec<LogRecord>,
}

impl LogRecord {
    /// `None` for records of the node itself.
    pub fn replica(&self) -> Option<ReplicaKey> {
        match self {
            LogRecord::Identity(_) | LogRecord::HiddenReplicas(_) | LogRecord::Unsure(_) => None,
            LogRecord::Entries { replica, .. }
            | LogRecord::HardState { replica, .. }
            | LogRecord::Purge { replica, .. }
            | LogRecord::Installing { replica, .. }
            | LogRecord::Installed { replica, .. }
            | LogRecord::Created { replica, .. }
            | LogRecord::Tombstone { replica } => Some(*replica),
        }
    }

    pub(super) fn encoded_len(&self) -> usize {
        match self {
            LogRecord::Identity(identity) => 1 + 4 + identity.len(),
            LogRecord::HiddenReplicas(_) | LogRecord::Unsure(_) => 1 + 1,
            LogRecord::Entries { entries, .. } => entries_len(entries),
            LogRecord::HardState { .. } => PREFIX_BYTES + HARD_STATE_BYTES,
            LogRecord::Purge { .. } => PREFIX_BYTES + 16,
            LogRecord::Created { state, .. } => PREFIX_BYTES + 16 + 4 + state.len(),
            LogRecord::Installing { .. } | LogRecord::Installed { .. } => PREFIX_BYTES + 20,
            LogRecord::Tombstone { .. } => PREFIX_BYTES,
        }
    }

    pub(super) fn encode(&self, sequence: u64, out: &mut Vec<u8>) {
        match self {
            LogRecord::Identity(identity) => {
                out.put_u8(kind::IDENTITY);
                out.write_bytes(identity);
            }
            LogRecord::HiddenReplicas(possible) => {
                out.put_u8(kind::HIDDEN_REPLICAS);
                out.write_bool(*possible);
            }
            LogRecord::Unsure(is_unsure) => {
                out.put_u8(kind::UNSURE);
                out.write_bool(*is_unsure);
            }
            LogRecord::Entries { replica, entries } => {
                encode_entries(kind::ENTRIES, *replica, sequence, entries, out)
            }
            LogRecord::HardState { replica, hard_state } => {
                put_prefix(kind::HARD_STATE, *replica, sequence, out);
                put_hard_state(hard_state, out);
            }
            LogRecord::Purge { replica, through, term } => {
                put_prefix(kind::PURGE, *replica, sequence, out);
                put_position((*through, *term), out);
            }
            LogRecord::Installing { replica, snapshot } => {
                put_prefix(kind::INSTALLING, *replica, sequence, out);
                put_install(snapshot, out);
            }
            LogRecord::Installed { replica, snapshot } => {
                put_prefix(kind::INSTALLED, *replica, sequence, out);
                put_install(snapshot, out);
            }
            LogRecord::Created { replica, start, state } => {
                put_prefix(kind::CREATED, *replica, sequence, out);
                put_position(*start, out);
                out.write_bytes(state);
            }
            LogRecord::Tombstone { replica } => {
                put_prefix(kind::TOMBSTONE, *replica, sequence, out)
            }
        }
    }
}

/// A decoded record. Its entries are not decoded yet.
#[derive(Debug)]
pub(super) enum StoredRecord {
    Identity(Bytes),
    HiddenReplicas(bool),
    Unsure(bool),
    Entries { first: u64, count: u32, moved: bool },
    HardState(HardState),
    Purge(LogIndex, Term),
    Install(InstallPhase, InstallRecord),
    Created((LogIndex, Term), Bytes),
    Tombstone,
    Opening(OpeningHead),
    State(ReplicaImage),
    Buried,
}

/// The first record of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OpeningHead {
    /// End of the log in the previous segment; 0 if there is none.
    pub(super) previous_end: u32,
    pub(super) replica_count: u32,
    pub(super) tombstone_count: u32,
}

/// The state of a replica at the start of a segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReplicaImage {
    pub(super) hard_state: HardState,
    pub(super) start: (LogIndex, Term),
    pub(super) last: u64,
    pub(super) install: Option<(InstallPhase, InstallRecord)>,
    /// Damage may have removed records of it, so it must not be used.
    pub(super) lost: bool,
    /// See [`LogRecord::Created`]. Empty after a purge.
    pub(super) first_state: Bytes,
}

#[derive(Debug)]
pub(super) struct Decoded {
    /// The replica and the sequence number.
    pub(super) replica: Option<(ReplicaKey, u64)>,
    pub(super) record: StoredRecord,
}

/// The layout of records. Both have the log format 1, so the reader must know which one to expect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RecordLayout {
    #[default]
    Current,
    /// Release 0.1 stored no first states and no hidden replicas.
    Release01,
}

mod kind {
    pub(super) const END: u8 = 0;
    pub(super) const IDENTITY: u8 = 1;
    pub(super) const ENTRIES: u8 = 2;
    pub(super) const MOVED: u8 = 3;
    pub(super) const HARD_STATE: u8 = 4;
    pub(super) const PURGE: u8 = 5;
    pub(super) const INSTALLING: u8 = 6;
    pub(super) const INSTALLED: u8 = 7;
    pub(super) const CREATED: u8 = 8;
    pub(super) const TOMBSTONE: u8 = 9;
    pub(super) const OPENING: u8 = 10;
    pub(super) const STATE: u8 = 11;
    pub(super) const BURIED: u8 = 12;
    pub(super) const HIDDEN_REPLICAS: u8 = 13;
    pub(super) const UNSURE: u8 = 14;
}

/// Kind, group, replica, sequence number.
const PREFIX_BYTES: usize = 1 + 4 + 8 + 8;
const HARD_STATE_BYTES: usize = 8 + 1 + 8 + 8;
/// Indexes and sequence numbers are below this. No replica writes that many records, and recovery
/// can add such numbers without overflow.
const NUMBER_END: u64 = 1 << 48;
/// Term, kind, length.
const ENTRY_HEAD_BYTES: usize = 8 + 1 + 4;

fn put_prefix(kind: u8, replica: ReplicaKey, sequence: u64, out: &mut Vec<u8>) {
    out.put_u8(kind);
    out.put_u32_le(replica.group.0);
    out.put_u64_le(replica.replica.0);
    out.put_u64_le(sequence);
}

fn put_position((index, term): (LogIndex, Term), out: &mut Vec<u8>) {
    out.put_u64_le(index.0);
    out.put_u64_le(term.0);
}

fn put_hard_state(hard_state: &HardState, out: &mut Vec<u8>) {
    out.put_u64_le(hard_state.term.0);
    out.write_bool(hard_state.vote.is_some());
    out.put_u64_le(hard_state.vote.map_or(0, |vote| vote.0));
    out.put_u64_le(hard_state.commit.0);
}

fn put_install(snapshot: &InstallRecord, out: &mut Vec<u8>) {
    put_position((snapshot.index, snapshot.term), out);
    out.put_u32_le(snapshot.generation);
}

pub(super) fn entries_len(entries: &[Entry]) -> usize {
    PREFIX_BYTES
        + 16
        + entries.iter().map(|entry| ENTRY_HEAD_BYTES + entry.data.len()).sum::<usize>()
}

/// Appends a record that repeats `entries`, so that an old segment can be removed.
pub(super) fn encode_moved(
    replica: ReplicaKey,
    sequence: u64,
    entries: &[Entry],
    out: &mut Vec<u8>,
) {
    encode_entries(kind::MOVED, replica, sequence, entries, out);
}

fn encode_entries(
    kind: u8,
    replica: ReplicaKey,
    sequence: u64,
    entries: &[Entry],
    out: &mut Vec<u8>,
) {
    put_prefix(kind, replica, sequence, out);
    let first = entries.first().expect("the record has entries").index;
    out.put_u64_le(first.0);
    out.put_u32_le(u32::try_from(entries.len()).expect("a batch has fewer than 2^32 entries"));
    let length_at = out.len();
    out.put_u32_le(0);
    for (entry, index) in entries.iter().zip(first.0..) {
        assert!(
            entry.index.0 == index,
            "a record of {replica} has entry {} at index {index}",
            entry.index
        );
        out.put_u64_le(entry.term.0);
        out.put_u8(entry.kind as u8);
        out.write_bytes(&entry.data);
    }
    let length = u32::try_from(out.len() - length_at - 4).expect("a batch is shorter than 4 GiB");
    out[length_at..length_at + 4].copy_from_slice(&length.to_le_bytes());
}

pub(super) fn encode_opening(head: OpeningHead, out: &mut Vec<u8>) {
    out.put_u8(kind::OPENING);
    out.put_u32_le(head.previous_end);
    out.put_u32_le(head.replica_count);
    out.put_u32_le(head.tombstone_count);
}

pub(super) fn encode_state(
    replica: ReplicaKey,
    sequence: u64,
    image: &ReplicaImage,
    out: &mut Vec<u8>,
) {
    put_prefix(kind::STATE, replica, sequence, out);
    put_hard_state(&image.hard_state, out);
    put_position(image.start, out);
    out.put_u64_le(image.last);
    out.put_u8(match image.install {
        None => 0,
        Some((InstallPhase::Installing, _)) => 1,
        Some((InstallPhase::Installed, _)) => 2,
    });
    put_install(&image.install.map_or_else(InstallRecord::default, |(_, snapshot)| snapshot), out);
    out.write_bool(image.lost);
    out.write_bytes(&image.first_state);
}

/// Appends a tombstone that is part of an opening.
pub(super) fn encode_buried(replica: ReplicaKey, out: &mut Vec<u8>) {
    put_prefix(kind::BURIED, replica, 0, out);
}

/// The next record; `None` at the end of the batch.
pub(super) fn decode(
    reader: &mut Reader,
    layout: RecordLayout,
) -> Result<Option<Decoded>, DecodeError> {
    if reader.remaining() == 0 {
        return Ok(None);
    }
    let kind = reader.u8("record kind")?;
    let without_replica = |record| Ok(Some(Decoded { replica: None, record }));
    match kind {
        kind::END => return Ok(None),
        kind::IDENTITY => {
            return without_replica(StoredRecord::Identity(copied(reader, "identity")?));
        }
        kind::HIDDEN_REPLICAS if layout == RecordLayout::Current => {
            return without_replica(StoredRecord::HiddenReplicas(reader.bool("hidden replicas")?));
        }
        kind::UNSURE if layout == RecordLayout::Current => {
            return without_replica(StoredRecord::Unsure(reader.bool("unsure")?));
        }
        kind::OPENING => {
            let previous_end = reader.u32("end of the previous segment")?;
            let replica_count = reader.u32("replica count")?;
            let tombstone_count = reader.u32("tombstone count")?;
            return without_replica(StoredRecord::Opening(OpeningHead {
                previous_end,
                replica_count,
                tombstone_count,
            }));
        }
        _ => {}
    }
    let replica = ReplicaKey {
        group: GroupId(reader.u32("group")?),
        replica: ReplicaId(reader.u64("replica")?),
    };
    let sequence = number(reader, "sequence number")?;
    let record = match kind {
        kind::ENTRIES | kind::MOVED => {
            let first = number(reader, "first index")?;
            let count = reader.u32("entry count")?;
            let bytes = reader.bytes("entries")?.len();
            // Recovery allocates memory for this count.
            let is_valid = count > 0 && count as usize <= bytes / ENTRY_HEAD_BYTES;
            if !is_valid || first == 0 {
                return Err(DecodeError::Invalid("entry count", u64::from(count)));
            }
            StoredRecord::Entries { first, count, moved: kind == kind::MOVED }
        }
        kind::HARD_STATE => StoredRecord::HardState(hard_state(reader)?),
        kind::PURGE => position(reader).map(|(index, term)| StoredRecord::Purge(index, term))?,
        kind::INSTALLING => StoredRecord::Install(InstallPhase::Installing, install(reader)?),
        kind::INSTALLED => StoredRecord::Install(InstallPhase::Installed, install(reader)?),
        kind::CREATED => StoredRecord::Created(position(reader)?, first_state(reader, layout)?),
        kind::TOMBSTONE => StoredRecord::Tombstone,
        kind::STATE => StoredRecord::State(ReplicaImage {
            hard_state: hard_state(reader)?,
            start: position(reader)?,
            last: number(reader, "last index")?,
            install: {
                let phase = reader.u8("install phase")?;
                let snapshot = install(reader)?;
                match phase {
                    0 => None,
                    1 => Some((InstallPhase::Installing, snapshot)),
                    2 => Some((InstallPhase::Installed, snapshot)),
                    other => return Err(DecodeError::Invalid("install phase", u64::from(other))),
                }
            },
            lost: reader.bool("lost")?,
            first_state: first_state(reader, layout)?,
        }),
        kind::BURIED => StoredRecord::Buried,
        other => return Err(DecodeError::Invalid("record kind", u64::from(other))),
    };
    Ok(Some(Decoded { replica: Some((replica, sequence)), record }))
}

/// Appends the entries of the next record in `from..end` to `out`, until `room` returns false. They
/// share the memory of the reader.
pub(super) fn decode_entries(
    reader: &mut Reader,
    from: u64,
    end: u64,
    out: &mut Vec<Entry>,
    mut room: impl FnMut(&Entry) -> bool,
) -> Result<(), DecodeError> {
    let kind = reader.u8("record kind")?;
    if kind != kind::ENTRIES && kind != kind::MOVED {
        return Err(DecodeError::Invalid("record kind", u64::from(kind)));
    }
    reader.u32("group")?;
    reader.u64("replica")?;
    reader.u64("sequence number")?;
    let first = reader.u64("first index")?;
    let count = reader.u32("entry count")?;
    let mut entries = Reader::new(reader.bytes("entries")?);
    for index in first..end.min(first.saturating_add(u64::from(count))) {
        let term = Term(entries.u64("entry term")?);
        let kind = entries.u8("entry kind")?;
        let kind = EntryKind::from_byte(kind)
            .ok_or(DecodeError::Invalid("entry kind", u64::from(kind)))?;
        let data = entries.bytes("entry data")?;
        if index >= from {
            let entry = Entry { index: LogIndex(index), term, kind, data };
            if !room(&entry) {
                break;
            }
            out.push(entry);
        }
    }
    Ok(())
}

fn number(reader: &mut Reader, what: &'static str) -> Result<u64, DecodeError> {
    let number = reader.u64(what)?;
    if number < NUMBER_END { Ok(number) } else { Err(DecodeError::Invalid(what, number)) }
}

/// Copies a byte string, so that it does not keep the segment in memory.
fn copied(reader: &mut Reader, what: &'static str) -> Result<Bytes, DecodeError> {
    Ok(Bytes::copy_from_slice(&reader.bytes(what)?))
}

fn first_state(reader: &mut Reader, layout: RecordLayout) -> Result<Bytes, DecodeError> {
    match layout {
        RecordLayout::Current => copied(reader, "first state"),
        RecordLayout::Release01 => Ok(Bytes::new()),
    }
}

fn position(reader: &mut Reader) -> Result<(LogIndex, Term), DecodeError> {
    Ok((LogIndex(number(reader, "index")?), Term(reader.u64("term")?)))
}

fn install(reader: &mut Reader) -> Result<InstallRecord, DecodeError> {
    let (index, term) = position(reader)?;
    Ok(InstallRecord { index, term, generation: reader.u32("generation")? })
}

fn hard_state(reader: &mut Reader) -> Result<HardState, DecodeError> {
    let term = Term(reader.u64("term")?);
    let has_vote = reader.bool("has vote")?;
    let vote = ReplicaId(reader.u64("vote")?);
    Ok(HardState {
        term,
        vote: has_vote.then_some(vote),
        commit: LogIndex(reader.u64("commit index")?),
    })
}

/// The length of the record of entries at the start of `bytes`; `None` if `bytes` is shorter.
pub(super) fn entries_record_len(bytes: &[u8]) -> Option<usize> {
    let at = PREFIX_BYTES + 12;
    let length = u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?) as usize;
    (at + 4 + length <= bytes.len()).then_some(at + 4 + length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(first: u64, count: u32, bytes: usize) -> Vec<u8> {
        let mut out = Vec::new();
        put_prefix(
            kind::ENTRIES,
            ReplicaKey { group: GroupId(1), replica: ReplicaId(3) },
            1,
            &mut out,
        );
        out.put_u64_le(first);
        out.put_u32_le(count);
        out.write_bytes(&vec![0; bytes]);
        out
    }

    fn decode_bytes(bytes: Vec<u8>) -> Result<Option<Decoded>, DecodeError> {
        decode(&mut Reader::new(bytes.into()), RecordLayout::Current)
    }

    /// Found by fuzzing: a record of 50 bytes caused an allocation for a billion entries.
    #[test]
    fn impossible_numbers_are_rejected() {
        assert!(decode_bytes(entries(1, 2, 2 * ENTRY_HEAD_BYTES)).is_ok());
        assert_eq!(
            decode_bytes(entries(1, 3, 2 * ENTRY_HEAD_BYTES)).err(),
            Some(DecodeError::Invalid("entry count", 3))
        );
        assert_eq!(
            decode_bytes(entries(NUMBER_END, 1, 13)).err(),
            Some(DecodeError::Invalid("first index", NUMBER_END))
        );
        let mut sequence = entries(1, 1, 13);
        sequence[PREFIX_BYTES - 8..PREFIX_BYTES].copy_from_slice(&u64::MAX.to_le_bytes());
        assert_eq!(
            decode_bytes(sequence).err(),
            Some(DecodeError::Invalid("sequence number", u64::MAX))
        );
    }

    /// Found by fuzzing: the sum of index and count wrapped.
    #[test]
    fn entries_after_the_highest_index_do_not_panic() {
        let mut reader = Reader::new(entries(u64::MAX, 2, 26).into());
        assert!(decode_entries(&mut reader, 0, u64::MAX, &mut Vec::new(), |_| true).is_ok());
    }
}
