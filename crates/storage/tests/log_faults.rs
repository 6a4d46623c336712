//! Crashes, failing calls and full disks. The result is compared with a model.

use crate::log_model::{
    Log, Run, append, apply, created, entries, entry, key, open, options, purge, random_batch,
};
use bytes::Bytes;
use flotilla_storage::disk::{Disk, DiskError, FileDisk, SimulatedDisk};
use flotilla_storage::log::{LogBatch, LogError, LogOptions, LogRecord, RaftLog, Recovered};
use flotilla_types::{HardState, LogIndex, Rng, Term};

#[test]
fn synced_batches_survive_crashes_and_no_batch_survives_partially() {
    let mut rolled = 0;
    let mut moved = 0;
    for seed in 0..150 {
        let mut run = Run::new(seed);
        for _ in 0..6 {
            let (mut log, recovered) = open(&run.disk);
            run.check_recovered(&recovered);
            for _ in 0..run.rng.below(60) {
                run.step(&mut log).expect("the disk works");
            }
            rolled = rolled.max(log.stats().segment);
            moved += log.stats().bytes_moved;
            drop(log);
            let mut rng = run.rng.fork();
            run.disk.crash(&mut rng);
        }
    }
    assert!(rolled > 10 && moved > 0, "the test must roll ({rolled}) and move entries ({moved})");
}

#[test]
fn any_disk_call_may_fail() {
    for seed in 0..3 {
        let calls = {
            let mut run = Run::new(seed);
            let (mut log, _) = open(&run.disk);
            (0..60).for_each(|_| run.step(&mut log).expect("the disk works"));
            run.disk.calls()
        };
        for call in 0..calls {
            let mut run = Run::new(seed);
            run.disk.fail_call(Some(call));
            if let Ok((mut log, recovered)) = RaftLog::open(run.disk.clone(), options()) {
                run.check_recovered(&recovered);
                for _ in 0..60 {
                    if run.step(&mut log).is_err() {
                        let later = [log.append(&LogBatch::default()), log.sync(), log.seal()];
                        assert!(
                            later.iter().all(|r| matches!(r, Err(LogError::Poisoned))),
                            "call {call} did not poison the log"
                        );
                        break;
                    }
                }
            }
            let mut rng = run.rng.fork();
            run.disk.crash(&mut rng);
            let (_, recovered) = open(&run.disk);
            run.check_recovered(&recovered);
            // Each call of the next opening may fail too.
            for call in 0.. {
                run.disk.crash(&mut rng);
                let before = run.disk.calls();
                run.disk.fail_call(Some(before + call));
                let opened = RaftLog::open(run.disk.clone(), options());
                let is_over = run.disk.calls() <= before + call;
                opened.iter().for_each(|(_, recovered)| run.check_recovered(recovered));
                if is_over {
                    break;
                }
            }
        }
    }
}

/// A process ends between any two calls. The next one acknowledges writes. Then the power fails.
#[test]
fn writes_of_a_killed_process_are_synced_before_new_ones_are_acknowledged() {
    for seed in 0..3 {
        for call in 0.. {
            let mut run = Run::new(seed);
            run.disk.fail_call(Some(call));
            let failed = RaftLog::open(run.disk.clone(), options())
                .map_or(true, |(mut log, _)| (0..60).any(|_| run.step(&mut log).is_err()));
            if !failed {
                break;
            }
            run.disk.end_process();
            let (mut log, recovered) = open(&run.disk);
            run.check_recovered(&recovered);
            (0..3).for_each(|_| run.step(&mut log).expect("the disk works"));
            let mut rng = run.rng.fork();
            run.disk.crash(&mut rng);
            let (_, recovered) = open(&run.disk);
            run.check_recovered(&recovered);
        }
    }
}

#[test]
fn truncated_batches_never_reappear() {
    let write = |log: &mut Log, index: u64, size: usize| {
        append(log, vec![entries(1, vec![entry(index, 1, size)])])
    };
    let mut truncated = 0;
    for seed in 0..200 {
        let mut rng = Rng::new(seed);
        let disk = SimulatedDisk::new();
        let (mut log, _) = open(&disk);
        append(&mut log, vec![created(1)]);
        log.sync().expect("the disk works");
        (1..=4).for_each(|index| write(&mut log, index, 600));
        drop(log);
        disk.crash(&mut rng);
        let (mut log, recovered) = open(&disk);
        let kept = recovered.replicas[&key(1)].entries.len() as u64;
        truncated += u64::from(kept < 4);
        // Together with the start of the run, this batch is as long as a truncated one. So the next
        // old batch would follow it.
        if kept < 4 {
            write(&mut log, kept + 1, 600 - 32);
            log.sync().expect("the disk works");
        }
        drop(log);
        disk.crash(&mut rng);
        let (_, again) = open(&disk);
        assert_eq!(again.replicas[&key(1)].entries.len() as u64, (kept + 1).min(4), "seed {seed}");
    }
    assert!(truncated > 50);
}

#[test]
fn log_is_usable_while_the_disk_is_full() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let disk = SimulatedDisk::new();
        let (mut log, _) = open(&disk);
        append(&mut log, vec![created(1)]);
        disk.set_capacity(Some(8192 * 3 + 4096 + rng.below(8192)));
        let mut last = 0;
        let error = loop {
            let records = vec![entries(1, vec![entry(last + 1, 1, rng.below(500) as usize)])];
            match log.append(&LogBatch { records }) {
                Ok(()) => last += 1,
                Err(error) => break error,
            }
        };
        assert!(error.is_disk_full(), "{error}");
        log.sync().expect("the disk works");
        let hard_state = HardState { term: Term(9), ..HardState::default() };
        // These use the reserved space.
        append(&mut log, vec![LogRecord::HardState { replica: key(1), hard_state }]);
        append(&mut log, vec![purge(1, last)]);
        log.sync().expect("the disk works");
        for _ in 0..20 {
            last += 1;
            append(&mut log, vec![entries(1, vec![entry(last, 1, 300)])]);
            append(&mut log, vec![purge(1, last)]);
            log.sync().expect("the disk works");
        }
        drop(log);
        disk.crash(&mut rng);
        let (_, recovered) = open(&disk);
        assert_eq!(recovered.replicas[&key(1)].start, (LogIndex(last), Term(1)));
        assert_eq!(recovered.replicas[&key(1)].hard_state, hard_state);
    }
}

#[test]
fn incomplete_write_on_a_full_disk_has_no_effect() {
    for bytes in 0..900 {
        let mut rng = Rng::new(bytes);
        let disk = SimulatedDisk::new();
        let (mut log, _) = open(&disk);
        append(&mut log, vec![created(1)]);
        disk.fill_after(Some(bytes));
        let result = log.append(&LogBatch { records: vec![entries(1, vec![entry(1, 1, 800)])] });
        let is_full = result.is_err_and(|error| error.is_disk_full());
        disk.fill_after(None);
        if is_full {
            append(&mut log, vec![LogRecord::Identity(Bytes::from_static(b"n"))]);
        }
        log.sync().expect("the disk works");
        drop(log);
        disk.crash(&mut rng);
        let (_, recovered) = open(&disk);
        assert_eq!(recovered.replicas[&key(1)].entries.len(), usize::from(!is_full));
        assert_eq!(recovered.identity.is_some(), is_full);
    }
}

#[test]
fn log_size_is_limited_if_a_replica_never_purges() {
    let disk = SimulatedDisk::new();
    let (mut log, _) = open(&disk);
    append(&mut log, vec![created(1), created(2)]);
    let kept: Vec<_> = (1..=3).map(|index| entry(index, 1, 500)).collect();
    append(&mut log, vec![entries(1, kept.clone())]);
    let mut bytes_max = 0;
    for index in 1..=2000 {
        append(&mut log, vec![entries(2, vec![entry(index, 1, 400)]), purge(2, index)]);
        log.sync().expect("the disk works");
        bytes_max = bytes_max.max(log.stats().bytes_total);
    }
    assert!(bytes_max <= 8192 * (3 * 3 / 2 + 2), "{bytes_max} bytes");
    assert!(log.stats().bytes_moved > 0);
    drop(log);
    disk.crash(&mut Rng::new(1));
    let (_, recovered) = open(&disk);
    assert_eq!(recovered.replicas[&key(1)].entries, kept);
    assert_eq!(recovered.replicas[&key(2)].start.0, LogIndex(2000));
}

/// The entry is larger than half a segment, and never purged.
#[test]
fn large_entry_does_not_keep_later_segments() {
    let (mut log, _) = open(&SimulatedDisk::new());
    append(&mut log, vec![created(1), created(2), entries(1, vec![entry(1, 1, 5000)])]);
    for index in 1..500 {
        append(&mut log, vec![entries(2, vec![entry(index, 1, 500)]), purge(2, index)]);
        log.sync().expect("the disk works");
    }
    assert!(log.stats().segment_count <= 8, "{} segments for 5 KB", log.stats().segment_count);
}

#[test]
fn spare_files_are_deleted_as_the_disk_fills() {
    let disk = SimulatedDisk::new();
    let (mut log, _) = RaftLog::open(disk.clone(), LogOptions { spare_count_max: 8, ..options() })
        .expect("a new log");
    append(&mut log, vec![created(1)]);
    (1..=200).for_each(|index| append(&mut log, vec![entries(1, vec![entry(index, 1, 500)])]));
    append(&mut log, vec![purge(1, 200)]);
    log.sync().expect("the disk works");
    let spares_with = |free_segments| {
        log.adapt_to_space(free_segments * options().segment_bytes);
        disk.list().expect("the disk works").iter().filter(|name| name.ends_with(".spare")).count()
    };
    assert_eq!([1_000, 64, 0].map(spares_with), [8, 4, 2]);
    (201..=400).for_each(|index| append(&mut log, vec![entries(1, vec![entry(index, 1, 500)])]));
}

#[test]
fn sync_after_a_roll_fills_only_one_step_of_the_next_spare_file() {
    let disk = SimulatedDisk::new();
    let options = LogOptions { segment_bytes: 4 << 20, ..LogOptions::default() };
    let (mut log, _) = RaftLog::open(disk.clone(), options).expect("a new log");
    let allocated_bytes = || -> u64 {
        let names = disk.list().unwrap();
        names.iter().map(|name| disk.len(&disk.open(name).unwrap()).unwrap()).sum()
    };
    append(&mut log, vec![created(1)]);
    for index in 1..=160 {
        let is_first_segment = log.stats().segment_count == 1;
        let before = allocated_bytes();
        append(&mut log, vec![entries(1, vec![entry(index, 1, 64 << 10)])]);
        log.sync().expect("the disk works");
        let filled = allocated_bytes() - before;
        assert!(is_first_segment || filled <= 1 << 20, "entry {index} filled {filled} bytes");
    }
    assert_eq!(log.stats().segment_count, 4);
}

#[test]
fn only_one_process_can_open_the_log() {
    let disk = SimulatedDisk::new();
    let (first, _) = open(&disk);
    assert!(matches!(
        RaftLog::open(disk.clone(), options()),
        Err(LogError::Disk(DiskError::Locked { .. }))
    ));
    disk.crash(&mut Rng::new(1));
    let (_second, _) = open(&disk);
    drop(first);
    assert!(
        RaftLog::open(disk.clone(), options()).is_err(),
        "the first process must not release the lock of the second"
    );

    let dir = tempfile::tempdir().expect("a temporary directory");
    let file_disk = || FileDisk::open(dir.path().join("a/log")).expect("a new directory");
    let log = RaftLog::open(file_disk(), options()).expect("a new log");
    assert!(matches!(
        RaftLog::open(file_disk(), options()),
        Err(LogError::Disk(DiskError::Locked { .. }))
    ));
    drop(log);
    assert!(RaftLog::open(file_disk(), options()).is_ok());
}

#[test]
fn log_on_a_real_disk_matches_the_model() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut rng = Rng::new(5);
    let mut model = Recovered::default();
    let mut next_replica = 0;
    for _ in 0..4 {
        let disk = FileDisk::open(dir.path()).expect("an existing directory");
        let (mut log, recovered) = RaftLog::open(disk, options()).expect("a valid log");
        assert_eq!(recovered, model);
        for _ in 0..60 {
            let batch = random_batch(&mut rng, &model, &mut next_replica);
            batch.records.iter().for_each(|record| apply(&mut model, record));
            log.append(&batch).expect("there is space");
        }
        log.sync().expect("the disk works");
        log.seal().expect("the disk works");
    }
}

/// Otherwise, the kernel reads each page of a reused segment from the disk, and the sync waits for
/// that.
#[test]
fn first_write_to_a_page_fills_it() {
    let disk = SimulatedDisk::new();
    let (mut log, _) =
        RaftLog::open(disk.clone(), LogOptions { segment_bytes: 64 << 10, ..options() })
            .expect("a new log");
    let name = format!("{:016x}.log", log.stats().segment);
    disk.write_at(&disk.open(&name).expect("the segment"), 4096, &[1; 8192]).expect("no faults");
    log.append(&LogBatch { records: vec![LogRecord::Identity(vec![2; 5000].into())] })
        .expect("no faults");
    assert_eq!(disk.content(&name).expect("the segment")[8191..=8192], [0, 1]);
}
