//! Tests that need the inside of the engine.
#![expect(clippy::disallowed_methods, reason = "the engine uses real files")]

mod backlog;
mod faults;
mod filters;
mod lengths;
mod reserve;
mod size;

pub(super) use faults::Faults;

use super::merge::pacing::RUNS_URGENT;
use super::merge::plan::RUNS_SLOW;
use super::*;
use crate::store::StoreView;
use crate::store::layout::{GENERATION_PREFIX_BYTES, RowKind, TABLE_DATA};
use flotilla_types::{ByteSize, Rng};
use std::assert_matches;
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc;

/// In memory if possible, because these tests sync thousands of files.
fn temporary() -> tempfile::TempDir {
    let has_memory =
        FileDisk::read_only("/dev/shm").space().is_some_and(|(free, _)| free > 1 << 30);
    let in_memory = has_memory.then(|| tempfile::tempdir_in("/dev/shm").ok()).flatten();
    in_memory.unwrap_or_else(|| tempfile::tempdir().expect("a temporary directory"))
}

const fn with_tables(bytes: u64) -> EngineOptions {
    EngineOptions {
        cache_bytes: ByteSize(8 << 20),
        table_bytes: ByteSize(bytes),
        compression: Compression::None,
        open_tables_max: 128,
    }
}

fn prefix_of(replica: u64) -> [u8; GENERATION_PREFIX_BYTES] {
    std::array::from_fn(|at| if at == 0 { TABLE_DATA } else { replica as u8 })
}

fn key_of(replica: u64, number: u64) -> Bytes {
    [&prefix_of(replica)[..], &number.to_be_bytes()].concat().into()
}

/// Like [`key_of`], with the kind of a row that can have a plain string.
fn head_of(replica: u64, number: u64) -> Bytes {
    key_of(replica, (RowKind::Key as u64) << 56 | number)
}

fn used_bytes(engine: &Engine) -> u64 {
    let files = engine.folder.path.read_dir().expect("a folder").flatten();
    let table_bytes: u64 = files.flat_map(|file| file.metadata()).map(|file| file.len()).sum();
    table_bytes + engine.reserve.bytes()
}

impl CompactionPacer for Arc<AtomicU64> {
    fn note_written(&mut self, bytes: u64) {
        self.fetch_add(bytes, Relaxed);
    }

    fn pause(&mut self) -> bool {
        false
    }
}

fn count_merged_bytes(store: &EngineStore) -> Arc<AtomicU64> {
    let count = Arc::<AtomicU64>::default();
    store.set_compaction_pacer(Box::new(Arc::clone(&count)));
    count
}

fn open(options: EngineOptions) -> (tempfile::TempDir, EngineStore) {
    let directory = temporary();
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
    let directory = temporary();
    let store = EngineStore::open(directory.path(), EngineOptions::default()).expect("a new store");
    store
        .write_sorted(&mut [RowWrite { key: "k".into(), value: Some("v".into()) }].into_iter())
        .expect("there is space");
    let _syncing = lock(&store.0.list);
    assert_eq!(store.get(b"k").expect("no fault"), Some("v".into()));
    assert_eq!(store.view().and_then(|view| view.get(b"k")).expect("no fault"), Some("v".into()));
}

#[test]
fn views_that_share_the_cache_keep_their_moment_beside_writes() {
    let (_directory, store) = open(EngineOptions::default());
    let put = |round: u8| write(&store, 0..4, Some(&[round]));
    put(0);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for round in 1..=100 {
                put(round);
                assert_eq!(store.get(b"000000").expect("no fault"), Some(vec![round].into()));
                while store.compact().expect("no fault") {}
            }
        });
        let mut views = VecDeque::new();
        while !writer.is_finished() {
            views.truncate(3);
            views.push_front(store.view().expect("no fault"));
            for (view, key) in views.iter().flat_map(|view| [(view, b"000000"), (view, b"000003")])
            {
                let own = view.get(key).expect("no fault");
                assert_eq!(view.get_often(key, &|_| Ok(())).expect("no fault"), own);
            }
        }
    });
}

#[test]
fn tables_of_a_closed_view_are_freed_without_a_compaction() {
    let directory = temporary();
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
fn compaction_of_only_deleted_rows_is_progress() {
    let (_directory, store) = open(EngineOptions::default());
    for value in [Some(&b"v"[..]), None, None, None] {
        write(&store, 0..20_000, value);
    }
    while store.compact().expect("no fault") {}
    assert_eq!(store.disk_bytes(), 0);
    let progress = store.merge_status().read_bytes;
    assert!(progress > 0);
    assert!(!store.compact().expect("no fault"));
    assert_eq!(
        store.merge_status().read_bytes,
        progress,
        "an idle store must not hide a blocked disk"
    );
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
    write(&store, 1..200, None);
    assert!(bytes_after_compactions() > full, "a tenth is not worth a compaction");
    write(&store, (0..2_000).filter(|key| key % 100 != 0), None);
    assert!(bytes_after_compactions() < full / 20);
}

#[test]
fn files_that_compactions_delete_are_not_lost() {
    let (_directory, store) = open(EngineOptions::default());
    std::thread::scope(|scope| {
        let compactions = scope.spawn(|| {
            for _ in 0..40 {
                write(&store, 0..10, Some(b"v"));
                while store.compact().expect("no fault") {}
            }
        });
        while !compactions.is_finished() {
            assert_eq!(store.check_files(), Ok(()));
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
    let directory = temporary();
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
    assert!((0..20_000).any(|_| !store.compact().expect("no fault")), "compactions do not end");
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
        assert_eq!(
            store.0.tables().totals.sizes(&store.0.options).block_bytes == 4096,
            key_bytes == 64
        );
    }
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
    assert_matches!(rows, Some(64..256));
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
    assert_eq!(pauses, RUNS_URGENT - 4);
    assert_eq!(store.0.tables().checkpoints(), pauses);
    assert_eq!(store.get(b"000001").expect("no fault"), Some("new".into()));
}

#[test]
fn stop_ends_a_paused_compaction() {
    let (_directory, store) = open(EngineOptions::default());
    assert_eq!(count_pauses(&store, || store.stop_compacting()), 1);
    assert_eq!(store.0.tables().checkpoints(), 4);
}

#[test]
fn checkpoints_end_only_if_they_cannot_even_merge_each_other() {
    let (directory, store) = open(EngineOptions::default());
    store.stop_compacting();
    (1..=RUNS_END).for_each(|count| write(&store, [1], Some(&[count as u8])));
    let refused =
        store.write_sorted(&mut [RowWrite { key: "000001".into(), value: None }].into_iter());
    assert_matches!(refused, Err(StoreError::DiskFull(_)));
    drop(store);
    let store =
        EngineStore::open(directory.path(), EngineOptions::default()).expect("a valid list");
    (0..100).for_each(|_| write(&store, [2], None));
    assert_eq!(store.get(b"000001").expect("no fault").as_deref(), Some(&[255][..]));
}

#[test]
fn merge_that_lacked_space_is_repeated_with_more_space_or_other_tables() {
    let (_directory, store) = open(EngineOptions::default());
    let add_space = || _ = store.0.faults.capacity.fetch_add(1 << 30, Relaxed);
    add_space();
    for remedy in [&add_space as &dyn Fn(), &|| write(&store, [1], None)] {
        (0..4).for_each(|_| write(&store, [1], Some(b"v")));
        *lock(&store.0.faults.hook) = Some(Box::new(|| Err(disk_full())));
        for _ in 0..2 {
            assert_matches!(store.compact(), Err(StoreError::DiskFull(_)));
            *lock(&store.0.faults.hook) = None;
        }
        remedy();
        assert!(store.compact().expect("there is space"));
    }
}
