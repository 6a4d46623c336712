//! Segment format 2: no crash looks like a bad sector, and no bad sector looks like a crash.

#![expect(clippy::disallowed_methods, reason = "the fixture is in real files")]

use crate::log_model::{Log, append, apply, created, entries, entry, key, purge, random_batch};
use flotilla_storage::disk::{Disk, FileDisk, SectorFault, SimulatedDisk};
use flotilla_storage::log::{
    ClosedLog, LogBatch, LogEnd, LogError, LogOptions, LogRecord, RaftLog, Recovered, Tail,
    batch_ranges, damage_tail, remove_newest_segment,
};
use flotilla_types::Rng;
use std::assert_matches;
use std::path::{Path, PathBuf};

const SEGMENT_BYTES: u64 = 64 << 10;

fn options() -> LogOptions {
    LogOptions { segment_bytes: SEGMENT_BYTES, segment_count_max: 3, ..LogOptions::default() }
}

fn open_with(disk: &SimulatedDisk, options: LogOptions) -> (Log, Recovered) {
    let (mut closed, recovered) = ClosedLog::read(disk.clone(), options).expect("a valid log");
    closed.enable_sector_checksums();
    (closed.open().expect("the disk works"), recovered)
}

fn open(disk: &SimulatedDisk) -> (Log, Recovered) {
    open_with(disk, options())
}

fn read(disk: &SimulatedDisk) -> Recovered {
    ClosedLog::read(disk.snapshot(), options()).expect("a valid log").1
}

fn write(log: &mut Log, records: Vec<LogRecord>) {
    append(log, records);
    log.sync().expect("the disk works");
}

fn newest(disk: &SimulatedDisk) -> (String, Vec<u8>) {
    let name = disk
        .list()
        .expect("the disk works")
        .into_iter()
        .rfind(|name| name.ends_with(".log"))
        .expect("a segment");
    let content = disk.content(&name).expect("an existing file");
    (name, content)
}

/// Entry 4 is the last batch: it has three sectors, and is synced.
pub(crate) fn small_log() -> SimulatedDisk {
    let disk = SimulatedDisk::new();
    let (mut log, _) = open(&disk);
    write(&mut log, vec![LogRecord::Identity("node".into()), created(1)]);
    append(&mut log, vec![entries(1, vec![entry(1, 1, 10)])]);
    for index in 2..=4 {
        write(&mut log, vec![entries(1, vec![entry(index, 1, 1200)])]);
    }
    disk
}

/// The states that recovery may return: the synced one, and those after it.
struct History {
    rng: Rng,
    states: Vec<Recovered>,
    synced_end: LogEnd,
    next_replica: u64,
}

impl History {
    fn new(seed: u64) -> History {
        let states = vec![Recovered::default()];
        History { rng: Rng::new(seed), states, synced_end: LogEnd::default(), next_replica: 0 }
    }

    fn latest(&self) -> Recovered {
        self.states.last().expect("`states` is never empty").clone()
    }

    fn step(&mut self, log: &mut Log) -> Result<(), LogError> {
        match self.rng.below(40) {
            0..=2 => {
                log.enable_sector_checksums()?;
                log.enable_continuation_marks();
            }
            3 => {
                let large = vec![7; self.rng.between(1, 2 * SEGMENT_BYTES) as usize];
                let records = [large.into(), "node".into()].map(LogRecord::Identity).into();
                self.append(log, &LogBatch { records })?;
            }
            4 => {
                let records = vec![LogRecord::Unsure(self.rng.chance(1, 2))];
                self.append(log, &LogBatch { records })?;
            }
            5..=16 => {
                log.sync()?;
                self.states = vec![self.latest()];
            }
            _ => {
                let latest = self.latest();
                let batch = random_batch(&mut self.rng, &latest, &mut self.next_replica);
                self.append(log, &batch)?;
            }
        }
        assert!(log.synced_end() >= self.synced_end);
        self.synced_end = log.synced_end();
        Ok(())
    }

    fn append(&mut self, log: &mut Log, batch: &LogBatch) -> Result<(), LogError> {
        let mut after = self.latest();
        for record in &batch.records {
            apply(&mut after, record);
        }
        let result = log.append(batch);
        if result.as_ref().is_err_and(LogError::is_disk_full) {
            return Ok(());
        }
        self.states.push(after);
        result
    }
}

#[test]
fn crashes_failing_calls_and_full_disks_leave_no_bad_sector() {
    let mut torn_count = 0;
    for seed in 0..200 {
        let mut history = History::new(seed);
        let mut rng = history.rng.fork();
        let options = LogOptions { spare_count_max: rng.below(3) as usize, ..options() };
        let disk = SimulatedDisk::new();
        for _ in 0..12 {
            let (closed, mut found) = ClosedLog::read(disk.clone(), options.clone()).unwrap();
            let tail = std::mem::take(&mut found.tail);
            torn_count += u32::from(tail == Tail::Torn);
            assert!(history.states.contains(&found), "seed {seed}: {tail:?}, {:?}", found.damage);
            assert!(closed.end() >= history.synced_end, "seed {seed}");
            disk.set_capacity(None);
            match rng.below(5) {
                0 | 1 => disk.fail_call(Some(disk.calls() + rng.below(50))),
                2 => disk.set_capacity(Some(rng.below(4 * SEGMENT_BYTES))),
                3 => disk.fill_after(Some(rng.below(SEGMENT_BYTES))),
                _ => {}
            }
            if let Ok(mut log) = closed.open() {
                history.states = vec![found];
                let _ = (0..rng.below(50)).try_for_each(|_| history.step(&mut log));
            }
            if rng.chance(1, 4) { disk.end_process() } else { disk.crash(&mut rng) }
        }
    }
    assert!(torn_count > 50, "only {torn_count} batches were torn");
}

#[test]
fn damage_above_the_sync_mark_makes_the_log_unsure() {
    for seed in 0..60 {
        let mut history = History::new(seed);
        let disk = SimulatedDisk::new();
        let (mut log, _) = open(&disk);
        for _ in 0..seed {
            history.step(&mut log).expect("the disk works");
        }
        write(&mut log, vec![LogRecord::Identity("node".into()), LogRecord::Unsure(false)]);
        for fault in SectorFault::ALL {
            let disk = disk.snapshot();
            damage_tail(&disk, fault, &mut history.rng).expect("the log has a batch");
            let (reopened, found) = open(&disk);
            assert_matches!(found.tail, Tail::BadSector { .. }, "seed {seed}, {fault:?}");
            assert!(found.is_unsure && found.may_hide_replicas);
            assert!(found.replicas.values().all(|replica| !replica.is_lost));
            assert!(reopened.synced_end() > log.synced_end());
        }
    }
}

#[test]
fn no_damaged_sector_or_page_loses_a_batch_silently() {
    let mut rng = Rng::new(1);
    for seed in 0..4 {
        let intact = small_log();
        let (mut log, found) = open(&intact);
        let mut history = History { states: vec![found], next_replica: 1, ..History::new(seed) };
        for _ in 0..40 {
            history.step(&mut log).expect("the disk works");
        }
        write(&mut log, vec![LogRecord::Unsure(false)]);
        let expected = read(&intact);
        let (name, _) = newest(&intact);
        for length in [512, 4096] {
            for start in (0..log.synced_end().offset.into()).step_by(length as usize) {
                let disk = intact.snapshot();
                let fault = *rng.pick(&SectorFault::ALL).unwrap();
                disk.damage(&name, start..start + length, fault, &mut rng);
                let found = match ClosedLog::read(disk, options()) {
                    Err(LogError::Unrecoverable { .. }) => continue,
                    result => result.expect("the file is known as a segment").1,
                };
                for (key, replica) in &expected.replicas {
                    let is_safe = found.replicas.get(key).map_or(found.may_hide_replicas, |read| {
                        read == replica || read.is_lost || found.is_unsure
                    });
                    assert!(is_safe, "seed {seed}: {fault:?} at {start} changed {key}");
                }
            }
        }
    }
}

#[test]
fn bad_sector_is_remembered_through_a_crash_at_any_point_of_recovery() {
    for seed in 0..12 {
        let mut rng = Rng::new(seed);
        let damaged = small_log();
        damage_tail(&damaged, SectorFault::ALL[seed as usize % 3], &mut rng).unwrap();
        let has_opened = (0..100).any(|call| {
            let disk = damaged.snapshot();
            disk.fail_call(Some(disk.calls() + call));
            let has_opened = RaftLog::open(disk.clone(), options()).is_ok();
            disk.crash(&mut rng);
            let (_, found) = open(&disk);
            assert!(found.is_unsure && found.may_hide_replicas, "seed {seed}, call {call}");
            assert_eq!(found.replicas[&key(1)].entries.len(), 3);
            has_opened
        });
        assert!(has_opened);
    }
}

#[test]
fn file_with_a_bad_sector_is_not_reused() {
    let disk = small_log();
    let (name, content) = newest(&disk);
    let last = batch_ranges(&name, &content).pop().unwrap();
    disk.damage(&name, last, SectorFault::Zero, &mut Rng::new(1));
    assert!(open(&disk).1.is_unsure);
    // For this start, the sector is after the end of an older segment.
    let (mut log, _) = open(&disk);
    write(&mut log, vec![LogRecord::Unsure(false)]);
    for index in 4..50 {
        write(&mut log, vec![purge(1, index)]);
        assert!(!read(&disk).is_unsure, "after {index}");
    }
}

#[test]
fn log_stays_unsure_if_that_record_is_damaged() {
    let disk = small_log();
    let (mut log, _) = open(&disk);
    write(&mut log, vec![LogRecord::Unsure(true)]);
    let (name, content) = newest(&disk);
    write(&mut log, vec![purge(1, 1)]);
    let record = batch_ranges(&name, &content).pop().unwrap();
    disk.damage(&name, record, SectorFault::Flip, &mut Rng::new(1));
    let found = read(&disk);
    assert!(found.is_unsure && !found.replicas[&key(1)].is_lost);
}

/// A crash leaves the file for a large batch with holes, and with the size of a usual segment.
#[test]
fn unfinished_file_does_not_become_a_spare() {
    let disk = small_log();
    let (mut log, _) = open(&disk);
    let before = disk.list().unwrap();
    // The file is created, filled and synced. Then the write of its opening fails.
    disk.fail_call(Some(disk.calls() + 3));
    let large = entries(1, vec![entry(5, 1, SEGMENT_BYTES as usize)]);
    log.append(&LogBatch { records: vec![large] }).unwrap_err();
    disk.end_process();
    disk.sync_dir().unwrap();
    let left = disk.list().unwrap().into_iter().find(|name| !before.contains(name)).unwrap();
    disk.put(&left, &vec![0; SEGMENT_BYTES as usize]);
    let (mut log, _) = open(&disk);
    for index in 4..30 {
        write(&mut log, vec![purge(1, index)]);
        assert_eq!(read(&disk).tail, Tail::Clean);
    }
}

#[test]
fn synced_pages_never_change() {
    let disk = small_log();
    for index in 5..8 {
        let (name, before) = newest(&disk);
        let end = batch_ranges(&name, &before).pop().unwrap().end.next_multiple_of(4096) as usize;
        let (mut log, _) = open(&disk);
        write(&mut log, vec![entries(1, vec![entry(index, 1, 10)])]);
        log.seal().expect("the disk works");
        let after = disk.content(&name).unwrap();
        assert!(after[..end] == before[..end]);
        assert_eq!(batch_ranges(&name, &after).pop().unwrap().start as usize, end + 4096);
    }
}

#[test]
fn full_disk_postpones_the_new_format_and_accepts_purges() {
    let disk = SimulatedDisk::new();
    let (mut log, _) = RaftLog::open(disk.clone(), options()).expect("a new log");
    disk.set_capacity(Some(0));
    log.enable_sector_checksums().expect("a full disk is not an error");
    write(&mut log, vec![created(1)]);
    assert!(!log.has_sector_checksums());
    disk.set_capacity(Some(3 * SEGMENT_BYTES));
    let is_refused = |index: &u64| {
        let records = vec![entries(1, vec![entry(*index, 1, 3000)])];
        log.append(&LogBatch { records }).and_then(|()| log.sync()).is_err()
    };
    let refused = (1..100).find(is_refused).expect("the disk fills");
    assert!(log.has_sector_checksums());
    write(&mut log, vec![purge(1, refused - 1)]);
    write(&mut log, vec![entries(1, vec![entry(refused, 1, 3000)])]);
}

#[test]
fn small_batches_are_moved_in_small_steps() {
    let disk = SimulatedDisk::new();
    let (mut log, _) = open_with(&disk, LogOptions { segment_bytes: 2 << 20, ..options() });
    write(&mut log, vec![created(1)]);
    let kept: Vec<_> = (1..=1900).map(|index| entry(index, 1, 100)).collect();
    for entry in &kept {
        let before = log.stats().bytes_moved;
        write(&mut log, vec![entries(1, vec![entry.clone()])]);
        let stats = log.stats();
        assert!(stats.segment_count <= 3, "{stats:?}");
        assert!(stats.bytes_moved - before <= 16 << 10, "{stats:?} after {before}");
    }
    assert_eq!(read(&disk).replicas[&key(1)].entries, kept);
}

#[test]
fn rollback_shows_in_the_end_and_a_copy_in_the_header() {
    let disk = small_log();
    let (mut log, _) = open(&disk);
    let image = disk.snapshot();
    write(&mut log, vec![purge(1, 1)]);
    assert!(open(&image).0.end_at_start() < log.synced_end());
    assert!(!read(&image).is_unsure);

    let parent = tempfile::tempdir().unwrap();
    let reopen =
        |directory: &Path| RaftLog::open(FileDisk::open(directory).unwrap(), options()).unwrap();
    let [original, renamed, copy] = ["log", "renamed", "copy"].map(|name| parent.path().join(name));
    reopen(&original).0.enable_sector_checksums().unwrap();
    std::fs::rename(original, &renamed).unwrap();
    assert!(!reopen(&renamed).1.is_unsure);
    // As rsync and tar restore a file.
    let segment = renamed.join("0000000000000002.log");
    std::fs::copy(&segment, &copy).unwrap();
    std::fs::rename(copy, segment).unwrap();
    assert!(reopen(&renamed).1.is_copy);
    let (_, found) = reopen(&renamed);
    assert!(found.is_unsure && found.may_hide_replicas && !found.is_copy);
}

#[test]
fn damaged_opening_of_the_only_segment_loses_nothing() {
    for page in [0..4096, 4096..8192] {
        let disk = SimulatedDisk::new();
        let (mut log, _) = RaftLog::open(disk.clone(), options()).unwrap();
        write(&mut log, vec![LogRecord::Identity("node".into()), created(1)]);
        log.enable_sector_checksums().unwrap();
        write(&mut log, vec![entries(1, vec![entry(1, 1, 10)])]);
        assert_eq!(log.stats().segment_count, 1);
        let intact = read(&disk);
        disk.damage(&newest(&disk).0, page, SectorFault::Zero, &mut Rng::new(1));
        let found = read(&disk);
        assert_eq!((found.identity, found.replicas), (intact.identity, intact.replicas));
        assert!(read(&disk.copy()).is_unsure);
    }
}

#[test]
fn small_batches_do_not_fill_a_small_disk() {
    let disk = SimulatedDisk::new();
    disk.set_capacity(Some(4 << 20));
    let (mut log, _) =
        open_with(&disk, LogOptions { segment_bytes: 1 << 20, ..LogOptions::default() });
    log.adapt_to_space(4 << 20);
    write(&mut log, vec![created(1)]);
    for index in 1..=2000 {
        write(&mut log, vec![entries(1, vec![entry(index, 1, 50)])]);
    }
    assert_eq!(read(&disk).replicas[&key(1)].entries.len(), 2000);
}

fn fixture_path() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v2/log/0000000000000002.log")
}

fn fixture() -> SimulatedDisk {
    let disk = small_log();
    write(&mut open(&disk).0, vec![LogRecord::Unsure(true), purge(1, 1)]);
    disk
}

#[test]
fn format_2_is_read_and_written_as_recorded() {
    let recorded = std::fs::read(fixture_path()).expect("the fixture exists");
    let (name, written) = newest(&fixture());
    assert!(written == recorded);
    let disk = SimulatedDisk::new();
    disk.put(&name, &recorded);
    let (log, found) = RaftLog::open(disk, options()).expect("a valid log");
    assert!(log.has_sector_checksums() && found.is_unsure);
    assert_eq!(found.replicas[&key(1)].entries, [2, 3, 4].map(|index| entry(index, 1, 1200)));
}

#[test]
fn log_without_its_newest_segments_is_unsure_from_level_4_on() {
    let disk = small_log();
    let (mut log, _) = open(&disk);
    for index in 5..9 {
        write(&mut log, vec![entries(1, vec![entry(index, 1, 30_000)])]);
    }
    let oldest = disk.list().unwrap().into_iter().find(|name| name.ends_with(".log")).unwrap();
    let number = u64::from_str_radix(&oldest[..16], 16).unwrap();
    let mark = || {
        let first = disk.content(&format!("{number:016x}.log")).unwrap();
        first[first.len() - 512..][..16].to_vec()
    };
    assert_eq!(mark(), [0; 16], "level 3 keeps its bytes");
    log.enable_continuation_marks();
    write(&mut log, vec![entries(1, vec![entry(9, 1, 30_000)])]);
    assert_eq!(mark(), [*b"FLOTNEXT", number.to_le_bytes()].concat());
    drop(log);
    disk.crash(&mut Rng::new(1));
    assert!(!read(&disk).is_unsure);
    for _ in 0..3 {
        let file = disk.path(&remove_newest_segment(&disk).unwrap());
        let copy = disk.snapshot();
        let (_, found) = open(&copy);
        assert_eq!(found.tail, Tail::MissingSegment { file });
        assert!(found.is_unsure && found.may_hide_replicas);
        assert!(read(&copy).is_unsure, "the next start must know it too");
    }
}

#[test]
fn segment_that_is_put_back_late_hides_no_later_write() {
    let disk = small_log();
    let (mut log, _) = open(&disk);
    log.enable_continuation_marks();
    for index in 5..9 {
        write(&mut log, vec![entries(1, vec![entry(index, 1, 30_000)])]);
    }
    drop(log);
    let whole = disk.snapshot();
    let name = remove_newest_segment(&disk).unwrap();
    let (mut log, _) = open(&disk);
    write(&mut log, vec![entries(1, vec![entry(5, 2, 10)])]);
    drop(log);
    disk.put(&name, &whole.content(&name).unwrap());
    assert_eq!(read(&disk).replicas[&key(1)].entries.last(), Some(&entry(5, 2, 10)));
}
