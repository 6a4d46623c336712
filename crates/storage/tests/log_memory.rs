//! A start reads the log through a window, and loads only the entries that it needs.
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{ClosedLog, LogBatch, LogOptions, LogRecord, RaftLog};
use flotilla_types::{Entry, EntryKind, GroupId, HardState, LogIndex, ReplicaId, ReplicaKey, Term};

const BUSY: ReplicaKey = ReplicaKey { group: GroupId(1), replica: ReplicaId(1) };
const IDLE: ReplicaKey = ReplicaKey { group: GroupId(2), replica: ReplicaId(2) };

fn options() -> LogOptions {
    LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() }
}

fn write(log: &mut RaftLog<SimulatedDisk>, record: LogRecord) {
    log.append(&LogBatch { records: vec![record] }).unwrap();
    log.sync().unwrap();
}

fn append(log: &mut RaftLog<SimulatedDisk>, replica: ReplicaKey, index: u64, bytes: u64) -> Entry {
    let data = vec![index as u8; bytes as usize].into();
    let entry = Entry { index: LogIndex(index), term: Term(index), kind: EntryKind::Normal, data };
    write(log, LogRecord::Entries { replica, entries: vec![entry.clone()] });
    entry
}

fn create(disk: &SimulatedDisk) -> RaftLog<SimulatedDisk> {
    let (mut log, _) = RaftLog::open(disk.clone(), options()).unwrap();
    write(&mut log, LogRecord::Identity("node".into()));
    for replica in [BUSY, IDLE] {
        write(
            &mut log,
            LogRecord::Created { replica, start: Default::default(), state: "first".into() },
        );
    }
    log
}

#[test]
fn applied_entries_are_left_out_but_stay_in_the_log() {
    let disk = SimulatedDisk::new();
    let mut log = create(&disk);
    let entries: Vec<Entry> =
        (1..=8).map(|index| append(&mut log, BUSY, index, index * 50_001)).collect();
    let hard_state = HardState { term: Term(8), vote: None, commit: LogIndex(6) };
    write(&mut log, LogRecord::HardState { replica: BUSY, hard_state });
    drop(log);
    for (applied, start) in [(4, 4), (8, 6), (0, 0)] {
        let applied = |_| [(BUSY, LogIndex(applied))].into();
        let (log, recovered) = ClosedLog::read_unapplied(disk.clone(), options(), applied).unwrap();
        let replica = &recovered.replicas[&BUSY];
        assert_eq!(replica.start, (LogIndex(start), Term(start)));
        assert!(replica.entries == entries[start as usize..]);
        assert_eq!(replica.first_state.is_empty(), start > 0);
        log.open().unwrap();
    }
}

#[test]
fn sync_mark_several_windows_after_damage_is_found() {
    let disk = SimulatedDisk::new();
    let mut log = create(&disk);
    append(&mut log, BUSY, 1, 900_000);
    log.seal().unwrap();
    let name = format!("{:016x}.log", log.stats().segment);
    drop(log);
    let mut content = disk.content(&name).unwrap();
    content[10_000] ^= 1;
    disk.put(&name, &content);
    let (_, recovered) = ClosedLog::read(disk, options()).unwrap();
    assert!(recovered.replicas[&BUSY].is_lost);
}

#[test]
fn idle_replica_does_not_keep_old_segments() {
    let disk = SimulatedDisk::new();
    let mut log = create(&disk);
    let entry = append(&mut log, IDLE, 1, 100);
    for index in 1..20 {
        append(&mut log, BUSY, index, 300_000);
        write(
            &mut log,
            LogRecord::Purge { replica: BUSY, through: LogIndex(index), term: Term(index) },
        );
        assert!(log.stats().segment_count <= 2);
    }
    drop(log);
    let (_, recovered) = ClosedLog::read(disk, options()).unwrap();
    assert_eq!(recovered.replicas[&IDLE].entries, [entry]);
}

#[test]
fn purge_of_left_out_entries_frees_their_segments() {
    let disk = SimulatedDisk::new();
    let mut log = create(&disk);
    for index in 1..=9 {
        append(&mut log, BUSY, index, 300_000);
    }
    let hard_state = HardState { term: Term(9), vote: None, commit: LogIndex(9) };
    write(&mut log, LogRecord::HardState { replica: BUSY, hard_state });
    drop(log);
    let applied = |_| [(BUSY, LogIndex(8))].into();
    let (log, recovered) = ClosedLog::read_unapplied(disk.clone(), options(), applied).unwrap();
    let mut log = log.open().unwrap();
    assert_eq!(log.stats().segment_count, 3);
    log.purge_left_out().unwrap();
    assert_eq!(log.stats().segment_count, 1);
    drop(log);
    assert!(ClosedLog::read(disk, options()).unwrap().1 == recovered);
}
