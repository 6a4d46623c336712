//! The contract of `StateStore`, which both stores must fulfil.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_storage::store::{
    EngineOptions, EngineStore, RowWrite, SimulatedStore, StateStore, StoreError, StoreView,
    WriteBatch,
};
use flotilla_types::Rng;
use std::ops::ControlFlow;

fn batch(writes: &[(&str, Option<&str>)]) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for (key, value) in writes {
        let key = Bytes::copy_from_slice(key.as_bytes());
        match value {
            Some(value) => batch.put(key, Bytes::copy_from_slice(value.as_bytes())),
            None => batch.delete(key),
        }
    }
    batch
}

fn scan<V: StoreView>(view: &V, from: &str, to: &str, count: usize) -> String {
    let mut seen = Seen { text: String::new(), left: count };
    view.scan(from.as_bytes(), to.as_bytes(), &mut |key, value| seen.visit(key, value)).unwrap();
    seen.text
}

fn scan_back<V: StoreView>(view: &V, from: &str, to: &str, count: usize) -> String {
    let mut seen = Seen { text: String::new(), left: count };
    view.scan_back(from.as_bytes(), to.as_bytes(), &mut |key, value| seen.visit(key, value))
        .unwrap();
    seen.text
}

struct Seen {
    text: String,
    left: usize,
}

impl Seen {
    fn visit(&mut self, key: &[u8], value: &[u8]) -> ControlFlow<()> {
        self.text += &format!("{}={} ", key.escape_ascii(), value.escape_ascii());
        self.left -= 1;
        if self.left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}

fn check_contract<S: StateStore>(store: &S) {
    store.write(batch(&[("a", Some("1")), ("b", Some("2")), ("c", Some(""))])).unwrap();
    let view = store.view().unwrap();
    store
        .write(batch(&[("a", None), ("b", Some("3")), ("d", Some("4")), ("absent", None)]))
        .unwrap();
    assert_eq!(store.get(b"a").unwrap(), None);
    assert_eq!(store.get(b"b").unwrap().as_deref(), Some(&b"3"[..]));
    assert_eq!(store.get(b"c").unwrap().as_deref(), Some(&b""[..]));
    assert_eq!(
        view.get(b"a").unwrap().as_deref(),
        Some(&b"1"[..]),
        "later writes do not change a view"
    );
    assert_eq!(view.get(b"d").unwrap(), None);
    assert_eq!(scan(&view, "a", "z", 9), "a=1 b=2 c= ");
    assert_eq!(scan(&store.view().unwrap(), "b", "d", 9), "b=3 c= ", "the end is exclusive");
    assert_eq!(scan(&store.view().unwrap(), "a", "z", 2), "b=3 c= ", "the visitor stops the scan");
    assert_eq!(scan(&store.view().unwrap(), "z", "a", 9), "", "the range is empty");
    assert_eq!(scan_back(&store.view().unwrap(), "b", "d", 9), "c= b=3 ", "the end is exclusive");
    assert_eq!(scan_back(&store.view().unwrap(), "a", "z", 2), "d=4 c= ");
    assert_eq!(scan_back(&store.view().unwrap(), "z", "a", 9), "");
    store.persist().unwrap();

    let twice = batch(&[
        ("e", Some("1")),
        ("f", Some("1")),
        ("e", None),
        ("f", Some("2")),
        ("g", None),
        ("g", Some("3")),
    ]);
    store.write(twice).unwrap();
    assert_eq!(scan(&store.view().unwrap(), "e", "z", 9), "f=2 g=3 ");
}

#[test]
fn simulated_store_fulfils_the_contract() {
    check_contract(&SimulatedStore::new());
}

#[test]
fn engine_fulfils_the_contract_and_can_be_reopened() {
    let directory = tempfile::tempdir().unwrap();
    let open = || EngineStore::open(directory.path(), EngineOptions::default());
    let store = open().unwrap();
    check_contract(&store);
    assert!(matches!(open(), Err(StoreError::Locked(_))), "only one process can open the store");
    drop(store);
    let store = open().unwrap();
    assert_eq!(scan(&store.view().unwrap(), "a", "z", 9), "b=3 c= d=4 f=2 g=3 ");
    assert!(store.disk_bytes() > 0);
}

#[test]
fn crash_keeps_a_prefix_that_includes_all_persisted_batches() {
    let mut survived = std::collections::BTreeSet::new();
    for seed in 0..200 {
        let store = SimulatedStore::new();
        for number in 0..10 {
            let number = number.to_string();
            store.write(batch(&[(&number, Some(&number)), ("last", Some(&number))])).unwrap();
            if number == "4" {
                store.persist().unwrap();
            }
        }
        let after = store.crash(&mut Rng::new(seed));
        assert!(matches!(store.write(batch(&[("x", None)])), Err(StoreError::Io { .. })));
        let last: usize =
            std::str::from_utf8(&after.get(b"last").unwrap().unwrap()).unwrap().parse().unwrap();
        assert_eq!(after.rows().len(), last + 2, "no batch is missing, and no later one exists");
        survived.insert(last);
    }
    assert_eq!(survived.into_iter().collect::<Vec<_>>(), [4, 5, 6, 7, 8, 9]);
}

/// Each checkpoint adds a run of tables, and the list of tables has room for only 255.
#[test]
fn many_checkpoints_are_compacted() {
    let directory = tempfile::tempdir().unwrap();
    let row = |key: &str, value: u32| RowWrite {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Some(value.to_string().into()),
    };
    let store = EngineStore::open(directory.path(), EngineOptions::default()).unwrap();
    for number in 0..300 {
        store
            .write_sorted(
                &mut [row("a", number), row(&format!("b{number:03}"), number), row("c", number)]
                    .into_iter(),
            )
            .unwrap();
    }
    drop(store);
    let store = EngineStore::open(directory.path(), EngineOptions::default()).unwrap();
    assert_eq!(store.get(b"c").unwrap().as_deref(), Some(&b"299"[..]));
    let mut count = 0;
    let mut visit = |_: &[u8], _: &[u8]| {
        count += 1;
        ControlFlow::Continue(())
    };
    store.view().unwrap().scan(b"a", b"z", &mut visit).unwrap();
    assert_eq!(count, 302);
}
