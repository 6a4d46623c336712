//! Tests that need the inside of the engine.
#![expect(clippy::disallowed_methods, reason = "the engine uses real files")]

use super::*;
use crate::store::StoreView;

#[test]
fn get_does_not_wait_for_the_lock_of_the_engine() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
    store
        .write_sorted(&mut [RowWrite { key: "k".into(), value: Some("v".into()) }].into_iter())
        .expect("there is space");
    let _syncing = store.0.tree.get_version_history_lock();
    assert_eq!(store.get(b"k").expect("no fault"), Some("v".into()));
    assert_eq!(store.view().and_then(|view| view.get(b"k")).expect("no fault"), Some("v".into()));
}

#[test]
fn writes_slow_down_during_a_long_merge_but_do_not_wait_for_its_end() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
    let _merging = lock(&store.0.merging);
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
fn tables_of_a_closed_view_are_freed_without_a_merge() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
    for _ in 0..8 {
        store
            .write_sorted(&mut [RowWrite { key: "k".into(), value: Some("v".into()) }].into_iter())
            .expect("there is space");
    }
    let (view, files) =
        (store.view(), || folder.path().join(TABLES).read_dir().expect("a folder").count());
    while store.merge().expect("no fault") {}
    assert!(store.merged_bytes() > 0);
    let before = files();
    drop(view);
    store.free_unused();
    assert!(files() < before, "{before}");
}

#[test]
fn full_disk_is_an_error_if_the_new_list_of_tables_is_in_force() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
    let full = || store.0.error("writing tables", io::Error::from(ErrorKind::StorageFull).into());
    assert!(matches!(full(), StoreError::DiskFull(_)));
    let next = store.0.tree.current_version().id() + 1;
    std::fs::write(folder.path().join(CURRENT), [&next.to_le_bytes()[..], &[0; 17]].concat())
        .expect("a writable file");
    assert!(matches!(full(), StoreError::Io { .. }));
}

#[test]
fn full_disk_stays_one_while_a_merge_ends() {
    let folder = tempfile::tempdir().expect("a temporary directory");
    let store = EngineStore::open(folder.path(), EngineOptions::default()).expect("a new store");
    std::thread::scope(|scope| {
        let merges = scope.spawn(|| {
            for _ in 0..40 {
                let mut rows = (0..500u32).map(|at| RowWrite {
                    key: at.to_be_bytes().to_vec().into(),
                    value: Some(Bytes::new()),
                });
                store.write_sorted(&mut rows).expect("there is space");
                while store.merge().expect("no fault") {}
            }
        });
        while !merges.is_finished() {
            let full =
                store.0.error("writing tables", io::Error::from(ErrorKind::StorageFull).into());
            assert!(matches!(full, StoreError::DiskFull(_)), "{full}");
        }
    });
}
