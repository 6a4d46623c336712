//! Tests that need the inside of the engine.
#![expect(clippy::disallowed_methods, reason = "the engine uses real files")]

use super::*;
use crate::store::StoreView;
use flotilla_types::{ByteSize, Rng};
use std::ops::ControlFlow;
use std::sync::mpsc;

fn open(options: EngineOptions) -> (tempfile::TempDir, EngineStore) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(directory.path(), options).expect("a new store");
    (directory, store)
}

/// Writes one run. Without a value, it deletes the keys.
fn write(store: &EngineStore, keys: impl IntoIterator<Item = u32>, value: Option<&[u8]>) {
    let value = value.map(Bytes::copy_from_slice);
    let row = |key| RowWrite { key: format!("{key:06}").into(), value: value.clone() };
    store.write_sorted(&mut keys.into_iter().map(row)).expect("there is space");
}

/// The bytes that this thread has read from files.
fn read_bytes() -> u64 {
    let counters = std::fs::read_to_string("/proc/thread-self/io").expect("Linux");
    let count = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
    count.and_then(|count| count.parse().ok()).expect("a number")
}

#[test]
fn get_does_not_wait_for_the_lock_of_the_engine() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(directory.path(), EngineOptions::default()).expect("a new store");
    store
        .write_sorted(&mut [RowWrite { key: "k".into(), value: Some("v".into()) }].into_iter())
        .expect("there is space");
    let tree = store.0.tree();
    let _syncing = tree.get_version_history_lock();
    assert_eq!(store.get(b"k").expect("no fault"), Some("v".into()));
    assert_eq!(store.view().and_then(|view| view.get(b"k")).expect("no fault"), Some("v".into()));
}

#[test]
fn writes_slow_down_during_a_long_compaction_but_do_not_wait_for_its_end() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(directory.path(), EngineOptions::default()).expect("a new store");
    let _compacting = lock(&store.0.compacting);
    let write = || {
        store
            .write_sorted(&mut [RowWrite { key: "k".into(), value: Some("v".into()) }].into_iter())
            .expect("there is space")
    };
    (0..RUNS_SLOW + 2).for_each(|_| write());
    let began = std::time::Instant::now();
    write();
    assert!(began.elapsed() >= 3 * SLOW_PAUSE);
    assert!(SLOW_PAUSE * pause_count(RUNS_MAX) as u32 <= Duration::from_secs(10));
}

#[test]
fn tables_of_a_closed_view_are_freed_without_a_compaction() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(directory.path(), EngineOptions::default()).expect("a new store");
    for _ in 0..8 {
        store
            .write_sorted(&mut [RowWrite { key: "k".into(), value: Some("v".into()) }].into_iter())
            .expect("there is space");
    }
    let (view, files) =
        (store.view(), || directory.path().join(TABLES).read_dir().expect("a folder").count());
    while store.compact().expect("no fault") {}
    let before = files();
    drop(view);
    assert!(!store.compact().expect("no fault"));
    assert!(files() < before, "{before}");
}

#[test]
fn full_disk_is_an_error_if_the_new_list_of_tables_is_in_force() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(directory.path(), EngineOptions::default()).expect("a new store");
    let full = || store.0.error("writing tables", io::Error::from(ErrorKind::StorageFull).into());
    assert!(matches!(full(), StoreError::DiskFull(_)));
    let next = store.0.tree().current_version().id() + 1;
    std::fs::write(directory.path().join(CURRENT), [&next.to_le_bytes()[..], &[0; 17]].concat())
        .expect("a writable file");
    assert!(matches!(full(), StoreError::Io { .. }));
}

#[test]
fn full_disk_stays_one_while_a_compaction_ends() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(directory.path(), EngineOptions::default()).expect("a new store");
    std::thread::scope(|scope| {
        let compactions = scope.spawn(|| {
            for _ in 0..40 {
                let mut rows = (0..500u32).map(|at| RowWrite {
                    key: at.to_be_bytes().to_vec().into(),
                    value: Some(Bytes::new()),
                });
                store.write_sorted(&mut rows).expect("there is space");
                while store.compact().expect("no fault") {}
            }
        });
        while !compactions.is_finished() {
            let full =
                store.0.error("writing tables", io::Error::from(ErrorKind::StorageFull).into());
            assert!(matches!(full, StoreError::DiskFull(_)), "{full}");
        }
    });
}

#[test]
fn compaction_of_only_deleted_rows_is_progress() {
    let (_directory, store) = open(EngineOptions::default());
    for value in [Some(&b"v"[..]), None, None, None] {
        write(&store, 0..20_000, value);
    }
    while store.compact().expect("no fault") {}
    assert_eq!(store.disk_bytes(), 0);
    let progress = store.compaction_progress();
    assert!(progress > Duration::ZERO);
    assert!(!store.compact().expect("no fault"));
    assert_eq!(store.compaction_progress(), progress, "an idle store must not hide a blocked disk");
}

#[test]
fn only_the_first_scan_reads_the_tombstones_of_a_queue() {
    let (_directory, store) =
        open(EngineOptions { cache_bytes: ByteSize(0), ..Default::default() });
    write(&store, 0..20_000, Some(&[7; 100]));
    write(&store, (0..20_000).filter(|key| *key != 10_000), None);
    let bytes_to_find = |expected: [&str; 2]| {
        let view = store.view().expect("no fault");
        let mut found = Vec::new();
        let visit = &mut |key: &[u8], _: &[u8]| {
            found.push(key.to_vec());
            ControlFlow::Break(())
        };
        let before = read_bytes();
        view.scan(b"0", b"1", visit).expect("no fault");
        view.scan_back(b"0", b"1", visit).expect("no fault");
        assert_eq!(found, expected.map(str::as_bytes));
        read_bytes() - before
    };
    let first = bytes_to_find(["010000"; 2]);
    assert!(!store.compact().expect("no fault"), "the periodic compaction finds no work");
    let second = bytes_to_find(["010000"; 2]);
    assert!(second < first / 10, "{first}, then {second} bytes");
    write(&store, [5_000, 15_000], Some(b"inside the gaps"));
    bytes_to_find(["005000", "015000"]);
}

#[test]
fn small_store_frees_deleted_rows_although_its_last_row_remains() {
    let (_directory, store) = open(EngineOptions::default());
    let bytes_after_compactions = || {
        for _ in 0..10 {
            store.compact().expect("no fault");
        }
        store.disk_bytes()
    };
    write(&store, 0..=2_000, Some(&[7; 4_000]));
    let full = bytes_after_compactions();
    write(&store, 1..400, None);
    assert!(bytes_after_compactions() > full, "a fifth is not worth a compaction");
    write(&store, (0..2_000).filter(|key| key % 100 != 0), None);
    assert!(bytes_after_compactions() < full / 20);
}

#[test]
fn store_counts_down_to_its_last_checkpoint_and_opens_after_it() {
    let (directory, store) = open(EngineOptions::default());
    store.stop_compacting();
    for _ in 0..RUNS_SLOW {
        assert_eq!(store.checkpoint_advice().remaining, None);
        write(&store, [1], Some(b"old"));
    }
    for remaining in (1..=RUNS_END - RUNS_SLOW).rev() {
        assert_eq!(store.checkpoint_advice().remaining, Some(remaining as u64));
        write(&store, [1], Some(&[remaining as u8]));
    }
    assert!(matches!(store.write_sorted(&mut std::iter::empty()), Err(StoreError::DiskFull(_))));
    drop(store);
    let store =
        EngineStore::open(directory.path(), EngineOptions::default()).expect("a valid list");
    assert_eq!(store.get(b"000001").expect("no fault").as_deref(), Some(&[1][..]));
    while store.compact().expect("no fault") {}
    assert_eq!(store.checkpoint_advice().remaining, None);
}

#[test]
fn compaction_that_lacked_space_is_repeated_with_more_space_or_other_tables() {
    let (_directory, store) = open(EngineOptions::default());
    let fail_with = |free_bytes| {
        let tables = store.0.tables().number;
        lock(&store.0.compacting).shortage = Some(Shortage { tables, free_bytes });
    };
    fail_with(1 << 60);
    assert!(matches!(store.compact(), Err(StoreError::DiskFull(_))));
    write(&store, [1], None);
    assert!(store.compact().is_ok());
    fail_with(0);
    assert!(store.compact().is_ok());
}

#[test]
fn files_that_compactions_delete_are_not_lost() {
    let (_directory, store) = open(EngineOptions::default());
    let mut known = KnownFiles::default();
    std::thread::scope(|scope| {
        let compactions = scope.spawn(|| {
            for _ in 0..40 {
                write(&store, 0..10, Some(b"v"));
                while store.compact().expect("no fault") {}
            }
        });
        while !compactions.is_finished() {
            assert_eq!(store.check_files(&mut known), Ok(()));
        }
    });
}

/// The keys and first value bytes that a scan finds, in both directions.
fn scan_both_ways(store: &EngineStore, from: u32, to: u32) -> Vec<(u32, u8)> {
    let view = store.view().expect("no fault");
    let [from, to] = [from, to].map(|key| format!("{key:06}").into_bytes());
    let [forward, backward] = [EngineView::scan, EngineView::scan_back].map(|scan| {
        let mut rows = Vec::new();
        let visit = &mut |key: &[u8], value: &[u8]| {
            rows.push((String::from_utf8_lossy(key).parse().expect("a number"), value[0]));
            ControlFlow::Continue(())
        };
        scan(&view, &from, &to, visit).expect("no fault");
        rows
    });
    assert!(forward.iter().eq(backward.iter().rev()));
    forward
}

#[test]
fn concurrent_compactions_neither_lose_nor_revive_rows_of_deleted_ranges() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let options = EngineOptions { table_bytes: ByteSize(16 << 10), ..Default::default() };
    let mut rng = Rng::new(1);
    let mut model = BTreeMap::new();
    for round in 0..12u8 {
        let store = EngineStore::open(directory.path(), options).expect("an intact store");
        let compact = || (0..4).for_each(|_| _ = store.compact().expect("no fault"));
        for value in 4 * round..4 * round + 4 {
            let start = rng.below(1_000) as u32;
            let keys = start..start + rng.between(1, 600) as u32;
            std::thread::scope(|scope| {
                scope.spawn(compact);
                if rng.below(2) == 0 {
                    write(&store, keys.clone(), None);
                    model.retain(|key, _| !keys.contains(key));
                } else {
                    let keys = keys.step_by([1, 1, 150][rng.below(3) as usize]);
                    write(&store, keys.clone(), Some(&[value; 100]));
                    model.extend(keys.map(|key| (key, value)));
                }
                for (from, to) in [(start + 50, start + 300), (0, 2_000)] {
                    let expected = model.range(from..to).map(|(key, value)| (*key, *value));
                    assert_eq!(scan_both_ways(&store, from, to), expected.collect::<Vec<_>>());
                }
            });
        }
    }
}

fn compact_all(store: &EngineStore) {
    assert!((0..1_000).any(|_| !store.compact().expect("no fault")), "compactions do not end");
}

/// Writes one run of random keys with empty values.
fn write_random_keys(store: &EngineStore, rng: &mut Rng, count: usize, key_bytes: usize) {
    let mut batch = WriteBatch::default();
    for _ in 0..count {
        batch.put(
            (0..key_bytes / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect(),
            Bytes::new(),
        );
    }
    store.write(batch).expect("there is space");
}

#[test]
fn checkpoint_removes_only_its_own_rows_from_the_cache() {
    let (_directory, store) = open(EngineOptions::default());
    let keys = [b"000000", b"000001", b"000002", b"000003"];
    write(&store, [0, 1], Some(b"old"));
    for key in keys.repeat(2) {
        store.get(key).expect("no fault");
    }
    write(&store, [1, 2], Some(b"new"));
    compact_all(&store);
    assert_eq!(
        keys.map(|key| store.get_cached(key)),
        [Some(Some("old".into())), None, None, Some(None)]
    );
}

#[test]
fn indexes_in_memory_are_a_small_part_of_keys_of_any_length() {
    for key_bytes in [64, 512, 1024, 4096] {
        let (_directory, store) = open(EngineOptions::default());
        let mut rng = Rng::new(1);
        for _ in 0..6 {
            write_random_keys(&store, &mut rng, 500, key_bytes);
            compact_all(&store);
        }
        let index_bytes = store.memory().index_bytes;
        assert!(index_bytes < store.disk_bytes() / 40, "{key_bytes}: {index_bytes}");
        assert_eq!(store.0.sizes().block_bytes == 4096, key_bytes == 64);
    }
}

#[test]
fn compaction_yields_until_blocks_have_grown() {
    let (_directory, store) = open(EngineOptions::default());
    let other_user = store.0.tree();
    let mut rng = Rng::new(1);
    for _ in 0..4 {
        write_random_keys(&store, &mut rng, 100, 4096);
    }
    assert!(store.compact().expect("yielding is not an error"));
    assert_eq!(store.0.tables().uncompacted_runs, 4);
    drop(other_user);
    compact_all(&store);
    assert!(store.memory().index_bytes < store.disk_bytes() / 20);
}

#[test]
fn tables_of_very_compressible_rows_do_not_grow_with_the_compression() {
    let (_directory, store) = open(EngineOptions {
        table_bytes: ByteSize(256 << 10),
        compression: Compression::Lz4,
        ..Default::default()
    });
    for _ in 0..4 {
        write(&store, 0..1_000, Some(&[0; 4096]));
    }
    compact_all(&store);
    let rows = store.0.tables().iter().map(|table| table.metadata.item_count).max();
    assert!(matches!(rows, Some(64..256)), "{rows:?}");
}

#[test]
fn search_for_garbage_takes_several_steps_and_rests_until_tables_change() {
    let (_directory, store) = open(EngineOptions {
        table_bytes: ByteSize(4 << 10),
        cache_bytes: ByteSize(0),
        ..Default::default()
    });
    let count = 2 * garbage::EXAMINED_TABLES_MAX as u32;
    for _ in 0..4 {
        write(&store, 0..count, Some(&[7; 4096]));
    }
    compact_all(&store);
    let full = store.disk_bytes();
    write(&store, [0, 1], None);
    assert!(store.compact().expect("no fault"));
    assert!(store.disk_bytes() > full, "the first step does not reach the deleted tables");
    compact_all(&store);
    assert!(store.disk_bytes() < full);
    write(&store, [1, count], None);
    compact_all(&store);
    let before = read_bytes();
    compact_all(&store);
    assert!(read_bytes() - before < 1_000);
}

/// Pauses until the test no longer receives. Each pause ends when the test drops the sender.
#[derive(Debug)]
struct ManualPacer(mpsc::Sender<Option<mpsc::Sender<()>>>);

impl CompactionPacer for ManualPacer {
    fn note_written(&mut self, _bytes: u64) {}

    fn pause(&mut self) -> bool {
        let (pause, ended) = mpsc::channel();
        self.0.send(Some(pause)).is_ok() && ended.recv().is_err()
    }
}

/// Runs a compaction of four runs, and calls `act` during each pause. Returns their number.
fn count_pauses(store: &EngineStore, act: impl Fn()) -> usize {
    for _ in 0..4 {
        write(store, 0..600, Some(&[7; 4096]));
    }
    let (sender, pauses) = mpsc::channel();
    store.set_compaction_pacer(Box::new(ManualPacer(sender.clone())));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let compacted = store.compact();
            let _ = sender.send(None);
            compacted.expect("no fault");
        });
        let mut count = 0;
        for _pause in pauses.into_iter().map_while(|pause| pause).take(RUNS_SLOW / 2) {
            act();
            count += 1;
        }
        count
    })
}

#[test]
fn checkpoints_pass_a_paused_compaction_until_it_is_urgent() {
    let (_directory, store) = open(EngineOptions::default());
    let pauses = count_pauses(&store, || write(&store, [1], Some(b"new")));
    assert_eq!(pauses, pacing::RUNS_URGENT - 4);
    assert_eq!(store.0.tables().uncompacted_runs, pauses);
    assert_eq!(store.get(b"000001").expect("no fault"), Some("new".into()));
}

#[test]
fn stop_ends_a_paused_compaction() {
    let (_directory, store) = open(EngineOptions::default());
    assert_eq!(count_pauses(&store, || store.stop_compacting()), 1);
    assert_eq!(store.0.tables().uncompacted_runs, 4);
}
