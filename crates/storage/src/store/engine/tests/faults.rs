//! Compares the store with a model, under errors, crashes, full disks, and changes beside merges.

use super::*;
use crate::store::RecentStore;
use crate::store::layout::{CHECKSUM_BYTES, plain_length, prefix_end};

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;
type Hook = Box<dyn FnMut() -> Result<(), StoreError> + Send>;

#[derive(Default)]
pub(in crate::store::engine) struct Faults {
    /// Runs before each table ends, and before each change of the list.
    pub(super) hook: Mutex<Option<Hook>>,
    /// The size of an imagined disk, or 0.
    pub(super) capacity: AtomicU64,
    /// The files of other programs on that disk.
    pub(super) other_bytes: AtomicU64,
    /// The part of that disk that only root may use.
    pub(super) bytes_of_root: AtomicU64,
}

impl Faults {
    pub(in crate::store::engine) fn space(&self, engine: &Engine) -> Option<Space> {
        let total = self.capacity.load(Relaxed);
        (total > 0).then(|| {
            let usable = total.saturating_sub(used_bytes(engine) + self.other_bytes.load(Relaxed));
            Space { free: usable.saturating_sub(self.bytes_of_root.load(Relaxed)), usable, total }
        })
    }

    pub(in crate::store::engine) fn pass(&self, engine: &Engine) -> Result<(), StoreError> {
        if self.space(engine).is_some_and(|space| space.usable == 0) {
            return Err(disk_full());
        }
        // The hook itself may write.
        self.hook.try_lock().map_or(Ok(()), |mut hook| hook.as_mut().map_or(Ok(()), |hook| hook()))
    }
}

fn rows_of(view: &impl StoreView) -> Rows {
    let mut rows = Rows::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    };
    view.scan(&[0], &[0xFF], visit).expect("no damage");
    rows
}

const REPLICAS: u64 = 6;
const KEYS: u64 = 150;
const OPTIONS: EngineOptions = with_tables(1 << 10);

/// Scans order the versions of a key by their numbers, and gets by their runs.
fn check(store: &impl StateStore, model: &Rows) {
    assert!(rows_of(&store.view().expect("a view")) == *model, "a scan differs");
    for key in (0..REPLICAS * KEYS).map(|at| head_of(at / KEYS, at % KEYS)) {
        assert_eq!(
            store.get(&key).expect("no damage").as_deref(),
            model.get(&key[..]).map(Vec::as_slice)
        );
        if let Some(length) = store.plain_length(&key) {
            assert_eq!(model.get(&key[..]).and_then(|row| plain_length(row)), Some(length));
        }
    }
}

/// Opens the files as a kill would leave them now, also with the tree of the releases up to 0.5.
fn check_after_kill(directory: &Path, model: &Rows, is_returning: bool) {
    use lsm_tree::{AbstractTree, Config, SequenceNumberCounter};
    let copy = temporary();
    std::fs::create_dir(copy.path().join(TABLES)).expect("a new folder");
    for folder in ["", TABLES] {
        for file in directory
            .join(folder)
            .read_dir()
            .expect("a folder")
            .flatten()
            .filter(|file| file.path().is_file())
        {
            std::fs::copy(file.path(), copy.path().join(folder).join(file.file_name()))
                .expect("a file");
        }
    }
    if is_returning {
        let numbers = SequenceNumberCounter::default;
        let tree = Config::new(copy.path(), numbers(), numbers()).open().expect("its own format");
        let strategy =
            Arc::new(lsm_tree::compaction::Leveled::default().with_table_target_size(4 << 10));
        (0..3).for_each(|_| tree.compact(strategy.clone(), SeqNo::MAX).expect("a merge"));
    }
    let store = EngineStore::open(copy.path(), OPTIONS).expect("a whole store");
    check(&store, model);
    check_no_leftovers(&store);
}

fn check_no_leftovers(store: &EngineStore) {
    store.0.delete_unused();
    assert_eq!(
        store.0.folder.disk().list().expect("a folder").len(),
        store.0.tables().iter().count()
    );
}

fn random_rows(
    rng: &mut Rng,
    replicas: std::ops::Range<u64>,
    deleted_in_four: u64,
) -> Vec<RowWrite> {
    let mut rows = Vec::new();
    for replica in replicas {
        let first = rng.below(KEYS) * rng.below(2);
        for number in (first..rng.between(first + 1, KEYS)).step_by(1 << rng.below(6)) {
            let mut value = rng.next_u64().to_le_bytes().repeat(1 << rng.below(7));
            // Half of the rows have the tag of a plain string.
            value[CHECKSUM_BYTES] %= 2;
            rows.push(RowWrite {
                key: head_of(replica, number),
                value: (!rng.chance(deleted_in_four, 4)).then(|| value.into()),
            });
        }
    }
    rows
}

fn apply(model: &Mutex<Rows>, rows: Vec<RowWrite>) {
    for RowWrite { key, value } in rows {
        match value {
            Some(value) => lock(model).insert(key.into(), value.into()),
            None => lock(model).remove(&key[..]),
        };
    }
}

fn checkpoint(store: &EngineStore, model: &Mutex<Rows>, rng: &mut Rng) {
    let (first, deleted) = (rng.below(REPLICAS), rng.below(3).pow(2));
    let replicas = first..rng.between(first + 1, REPLICAS);
    let rows = random_rows(rng, replicas, deleted);
    if store.write_sorted(&mut rows.iter().cloned()).is_ok() {
        apply(model, rows);
    }
}

fn copy_replica(store: &EngineStore, model: &Mutex<Rows>, rng: &mut Rng) {
    let replica = rng.below(REPLICAS);
    let rows = random_rows(rng, replica..replica + 1, 0);
    let mut load = store.begin_load().expect("a thread");
    let added = rows.chunks(9).try_for_each(|part| load.add(part.iter().cloned().collect()));
    if rng.chance(3, 4) && added.and_then(|()| store.finish_load(load)).is_ok() {
        apply(model, rows);
    }
}

fn drop_replica(store: &EngineStore, model: &Mutex<Rows>, rng: &mut Rng) {
    let prefix = prefix_of(rng.below(REPLICAS));
    if store.drop_tables_within(&prefix).is_ok() {
        // Its rows may vanish, but none may get an older value.
        let left = rows_of(&store.view().expect("a view"));
        lock(model).retain(|key, _| !key.starts_with(&prefix) || left.contains_key(key));
    }
}

fn run_history(seed: u64) {
    let directory = temporary();
    let (model, rng) = (Arc::<Mutex<Rows>>::default(), &mut Rng::new(seed));
    for _ in 0..4 {
        // With the larger cache, new tables have whole filters.
        let cache_bytes = ByteSize(OPTIONS.cache_bytes.0 << (3 * rng.below(2)));
        let options = EngineOptions { cache_bytes, ..OPTIONS };
        let store = EngineStore::open(directory.path(), options).expect("a whole store");
        let is_merging = Arc::new(AtomicUsize::new(0));
        let shared = (store.clone(), Arc::clone(&model), Arc::clone(&is_merging));
        let mut own_rng = Rng::new(rng.next_u64());
        *lock(&store.0.faults.hook) = Some(Box::new(move || {
            let (store, model, is_merging) = &shared;
            match own_rng.below(200) {
                0 => return Err(disk_full()),
                1 => return Err(StoreError::Io { detail: "planted".to_owned(), source: None }),
                kind @ (2 | 3) => check_after_kill(&store.0.directory, &lock(model), kind == 2),
                _ if is_merging.load(Relaxed) == 0 => {}
                4..8 if store.0.tables().checkpoints() < 20 => {
                    checkpoint(store, model, &mut own_rng)
                }
                8..11 => copy_replica(store, model, &mut own_rng),
                11..14 => drop_replica(store, model, &mut own_rng),
                14..17 => _ = store.0.merge_newest(&lock(&store.0.last_number)),
                _ => {}
            }
            Ok(())
        }));
        let mut view = (store.view().expect("a view"), lock(&model).clone());
        for _ in 0..40 {
            match rng.below(12) {
                0..4 => checkpoint(&store, &model, rng),
                4..8 => {
                    is_merging.store(1, Relaxed);
                    (0..rng.below(30)).for_each(|_| {
                        assert!(!matches!(store.compact(), Err(StoreError::Damaged(_))))
                    });
                    is_merging.store(0, Relaxed);
                    store.0.merges.set_merging(false);
                }
                8 => copy_replica(&store, &model, rng),
                9 => drop_replica(&store, &model, rng),
                10 => store
                    .0
                    .faults
                    .capacity
                    .store(rng.below(3) / 2 * (used_bytes(&store.0) + rng.below(30_000)), Relaxed),
                _ => {
                    assert!(rows_of(&view.0) == view.1, "a view has changed");
                    view = (store.view().expect("a view"), lock(&model).clone());
                }
            }
            check(&store, &lock(&model));
        }
        drop(view);
        *lock(&store.0.faults.hook) = None;
        check_no_leftovers(&store);
    }
}

#[test]
fn no_fault_loses_or_revives_a_row() {
    (0..6).for_each(run_history);
}

#[test]
#[ignore = "long"]
fn no_fault_loses_or_revives_a_row_in_many_histories() {
    (6..36).for_each(run_history);
}

#[test]
fn copy_is_written_once_and_dropped_unread() {
    let (_directory, engine) = open(with_tables(16 << 10));
    let store = RecentStore::new(engine.clone());
    let row = |replica, number| RowWrite {
        key: key_of(replica, number),
        value: Some(vec![7; 500].into()),
    };
    let write_neighbors = || {
        for _ in 0..9 {
            store.write_sorted(&mut [row(0, 0), row(2, 0)].into_iter()).expect("there is space");
            compact_all(&engine);
        }
    };
    write_neighbors();
    let merged = count_merged_bytes(&engine);
    let mut load = store.begin_load().expect("a thread");
    load.add((0..800).map(|number| row(1, number)).collect()).expect("there is space");
    (0..2).for_each(|_| assert_eq!(store.get(&key_of(1, 5)).expect("no fault"), None));
    store.finish_load(load).expect("there is space");
    write_neighbors();
    assert!(merged.load(Relaxed) < 20_000, "{merged:?}");

    let has_row = || store.get(&key_of(1, 5)).expect("no fault").is_some();
    assert!(has_row() && store.has_tables_within(&prefix_of(1)));
    let before = read_bytes();
    store.drop_tables_within(&prefix_of(1)).expect("there is space");
    assert!(read_bytes() - before < 1_000 && !has_row());
    compact_all(&engine);
    assert!(used_bytes(&engine.0) < 20_000);
    assert!(engine.0.tables().rows(&prefix_of(1), &prefix_end(&prefix_of(1))).next().is_none());
}

#[test]
fn dropped_rows_leave_the_cache_of_the_last_checkpoint() {
    let (_directory, engine) = open(OPTIONS);
    let (store, key) = (RecentStore::new(engine), key_of(1, 1));
    store
        .write([RowWrite { key: key.clone(), value: Some("v".into()) }].into_iter().collect())
        .expect("no fault");
    assert!(!store.is_durable(&key));
    let finish = store.begin_persist().expect("there is space");
    assert!(!store.is_durable(&key) && finish().is_ok() && store.is_durable(&key));
    store.drop_tables_within(&prefix_of(1)).expect("there is space");
    assert_eq!(store.get(&key).expect("no fault"), None);
}
