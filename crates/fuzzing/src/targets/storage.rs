//! Records and segments of the Raft log, and compressed blocks of tables.

use bytes::Bytes;
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{InstallRecord, LogBatch, LogOptions, LogRecord, RaftLog, fuzzing};
use flotilla_storage::store::engine::fuzzing as blocks;
use flotilla_types::{Entry, EntryKind, GroupId, HardState, LogIndex, ReplicaId, ReplicaKey, Term};

pub(super) fn log_record(input: &[u8]) {
    fuzzing::records(Bytes::copy_from_slice(input));
}

pub(super) fn log_record_seeds() -> Vec<Vec<u8>> {
    let replica = ReplicaKey { group: GroupId(1), replica: ReplicaId(3) };
    let entry = |index| Entry {
        index: LogIndex(index),
        term: Term(2),
        kind: EntryKind::Normal,
        data: Bytes::from_static(b"data"),
    };
    let hard_state = HardState { term: Term(2), vote: Some(ReplicaId(3)), commit: LogIndex(1) };
    let snapshot = InstallRecord { index: LogIndex(9), term: Term(2), generation: 1 };
    [
        LogRecord::Identity(Bytes::from_static(b"identity")),
        LogRecord::Created { replica, start: (LogIndex(0), Term(0)), state: Bytes::new() },
        LogRecord::Entries { replica, entries: (1..4).map(entry).collect() },
        LogRecord::HardState { replica, hard_state },
        LogRecord::Purge { replica, through: LogIndex(1), term: Term(2) },
        LogRecord::Installing { replica, snapshot },
        LogRecord::Installed { replica, snapshot },
        LogRecord::Tombstone { replica },
        LogRecord::Unsure(true),
    ]
    .iter()
    .map(fuzzing::encoded)
    .collect()
}

pub(super) fn log_sectors(input: &[u8]) {
    fuzzing::recover_sectors(input);
}

/// Real batches, with damage in one of the first sectors or in none.
pub(super) fn log_sectors_seeds() -> Vec<Vec<u8>> {
    let mut batches = log_recovery_seeds().pop().expect("there are seeds");
    // The last batch lacks the zeros at its end.
    batches.extend([0; 16]);
    [0, 2, 4, u8::MAX].map(|sector| [&[sector], &batches[..]].concat()).into()
}

pub(super) fn log_recovery(input: &[u8]) {
    fuzzing::recover(input);
}

/// Segments of a real log, without their headers.
pub(super) fn log_recovery_seeds() -> Vec<Vec<u8>> {
    let replica =
        |number| ReplicaKey { group: GroupId(number), replica: ReplicaId(u64::from(number)) };
    let entry = |index| Entry {
        index: LogIndex(index),
        term: Term(1),
        kind: EntryKind::Normal,
        data: Bytes::from_static(b"data"),
    };
    let disk = SimulatedDisk::new();
    let (mut log, _) =
        RaftLog::open(disk.clone(), LogOptions { segment_bytes: 4096, ..LogOptions::default() })
            .expect("a new log");
    let mut write = |records| {
        log.append(&LogBatch { records }).expect("there is space");
        log.sync().expect("the disk works");
        fuzzing::segment_of(&disk)
    };
    let created = |number| LogRecord::Created {
        replica: replica(number),
        start: (LogIndex(0), Term(0)),
        state: Bytes::new(),
    };
    let hard_state = HardState { term: Term(1), vote: None, commit: LogIndex(2) };
    vec![
        write(vec![LogRecord::Identity(Bytes::from_static(b"identity"))]),
        write(vec![
            created(1),
            created(2),
            LogRecord::Entries { replica: replica(1), entries: (1..4).map(entry).collect() },
        ]),
        write(vec![
            LogRecord::HardState { replica: replica(1), hard_state },
            LogRecord::Tombstone { replica: replica(2) },
        ]),
        write(vec![LogRecord::Purge { replica: replica(1), through: LogIndex(2), term: Term(1) }]),
    ]
}

/// The input is a number, a byte of bits to flip, and data.
pub(super) fn table_block(input: &[u8]) {
    let [low, high, bits, data @ ..] = input else { return };
    let number = u16::from_le_bytes([*low, *high]);
    blocks::damage_block(data, number.into(), *bits);
    blocks::decompress(data, number);
}

pub(super) fn table_block_seeds() -> Vec<Vec<u8>> {
    let content = br#"{"id":1,"name":"one"}"#.repeat(20);
    let length = (content.len() as u16).to_le_bytes();
    vec![
        [&length[..], &[1], &blocks::compress(&content)].concat(),
        [&length[..], &[0], &content].concat(),
    ]
}
