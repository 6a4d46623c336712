//! Compares the Raft log with plain writes to a zero-filled file, with an fdatasync after each.
//! Both alternate, so that changes in the speed of the disk affect them equally.
//!
//! `cargo bench -p flotilla-storage --bench log [-- DIR]`. DIR selects the disk. `--format-1`
//! measures the log without sector checksums.

#![expect(clippy::disallowed_methods, reason = "a benchmark needs the clock")]

use bytes::Bytes;
use flotilla_storage::disk::{Disk, DiskError, FileDisk};
use flotilla_storage::log::{LogBatch, LogOptions, LogRecord, RaftLog};
use flotilla_types::{Entry, EntryKind, GroupId, LogIndex, ReplicaId, ReplicaKey, Term};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const ENTRY_BYTES: usize = 300;
const ROUNDS: usize = 20;
const GROUPS: u32 = 16;

fn main() {
    let arguments = std::env::args().skip(1).find(|argument| !argument.starts_with("--"));
    let dir = arguments.map_or_else(std::env::temp_dir, PathBuf::from);
    let dir = tempfile::tempdir_in(dir).expect("a writable directory");
    for batch_entries in [1, 16, 64] {
        synced(dir.path(), batch_entries);
    }
    unsynced(dir.path());
    recovery(dir.path());
}

fn key(group: u32) -> ReplicaKey {
    ReplicaKey { group: GroupId(group), replica: ReplicaId(u64::from(group) + 1) }
}

/// A log, and the index of the last entry of each group.
struct Writer {
    log: RaftLog<FileDisk>,
    last: Vec<u64>,
    turn: u32,
    data: Bytes,
}

impl Writer {
    fn open(dir: &Path, name: &str) -> Writer {
        let disk = FileDisk::open(dir.join(name)).expect("a writable directory");
        let (mut log, _) = RaftLog::open(disk, LogOptions::default()).expect("a new log");
        if !std::env::args().any(|argument| argument == "--format-1") {
            log.enable_sector_checksums().expect("the disk works");
        }
        let created = |group| LogRecord::Created {
            replica: key(group),
            start: (LogIndex(0), Term(0)),
            state: Bytes::new(),
        };
        let mut records = vec![LogRecord::Identity(Bytes::from_static(b"bench"))];
        records.extend((0..GROUPS).map(created));
        log.append(&LogBatch { records }).expect("there is space");
        log.sync().expect("the disk works");
        Writer {
            log,
            last: vec![0; GROUPS as usize],
            turn: 0,
            data: Bytes::from(vec![7; ENTRY_BYTES]),
        }
    }

    /// A batch with one entry for each of the next groups.
    fn batch(&mut self, entry_count: usize) -> LogBatch {
        let records = (0..entry_count).map(|_| {
            self.turn = (self.turn + 1) % GROUPS;
            let last = &mut self.last[self.turn as usize];
            *last += 1;
            let entry = Entry {
                index: LogIndex(*last),
                term: Term(1),
                kind: EntryKind::Normal,
                data: self.data.clone(),
            };
            LogRecord::Entries { replica: key(self.turn), entries: vec![entry] }
        });
        LogBatch { records: records.collect() }
    }

    /// Purges all entries.
    fn purge(&mut self) {
        let purge = |(group, last): (usize, &u64)| LogRecord::Purge {
            replica: key(group as u32),
            through: LogIndex(*last),
            term: Term(1),
        };
        let records = self.last.iter().enumerate().map(purge).collect();
        self.log.append(&LogBatch { records }).expect("there is space");
        self.log.sync().expect("the disk works");
    }
}

fn synced(dir: &Path, batch_entries: usize) {
    let mut writer = Writer::open(dir, &format!("log-{batch_entries}"));
    let plain_disk =
        FileDisk::open(dir.join(format!("plain-{batch_entries}"))).expect("a writable directory");
    let plain = zero_filled(&plain_disk).expect("there is space");
    let bytes = vec![7; batch_entries * ENTRY_BYTES];
    let mut offset = 0;
    let mut ratios = Vec::new();
    let (mut log_time, mut plain_time) = (Duration::ZERO, Duration::ZERO);
    for _ in 0..ROUNDS {
        let batches: Vec<LogBatch> = (0..50).map(|_| writer.batch(batch_entries)).collect();
        let begin = Instant::now();
        for batch in &batches {
            writer.log.append(batch).expect("there is space");
            writer.log.sync().expect("the disk works");
        }
        let log_elapsed = begin.elapsed();
        let begin = Instant::now();
        for _ in &batches {
            plain_disk.write_at(&plain, offset, &bytes).expect("there is space");
            plain_disk.sync_data(&plain).expect("the disk works");
            offset += bytes.len() as u64;
        }
        let plain_elapsed = begin.elapsed();
        ratios.push(log_elapsed.as_secs_f64() / plain_elapsed.as_secs_f64());
        log_time += log_elapsed;
        plain_time += plain_elapsed;
        writer.purge();
    }
    ratios.sort_by(f64::total_cmp);
    let rate = |time: Duration| (ROUNDS * 50 * batch_entries) as f64 / time.as_secs_f64();
    println!(
        "batches of {batch_entries:2}: log {:8.0} entries/s, plain {:8.0} entries/s, time ratio \
         {:.2} (median of {ROUNDS} rounds), {} bytes per batch",
        rate(log_time),
        rate(plain_time),
        ratios[ROUNDS / 2],
        writer.log.stats().bytes_appended / writer.log.stats().append_count
    );
}

fn zero_filled(disk: &FileDisk) -> Result<<FileDisk as Disk>::File, DiskError> {
    let file = disk.create("plain")?;
    disk.zero_fill(&file, 0, 64 << 20)?;
    disk.sync_data(&file)?;
    Ok(file)
}

/// CPU time per entry. Without syncs, it is close to the elapsed time.
fn unsynced(dir: &Path) {
    let mut writer = Writer::open(dir, "cpu");
    let mut elapsed = Duration::ZERO;
    let mut count = 0;
    for _ in 0..600 {
        let batch = writer.batch(64);
        let begin = Instant::now();
        writer.log.append(&batch).expect("there is space");
        elapsed += begin.elapsed();
        count += 64;
    }
    println!(
        "append without sync, batches of 64: {:.2} us per entry",
        elapsed.as_secs_f64() * 1e6 / f64::from(count)
    );
}

fn recovery(dir: &Path) {
    let mut writer = Writer::open(dir, "recovery");
    let count = 1_000_000 / 64;
    for _ in 0..count {
        let batch = writer.batch(64);
        writer.log.append(&batch).expect("there is space");
    }
    writer.log.sync().expect("the disk works");
    drop(writer);
    let begin = Instant::now();
    let disk = FileDisk::open(dir.join("recovery")).expect("an existing directory");
    let (log, recovered) = RaftLog::open(disk, LogOptions::default()).expect("a valid log");
    let entries: usize = recovered.replicas.values().map(|replica| replica.entries.len()).sum();
    println!(
        "recovery of {entries} entries in {} segments: {:.2} s",
        log.stats().segment_count,
        begin.elapsed().as_secs_f64()
    );
}
