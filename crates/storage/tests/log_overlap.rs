//! Syncs that overlap, end in any order, and fail. The result is compared with a model.

use crate::log_model::{Log, Run, append, created, entries, entry, open, options};
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{LogError, LogOptions, RaftLog, SYNCS_MAX, Tail};
use std::assert_matches;

/// Opens the log, and checks it. Its segments have room for several syncs.
fn reopen(run: &mut Run) -> Log {
    let options = LogOptions { segment_bytes: 128 << 10, ..options() };
    let (mut log, mut recovered) = RaftLog::open(run.disk.clone(), options).expect("it opens");
    assert_matches!(std::mem::take(&mut recovered.tail), Tail::Clean | Tail::Torn);
    run.check_recovered(&recovered);
    run.overlaps = true;
    log.enable_sector_checksums().expect("the disk works");
    log
}

#[test]
fn counted_syncs_survive_power_cuts_and_failed_calls() {
    let mut most_running = 0;
    for seed in 0..300 {
        let mut run = Run::new(seed);
        for _ in 0..5 {
            let mut log = reopen(&mut run);
            let fails = run.rng.chance(1, 2);
            run.disk.fail_call(fails.then(|| run.disk.calls() + run.rng.below(100)));
            let failed = (0..run.rng.below(120)).any(|_| run.step(&mut log).is_err());
            assert!(fails || !failed, "seed {seed}");
            drop(log);
            // After a failed sync, the next process sees bytes that are not on the disk.
            if failed && run.rng.chance(1, 2) {
                run.disk.end_process();
            } else {
                run.disk.crash(&mut run.rng.fork());
            }
        }
        reopen(&mut run);
        most_running = most_running.max(run.most_running);
    }
    assert_eq!(most_running, SYNCS_MAX);
}

#[test]
fn a_sync_counts_only_after_all_earlier_ones_have_succeeded() {
    for first_fails in [false, true] {
        let disk = SimulatedDisk::new();
        drop(open(&disk));
        let options = LogOptions { segment_bytes: 1 << 20, ..options() };
        let (mut log, _) = RaftLog::open(disk.clone(), options).expect("it opens");
        log.enable_sector_checksums().expect("the disk works");
        append(&mut log, vec![created(1)]);
        assert!(log.begin_sync().expect("the disk works").is_none(), "the files are too new");
        log.sync().expect("the disk works");
        let before = log.synced_end();
        let [first, second] = [1, 2].map(|index| {
            append(&mut log, vec![entries(1, vec![entry(index, 1, 100)])]);
            log.begin_sync().expect("the disk works").expect("it can overlap")
        });
        log.end_sync(second.run(&disk)).expect("the disk works");
        assert_eq!(log.synced_end(), before);
        disk.fail_call(first_fails.then(|| disk.calls()));
        assert_eq!(log.end_sync(first.run(&disk)).is_err(), first_fails);
        if first_fails {
            assert_eq!(log.synced_end(), before);
            assert_matches!(log.sync(), Err(LogError::Poisoned));
        } else {
            assert!(log.synced_end() >= log.appended_end());
        }
    }
}
