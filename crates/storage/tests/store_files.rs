//! The files of the store on disk.

#![expect(clippy::disallowed_methods, reason = "the engine uses real files")]

use bytes::Bytes;
use flotilla_storage::store::{
    EngineOptions, EngineStore, RecentStore, RowWrite, StateStore, StoreError, StoreView,
    WriteBatch,
};
use flotilla_storage::verify::Silent;
use flotilla_types::{ByteSize, Rng};
use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

fn open(directory: &Path) -> Result<EngineStore, StoreError> {
    EngineStore::open(directory, EngineOptions::default())
}

fn write(store: &EngineStore, rows: impl IntoIterator<Item = (String, Option<Vec<u8>>)>) {
    let mut batch = WriteBatch::default();
    for (key, value) in rows {
        match value {
            Some(value) => batch.put(key.into(), value.into()),
            None => batch.delete(key.into()),
        }
    }
    store.write(batch).expect("there is space");
}

fn rows(view: &impl StoreView) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut rows = BTreeMap::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    view.scan(&[0], &[0xFF], visit).expect("valid rows");
    rows
}

/// Some files are in `directory` itself, the tables in a directory.
fn files(directory: &Path) -> Vec<PathBuf> {
    let list = |directory: &Path| {
        std::fs::read_dir(directory)
            .expect("a directory")
            .map(|entry| entry.expect("an entry").path())
            .collect::<Vec<_>>()
    };
    let mut files = list(directory);
    files.extend(list(&directory.join("tables")));
    files.retain(|file| {
        file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > 0)
    });
    files
}

#[test]
fn flipped_bits_are_found_in_all_files() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = open(directory.path()).expect("a new store");
    for round in 0..3 {
        write(&store, (0..500).map(|at| (format!("{at:03}"), Some(vec![round; 100]))));
    }
    drop(store);
    // This removes old lists of tables.
    drop(open(directory.path()).expect("a store"));
    let is_damaged = || match open(directory.path()) {
        Ok(store) => store.verify(&mut Silent).is_err(),
        Err(error) => matches!(error, StoreError::Damaged(_) | StoreError::Format(_)),
    };
    let (mut rng, files) = (Rng::new(11), files(directory.path()));
    assert!(files.len() >= 5, "{files:?}");
    for file in files {
        let content = std::fs::read(&file).expect("a readable file");
        for round in 0..12 {
            // At four fixed positions, in the last bytes, then at random ones.
            let offset = match round {
                0..4 => round * content.len() / 4,
                4..8 => content.len() - 1 - 7 * (round - 4).min(content.len() / 8),
                _ => rng.below(content.len() as u64) as usize,
            };
            let mut flipped = content.clone();
            flipped[offset] ^= 1 << rng.below(8);
            std::fs::write(&file, &flipped).expect("a writable file");
            assert!(is_damaged(), "{} at {offset} of {}", file.display(), content.len());
        }
        std::fs::write(&file, &content).expect("a writable file");
    }
    assert!(!is_damaged());
}

#[test]
fn missing_files_are_damage() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    write(&open(directory.path()).expect("a new store"), [("key".to_owned(), Some(vec![1]))]);
    // This removes old lists of tables.
    drop(open(directory.path()).expect("a store"));
    for file in files(directory.path()) {
        let moved = directory.path().with_extension("moved");
        std::fs::rename(&file, &moved).expect("a writable directory");
        assert_matches!(
            open(directory.path()).map(drop),
            Err(StoreError::Damaged(_)),
            "{}",
            file.display()
        );
        std::fs::rename(&moved, &file).expect("a writable directory");
    }
    assert_eq!(rows(&open(directory.path()).expect("a store").view().expect("a view")).len(), 1);
}

/// Writes after a restart must be newer than those before it, also for compactions. A view keeps
/// its rows meanwhile.
#[test]
fn newest_rows_survive_restarts_and_compactions() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut expected, mut rng) = (BTreeMap::new(), Rng::new(3));
    for round in 0..12u8 {
        let store = open(directory.path()).expect("a store");
        let view = store.view().expect("a view");
        assert_eq!(rows(&view), expected, "round {round}");
        let before = expected.clone();
        for _ in 0..3 {
            let changed: BTreeMap<_, _> = (0..30)
                .map(|_| {
                    (format!("{:02}", rng.below(60)), (!rng.chance(1, 4)).then(|| vec![round; 50]))
                })
                .collect();
            for (key, value) in &changed {
                match value {
                    Some(value) => expected.insert(key.clone().into_bytes(), value.clone()),
                    None => expected.remove(key.as_bytes()),
                };
            }
            write(&store, changed);
            while store.compact().expect("valid tables") {}
        }
        assert_eq!(rows(&view), before, "round {round}");
        assert_eq!(rows(&store.view().expect("a view")), expected, "round {round}");
    }
}

/// With the only replica of a shard, a node cannot replace its damaged data. It must continue with
/// the rest.
#[test]
fn damaged_table_does_not_end_writes() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = open(directory.path()).expect("a new store");
    let mut rng = Rng::new(1);
    let mut noise = || (0..125).flat_map(|_| rng.next_u64().to_le_bytes()).collect::<Vec<u8>>();
    write(&store, (0..4_000).map(|at| (format!("{at:04}"), Some(noise()))));
    let table = files(directory.path())
        .into_iter()
        .max_by_key(|file| file.metadata().expect("a file").len())
        .expect("a table");
    let mut content = std::fs::read(&table).expect("a readable file");
    let at = content.len() * 3 / 4;
    content[at..at + 4_000].fill(0xFF);
    std::fs::write(&table, content).expect("a writable file");
    let mut refused = 0;
    for round in 0..260u32 {
        let row = RowWrite { key: "key".into(), value: Some(round.to_le_bytes().to_vec().into()) };
        match store.write_sorted(&mut std::iter::once(row)) {
            Ok(()) => assert_eq!(refused, 0),
            // The rows stay in memory.
            Err(StoreError::DiskFull(_)) => refused += 1,
            Err(error) => panic!("{round}: {error}"),
        }
    }
    assert!(refused < 20, "{refused}");
    assert_matches!(store.compact(), Err(StoreError::Damaged(_)));
    assert!(store.get(b"key").expect("a valid table").is_some());
    let tables = files(directory.path())
        .into_iter()
        .filter(|file| file.parent().is_some_and(|parent| parent.ends_with("tables")));
    let found: u64 = tables.map(|file| file.metadata().expect("a file").len()).sum();
    assert!(
        found < store.disk_bytes() + (1 << 20),
        "failed compactions left {found} bytes, {} are in use",
        store.disk_bytes()
    );
}

#[test]
fn scan_that_skips_damage_returns_exactly_the_readable_rows() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let key = |number: u32| format!("key{number:05}");
    let store = open(directory.path()).expect("a new store");
    write(&store, (0..5_000).map(|number| (key(number), Some(vec![1; 100]))));
    // Each block of the newer table covers many rows of the older one.
    write(
        &store,
        (0..5_000)
            .step_by(10)
            .map(|number| (key(number), (number % 20 == 0).then(|| vec![2; 200]))),
    );
    drop(store);
    let table = directory.path().join("tables/1");
    let mut bytes = std::fs::read(&table).expect("the newer table");
    bytes[20_000] ^= 1;
    std::fs::write(table, bytes).expect("a writable file");

    let mut view = RecentStore::new(open(directory.path()).expect("only a block is damaged"))
        .view()
        .expect("a view");
    assert!(view.scan(&[0], &[0xFF], &mut |_, _| ControlFlow::Continue(())).is_err());
    let read =
        |number| Some((key(number).into_bytes(), view.get(key(number).as_bytes()).ok()??.to_vec()));
    let readable: BTreeMap<_, _> = (0..5_000).filter_map(read).collect();
    view.skip_damage();
    assert!(
        rows(&view) == readable && (4_700..4_750).contains(&readable.len()),
        "{} rows",
        readable.len()
    );
}

/// Some bits are in the filter, which only gets read.
#[test]
fn scan_that_skips_damage_returns_all_rows_of_a_scan_that_succeeds() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    write(
        &open(directory.path()).expect("a new store"),
        (0..500).map(|number| (format!("key{number}"), Some(Vec::new()))),
    );
    let table = directory.path().join("tables/0");
    let (intact, mut failed_gets) = (std::fs::read(&table).expect("a table"), 0);
    for at in (0..intact.len()).step_by(200) {
        let mut bytes = intact.clone();
        bytes[at] ^= 1;
        std::fs::write(&table, bytes).expect("a writable file");
        let Ok(mut view) = open(directory.path()).and_then(|store| store.view()) else { continue };
        if view.get(b"key1").is_err()
            && view.scan(&[0], &[0xFF], &mut |_, _| ControlFlow::Continue(())).is_ok()
        {
            failed_gets += 1;
            view.skip_damage();
            assert_eq!(rows(&view).len(), 500);
        }
    }
    assert!(failed_gets > 0);
}

#[test]
fn get_reads_few_bytes_if_the_index_exceeds_the_cache() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(
        directory.path(),
        EngineOptions { cache_bytes: ByteSize(64 << 10), ..EngineOptions::default() },
    )
    .expect("a new store");
    let key = |number: u32| Bytes::from(format!("{number:020}"));
    let mut rows =
        (0..100_000).map(|number| RowWrite { key: key(number), value: Some(key(number)) });
    store.write_sorted(&mut rows).expect("there is space");
    let bytes_read = || {
        let counters = std::fs::read_to_string("/proc/thread-self/io").expect("Linux has it");
        counters
            .split_whitespace()
            .nth(1)
            .expect("rchar is first")
            .parse::<u64>()
            .expect("a number")
    };
    let before = bytes_read();
    for number in (0..100_000).step_by(1_000) {
        assert_eq!(store.get(&key(number)).expect("no fault"), Some(key(number)));
    }
    assert!((bytes_read() - before) / 100 < 32 << 10);
}

/// A symlink loop also works for root, unlike missing permissions.
#[test]
fn unreadable_store_is_not_damaged() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    write(&open(directory.path()).expect("a new store"), [("key".to_owned(), Some(vec![1]))]);
    let current = directory.path().join("current");
    std::fs::rename(&current, directory.path().join("moved")).expect("a writable directory");
    std::os::unix::fs::symlink(&current, &current).expect("a new link");
    let opened = open(directory.path()).map(drop);
    assert_matches!(opened, Err(StoreError::Io { .. }));
}

fn open_small(directory: &Path) -> EngineStore {
    EngineStore::open(
        directory,
        EngineOptions { table_bytes: ByteSize(32 << 10), ..EngineOptions::default() },
    )
    .expect("a store")
}

/// Writes or deletes rows of 4 KiB, and compacts.
fn change(store: &EngineStore, keys: impl Iterator<Item = u64>, value: Option<u8>) {
    write(store, keys.map(|key| (format!("{key:04}"), value.map(|byte| vec![byte; 4 << 10]))));
    while store.compact().expect("valid tables") {}
}

fn fill(store: &EngineStore, value: u8) {
    (0..8).for_each(|part| change(store, (part..1000).step_by(8), Some(value)));
}

fn file_bytes(directory: &Path) -> u64 {
    files(directory).iter().map(|file| file.metadata().expect("a file").len()).sum()
}

#[test]
fn deleted_rows_free_their_space() {
    let moved_shard: fn(&u64) -> bool = |key| (200..400).contains(key);
    let split_shard: fn(&u64) -> bool = |key| key % 5 > 0;
    for is_deleted in [moved_shard, split_shard] {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let store = open_small(directory.path());
        fill(&store, 1);
        change(&store, (0..1000).filter(is_deleted), None);
        // An idle store searches more tables.
        (0..3).for_each(|_| while store.compact().expect("valid tables") {});
        let remaining = rows(&store.view().expect("a view")).len() as u64;
        assert_eq!(remaining, (0..1000).filter(|key| !is_deleted(key)).count() as u64);
        let bytes = file_bytes(directory.path());
        assert!(bytes < remaining * 4800, "{bytes} bytes for {remaining} rows");
    }
}

#[test]
fn freeing_space_neither_loses_nor_revives_rows() {
    let mut rng = Rng::new(5);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (store, mut expected) = (open_small(directory.path()), BTreeMap::new());
    for round in 0..250 {
        let first = rng.below(120);
        let keys = (first..first + 1 + rng.below(40)).step_by(1 + rng.below(4) as usize / 3);
        let value = rng.chance(1, 2).then_some(round);
        for key in keys.clone().map(|key| format!("{key:04}").into_bytes()) {
            _ = if let Some(byte) = value {
                expected.insert(key, byte)
            } else {
                expected.remove(&key)
            };
        }
        change(&store, keys, value);
        let found: BTreeMap<_, _> = rows(&store.view().expect("a view"))
            .into_iter()
            .map(|(key, value)| (key, value[0]))
            .collect();
        assert_eq!(found, expected, "round {round}");
    }
}

#[test]
fn view_keeps_only_the_files_that_it_reads() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let store = open_small(directory.path());
    fill(&store, 1);
    let mut view = RecentStore::new(store.clone()).view().expect("a view");
    view.keep_only(b"01");
    (2..5).for_each(|value| fill(&store, value));
    assert_eq!(
        rows(&view).iter().filter(|(key, value)| key.starts_with(b"01") && value[0] == 1).count(),
        100
    );
    let kept = file_bytes(directory.path()) - store.disk_bytes();
    assert!(kept < 3 << 20, "{kept} bytes");
    drop(view);
    while store.compact().expect("valid tables") {}
    let left = file_bytes(directory.path()) - store.disk_bytes();
    assert!(left < 400 << 10, "{left} bytes: more than the indexes of the tables");
}
