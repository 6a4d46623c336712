//! The space and the merged bytes of stores with many small tables.

use super::*;

const TABLE_BYTES: u64 = 32 << 10;
const VALUE_BYTES: usize = 480;
const ROWS_PER_TABLE: u64 = 64;

struct Subject {
    store: EngineStore,
    /// The bytes of each row.
    live: BTreeMap<Bytes, u64>,
    _directory: tempfile::TempDir,
}

fn scattered(number: u64) -> Bytes {
    key_of(number % 8, Rng::new(number).next_u64())
}

impl Subject {
    fn new() -> Subject {
        let (_directory, store) = open(with_tables(TABLE_BYTES));
        Subject { store, live: BTreeMap::new(), _directory }
    }

    /// Writes values of these sizes in checkpoints of one table. Returns the merged bytes per byte.
    fn write(&mut self, rows: impl Iterator<Item = (Bytes, Option<usize>)>) -> f64 {
        let merged = count_merged_bytes(&self.store);
        let (mut rows, mut total) = (rows.peekable(), 0);
        while rows.peek().is_some() {
            let (mut batch, end) = (WriteBatch::default(), total + TABLE_BYTES);
            while let Some((key, size)) = rows.next_if(|_| total < end) {
                let bytes = (key.len() + size.unwrap_or(0)) as u64;
                total += bytes;
                self.live.insert(key.clone(), size.map_or(0, |_| bytes));
                match size {
                    Some(size) => batch.put(key, vec![7; size].into()),
                    None => batch.delete(key),
                }
            }
            self.store.write(batch).expect("there is space");
            compact_all(&self.store);
        }
        merged.load(Relaxed) as f64 / total as f64
    }

    /// Returns the tables against the data, once the store has been idle for a while.
    fn settle(&self) -> f64 {
        let tables = self.store.0.tables().iter().count();
        (0..3 + tables / 32).for_each(|_| compact_all(&self.store));
        let ratio = self.store.disk_bytes() as f64 / self.live.values().sum::<u64>() as f64;
        assert!(ratio <= 1.25 && self.store.merge_status().backlog_bytes == 0, "{ratio}");
        ratio
    }
}

fn check_costs(tables: u64, merged_max: f64) {
    let (count, mut rng) = (tables * ROWS_PER_TABLE, Rng::new(1));
    let mut subject = Subject::new();
    let random = subject.write((0..count).map(|at| (scattered(at), Some(VALUE_BYTES))));
    let again =
        subject.write((0..count / 2).map(|_| (scattered(rng.below(count)), Some(VALUE_BYTES))));
    let sizes = [0..0, 0..3, 3..9].map(|tenths| {
        subject.write(
            (0..count).filter(|at| tenths.contains(&(at / 8 % 10))).map(|at| (scattered(at), None)),
        );
        subject.settle()
    });
    let rising =
        (0..count.min(400 * ROWS_PER_TABLE)).map(|at| (key_of(at % 8, at), Some(VALUE_BYTES)));
    let rising = Subject::new().write(rising);
    let figures = format!(
        "{tables} tables: merged {random:.1} for new keys, {again:.1} for old and {rising:.1} for \
         rising ones; sizes {sizes:.2?}"
    );
    println!("{figures}");
    assert!(random <= merged_max && rising <= 3.5, "{figures}");
}

#[test]
fn merges_are_cheap_and_space_returns() {
    check_costs(256, 7.0);
}

#[test]
#[ignore = "long"]
fn merges_are_cheap_and_space_returns_with_a_thousand_tables() {
    check_costs(1_024, 13.0);
}

#[test]
fn space_of_few_long_values_returns_when_they_are_deleted_or_shrink() {
    for new_size in [None, Some(1)] {
        let mut subject = Subject::new();
        subject.write(
            (0..8_000).map(|at| (scattered(at), Some(if at % 199 == 0 { 30_000 } else { 50 }))),
        );
        subject.settle();
        subject.write((0..8_000).step_by(199).map(|at| (scattered(at), new_size)));
        subject.settle();
    }
}

#[test]
fn table_loses_exactly_its_garbage_below_few_or_many_other_rows() {
    for step in [1, 32] {
        let mut subject = Subject::new();
        subject.write((0..1_000).step_by(16).map(|at| (key_of(0, at), Some(VALUE_BYTES))));
        let store = &subject.store;
        let put = |at| RowWrite { key: key_of(0, at), value: Some(vec![8; VALUE_BYTES].into()) };
        let newer = (0..1_000).step_by(step).filter(|at| at % 32 != 16);
        store.write_sorted(&mut newer.clone().map(put)).expect("there is space");
        (0..3).for_each(|_| compact_all(store));
        let (tables, count) = (store.0.tables(), newer.count() + 31);
        assert_eq!(tables.rows(&[0], &[0xFF]).count(), count);
        assert_eq!(tables.iter().map(|table| table.metadata.item_count).sum::<u64>(), count as u64);
    }
}

#[test]
fn deletes_free_a_disk_with_space_for_three_tables_which_then_takes_overwrites() {
    let (mut subject, count) = (Subject::new(), 60 * ROWS_PER_TABLE);
    subject.write((0..count).map(|at| (scattered(at), Some(VALUE_BYTES))));
    let engine = Arc::clone(&subject.store.0);
    engine.faults.capacity.store(used_bytes(&engine) + 3 * TABLE_BYTES, Relaxed);
    subject.write((0..count / 4).map(|at| (scattered(at), None)));
    assert!(engine.space().free > 14 * TABLE_BYTES);
    subject.write((count / 4..count).map(|at| (scattered(at), Some(VALUE_BYTES))));
}

#[test]
fn garbage_makes_room_before_many_checkpoints_are_merged_one_by_one() {
    let (mut subject, count) = (Subject::new(), 60 * ROWS_PER_TABLE);
    subject.write((0..count).map(|at| (scattered(at), Some(VALUE_BYTES))));
    let store = &subject.store;
    let put = |at| RowWrite { key: scattered(at), value: Some(vec![8; VALUE_BYTES].into()) };
    for first in (0..count / 3).step_by(ROWS_PER_TABLE as usize) {
        store.write((first..first + ROWS_PER_TABLE).map(put).collect()).expect("there is space");
    }
    store.0.faults.capacity.store((used_bytes(&store.0) + 4 * TABLE_BYTES) / 6 * 7, Relaxed);
    assert!(store.0.space().accepts_puts());
    let (read_before, bytes_before) = (store.merge_status().read_bytes, store.disk_bytes());
    (0..10).for_each(|_| assert!(store.compact().expect("there is space")));
    let read = store.merge_status().read_bytes - read_before;
    let freed = bytes_before.saturating_sub(store.disk_bytes());
    assert!(read < 3 * freed, "{read} bytes were read to free {freed}");
}

#[test]
#[ignore = "long"]
fn store_of_16_000_tables_with_a_backlog_takes_writes_deletes_and_a_copy() {
    const KEYS: u64 = 80_000;
    let (directory, store) = open(with_tables(4 << 10));
    let row = |replica, number, value: Option<u8>| RowWrite {
        key: key_of(replica, number),
        value: value.map(|byte| vec![byte; 620].into()),
    };
    let mut model = BTreeMap::new();
    for (level, step) in [1, 2, 11, 100].into_iter().enumerate() {
        let mut output = Output::new(&store.0, 0);
        output.number_base = level as u64;
        for number in (0..KEYS).step_by(step) {
            output.add_new(row(0, number, Some(level as u8))).expect("there is space");
            model.insert(number, Some(level as u8));
        }
        let added = output.take().expect("there is space");
        let change = Change { removed: Vec::new(), added, run: Some(level), keeps_rows: false };
        store.0.change_range(&[], &[u8::MAX], || store.0.change(change)).expect("there is space");
    }
    drop(store);
    let store = EngineStore::open(directory.path(), with_tables(4 << 10)).expect("a whole store");
    assert!(store.0.tables().iter().count() >= 16_000);
    let (mut rng, began) = (Rng::new(1), std::time::Instant::now());
    for round in 0..40 {
        let rows = [(); 8].map(|()| (rng.below(KEYS), rng.chance(3, 4).then_some(round)));
        store
            .write(rows.iter().map(|(number, value)| row(0, *number, *value)).collect())
            .expect("there is space");
        model.extend(rows);
        for _ in 0..6 {
            let before = store.merge_status().read_bytes;
            assert!(store.compact().expect("no fault"), "the backlog is large");
            assert!(store.merge_status().read_bytes - before < 120 * (5 << 10));
        }
        assert!(store.0.tables().checkpoints() < RUNS_SLOW / 2);
    }
    println!("a step takes {:?}", began.elapsed() / 280);
    let mut load = store.begin_load().expect("a thread");
    load.add((0..100).map(|number| row(1, number, Some(9))).collect()).expect("there is space");
    store.finish_load(load).expect("there is space");
    for (number, value) in model {
        assert_eq!(
            store.get_once(&key_of(0, number)).expect("no fault").map(|found| found[0]),
            value
        );
    }
    store.drop_tables_within(&prefix_of(0)).expect("there is space");
    assert_eq!(store.0.tables().rows(&[0], &[0xFF]).count(), 100);
}

#[test]
fn many_checkpoints_of_tombstones_free_a_disk_below_its_floor() {
    let (_directory, store) = open(with_tables(4 << 20));
    let rows = |part, value: Option<Bytes>| {
        (0..700).map(move |at| RowWrite {
            key: [&[7; 200][..], &key_of(part, at)].concat().into(),
            value: value.clone(),
        })
    };
    store
        .write_sorted(&mut (0..70).flat_map(|part| rows(part, Some(vec![7; 4_000].into()))))
        .expect("there is space");
    compact_all(&store);
    (0..70).for_each(|part| store.write_sorted(&mut rows(part, None)).expect("there is space"));
    store.release_reserve();
    store.0.faults.capacity.store(used_bytes(&store.0) + (4 << 20), Relaxed);
    compact_all(&store);
    assert!(store.disk_bytes() < 20 << 20);
}

#[test]
fn view_must_close_only_if_the_disk_needs_its_old_tables() {
    let (_directory, store) = open(with_tables(32 << 10));
    let overwrite = |byte| {
        let row = |at| RowWrite { key: key_of(0, at), value: Some(vec![byte; 1_000].into()) };
        store.write_sorted(&mut (0..1_000).map(row)).expect("there is space");
        compact_all(&store);
    };
    let must_close = || {
        compact_all(&store);
        store.merge_status().needs_views_closed
    };
    overwrite(1);
    let view = store.view();
    overwrite(2);
    store.0.faults.capacity.store(1 << 30, Relaxed);
    assert!(!must_close());
    store.0.faults.capacity.store(used_bytes(&store.0) + (256 << 10), Relaxed);
    assert!(must_close());
    drop(view);
    assert!(!must_close());
}
