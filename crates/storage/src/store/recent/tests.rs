//! Compares the store with a map, and tests its limits.

use super::*;
use crate::store::SimulatedStore;
use crate::store::StoreView;
use crate::store::simulated::InjectedFault;
use flotilla_types::Rng;
use std::assert_matches;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn rows(
    view: &impl StoreView,
    from: &[u8],
    to: &[u8],
    count: usize,
    back: bool,
) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut found = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        found.push((key.to_vec(), value.to_vec()));
        if found.len() < count { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    if back { view.scan_back(from, to, &mut visit) } else { view.scan(from, to, &mut visit) }
        .expect("no faults");
    found
}

/// Keys of a few prefixes, and of the other tables.
fn random_key(rng: &mut Rng) -> Vec<u8> {
    let mut key = vec![rng.below(3) as u8];
    key.extend_from_slice(&[0; 15]);
    key.push(rng.below(3) as u8);
    key.extend_from_slice(&(rng.below(400) as u16).to_be_bytes());
    key.truncate(rng.between(13, 19) as usize);
    key
}

fn create(key: &[u8], value: &[u8], batch: &mut WriteBatch) {
    let mut builder = memtable::RowBuilder::default();
    builder.begin().extend_from_slice(&[key, value].concat());
    builder.create(key.len(), batch);
}

#[test]
fn views_do_not_pass_rows_that_came_and_went() {
    let store = RecentStore::new(SimulatedStore::new());
    let keys = || (0..1_000_u32).map(u32::to_be_bytes);
    let mut batch = WriteBatch::default();
    keys().for_each(|key| create(&key, b"v", &mut batch));
    store.write(batch).expect("no faults");
    let earlier = store.view().expect("no faults");
    let mut batch = WriteBatch::default();
    keys().skip(1).for_each(|key| batch.delete(key.to_vec().into()));
    store.write(batch).expect("no faults");
    assert_eq!(store.view().expect("no faults").layers[0].rows().count(), 1);
    assert_eq!(rows(&earlier, &[], &[1], usize::MAX, false).len(), 1_000);
}

/// Compares the store with a map, also during checkpoints and after crashes.
#[test]
fn store_equals_a_map() {
    let mut rng = Rng::new(5);
    for round in 0..20 {
        let steps_per_view = 1 << (round % 5);
        let (mut store, mut model, mut durable) =
            (RecentStore::new(SimulatedStore::new()), Model::new(), Model::new());
        let mut writing: Option<(Persist, Model)> = None;
        for step in 0..400u32 {
            match rng.below(10) {
                0 if writing.is_none() => {
                    writing = Some((store.begin_persist().expect("none is running"), model.clone()))
                }
                1 => {
                    if let Some((write, copy)) = writing.take() {
                        let is_full = rng.chance(1, 3);
                        store.engine.fail_writes(is_full.then_some(InjectedFault::DiskFull));
                        let written = write();
                        store.engine.fail_writes(None);
                        assert!(written.is_ok() || is_full, "{written:?}");
                        durable = if written.is_ok() { copy } else { durable };
                    }
                }
                2 if rng.chance(1, 10) && writing.is_none() => {
                    store.engine.fail_writes(Some(InjectedFault::DiskFull));
                    assert_matches!(store.persist(), Err(StoreError::DiskFull(_)));
                    store.engine.fail_writes(None);
                }
                2 if rng.chance(1, 20) => {
                    (store, writing) = (RecentStore::new(store.engine.crash(&mut rng)), None);
                    model = durable.clone();
                }
                _ => {
                    let mut batch = WriteBatch::default();
                    for _ in 0..rng.below(30) {
                        let (key, value) = (random_key(&mut rng), step.to_le_bytes().to_vec());
                        if rng.chance(1, 3) {
                            model.remove(&key);
                            batch.delete(key.into());
                        } else {
                            let is_new = model.insert(key.clone(), value.clone()).is_none();
                            if is_new && rng.chance(3, 4) {
                                create(&key, &value, &mut batch);
                            } else {
                                batch.put(key.into(), value.into());
                            }
                        }
                    }
                    store.write(batch).expect("no faults");
                }
            }
            let (from, to, count, back) = (
                random_key(&mut rng),
                random_key(&mut rng),
                rng.between(1, 40) as usize,
                rng.chance(1, 2),
            );
            let range = model
                .range(from.clone()..to.clone().max(from.clone()))
                .map(|(key, value)| (key.clone(), value.clone()));
            let expected: Vec<_> =
                if back { range.rev().take(count).collect() } else { range.take(count).collect() };
            assert_eq!(
                store.get(&from).expect("no faults").map(Vec::from),
                model.get(&from).cloned()
            );
            if !rng.chance(1, steps_per_view) {
                continue;
            }
            let mut view = store.view().expect("no faults");
            assert_eq!(rows(&view, &from, &to, count, back), expected);
            view.keep_only(&to[..1]);
            assert_eq!(view.get(&to).expect("no faults").map(Vec::from), model.get(&to).cloned());
        }
    }
}

/// Otherwise, memory would grow without limit while the disk is slow.
#[test]
fn write_to_full_memory_waits_for_the_checkpoint() {
    let store = RecentStore::with_checkpoint_bytes(SimulatedStore::new(), 1 << 10);
    let fill = || {
        let mut batch = WriteBatch::default();
        batch.put("key".into(), vec![0; 2 << 10].into());
        store.write(batch).expect("no faults");
    };
    fill();
    let (write, has_ended) =
        (store.begin_persist().expect("none is running"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| {
            fill();
            has_ended.load(SeqCst)
        });
        while store.read().recent.bytes() == 0 {
            std::thread::yield_now();
        }
        has_ended.store(true, SeqCst);
        write().expect("no faults");
        assert!(waiting.join().expect("no panic"), "the write did not wait");
    });
}

#[test]
fn repeated_scans_over_deleted_rows_advise_a_checkpoint() {
    for back in [false, true] {
        let store = RecentStore::new(SimulatedStore::new());
        let mut batch = WriteBatch::default();
        for number in 0..SCANNED_TOMBSTONES_MAX / 10 {
            batch.delete(format!("queue/{number}").into());
        }
        store.write(batch).expect("no faults");
        for _ in 0..10 {
            assert!(!store.checkpoint_advice().speeds_up_scans);
            assert_eq!(rows(&store.view().expect("no faults"), b"q", b"r", 1, back), []);
        }
        assert!(store.checkpoint_advice().speeds_up_scans);
        store.persist().expect("no faults");
        assert!(!store.checkpoint_advice().speeds_up_scans);
    }
}

#[test]
fn view_does_not_change() {
    let store = RecentStore::new(SimulatedStore::new());
    let write = |value: &'static str| {
        let mut batch = WriteBatch::default();
        batch.put(Bytes::from_static(b"\x01key"), Bytes::from_static(value.as_bytes()));
        store.write(batch).expect("no faults");
    };
    write("old");
    let view = store.view().expect("no faults");
    write("new");
    store.persist().expect("no faults");
    assert_eq!(view.get(b"\x01key").expect("no faults").as_deref(), Some(&b"old"[..]));
    assert_eq!(rows(&view, b"\x01", b"\x02", 9, false)[0].1, b"old");
}

#[test]
fn view_after_failed_checkpoint_has_all_rows() {
    let store = RecentStore::new(SimulatedStore::new());
    let write = |value: &'static str| {
        let mut batch = WriteBatch::default();
        batch.put("key".into(), value.into());
        store.write(batch).expect("memory");
    };
    write("old");
    store.persist().expect("no fault");
    write("new");
    store.engine().fail_writes(Some(InjectedFault::Device));
    assert_matches!(store.persist(), Err(StoreError::Io { .. }));
    // The process ends only later.
    assert_eq!(
        store.view().and_then(|view| view.get(b"key")).expect("a row").as_deref(),
        Some(&b"new"[..])
    );
}

#[test]
fn rows_stay_within_three_checkpoints() {
    let store = RecentStore::with_checkpoint_bytes(SimulatedStore::new(), 10_000);
    let mut peak = 0;
    for key in 0..1_000 {
        let mut batch = WriteBatch::default();
        batch.put(key.to_string().into(), vec![0; 100].into());
        store.write(batch).expect("no faults");
        peak = peak.max(store.memory().recent_bytes);
    }
    assert!((25_000..31_000).contains(&peak), "{peak}");
}

#[test]
fn lead_makes_a_checkpoint_due_earlier() {
    let store = RecentStore::with_checkpoint_bytes(SimulatedStore::new(), 1 << 20);
    let mut batch = WriteBatch::default();
    batch.put("k".into(), vec![0; 900 << 10].into());
    store.write(batch).expect("no faults");
    assert!(!store.is_persist_due());
    store.set_checkpoint_lead(128 << 10);
    assert!(store.is_persist_due());
    assert_eq!(store.checkpoint_advice().lead_bytes, 128 << 10);
}
