//! Compressed tables: their size and their damage.
#![allow(clippy::disallowed_methods, reason = "the engine uses real files")]
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use flotilla_storage::store::{
    ClosedStore, Compression, EngineOptions, EngineStore, RowWrite, StateStore, StoreError,
};
use flotilla_storage::verify::Silent;
use flotilla_types::Rng;
use std::assert_matches;
use std::fs;
use std::path::Path;

/// A store of format level 2 with one table, which has `json_rows()`. It must never change.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/v2/store");

type Rows = Vec<(Bytes, Bytes)>;

fn json_rows() -> Rows {
    let value = |id| format!(r#"{{"id":{id},"name":"user {id}","roles":["reader","writer"]}}"#);
    (100..300).map(|id| (format!("user/{id}").into(), value(id).into())).collect()
}

fn open(directory: &Path, compression: Compression) -> EngineStore {
    EngineStore::open(directory, EngineOptions { compression, ..Default::default() }).unwrap()
}

fn write(store: &EngineStore, rows: &[(Bytes, Bytes)]) {
    let mut rows = rows.iter().cloned().map(|(key, value)| RowWrite { key, value: Some(value) });
    store.write_sorted(&mut rows).unwrap();
}

fn read(directory: &Path) -> Result<Rows, StoreError> {
    ClosedStore::read(directory)?.rows(&[0], &[0xFF]).collect()
}

#[test]
fn compactions_compress_plain_tables() {
    let directory = tempfile::tempdir().unwrap();
    let rows = json_rows();
    let value_bytes = rows.iter().map(|(_, value)| value.len() as u64).sum::<u64>();
    let store = open(directory.path(), Compression::None);
    for runs in 1..=4 {
        write(&store, &rows);
        assert!(store.disk_bytes() > runs * value_bytes);
    }
    assert!(store.compact().unwrap());
    assert!((value_bytes..2 * value_bytes).contains(&store.disk_bytes()));
    drop(store);

    let store = open(directory.path(), Compression::Lz4);
    for _ in 0..8 {
        write(&store, &rows[..1]);
    }
    assert_eq!(read(directory.path()).unwrap(), rows);
    assert!(store.compact().unwrap());
    assert!(store.disk_bytes() < value_bytes / 2);
    assert_eq!(read(directory.path()).unwrap(), rows);
}

#[test]
fn incompressible_values_need_almost_no_more_space() {
    let mut rng = Rng::new(1);
    let mut rows = json_rows();
    for (_, value) in &mut rows {
        *value = (0..1_000).map(|_| rng.next_u64() as u8).collect();
    }
    let [plain, compressed] = [Compression::None, Compression::Lz4].map(|compression| {
        let directory = tempfile::tempdir().unwrap();
        let store = open(directory.path(), compression);
        write(&store, &rows);
        store.disk_bytes()
    });
    assert!(compressed <= plain + plain / 100, "{compressed} and {plain} bytes");
}

#[test]
fn fixture_of_level_2_is_readable() {
    let store = ClosedStore::read(Path::new(FIXTURE)).unwrap();
    store.verify(&mut Silent).unwrap();
    assert!(store.bytes() < 5_000, "the table is compressed");
    assert_eq!(read(Path::new(FIXTURE)).unwrap(), json_rows());
}

#[test]
fn flipped_bit_in_a_compressed_block_is_damage() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(directory.path(), Compression::Lz4);
    write(&store, &json_rows());
    let block_bytes = store.disk_bytes() as usize;
    drop(store);
    let table = directory.path().join("tables/0");
    let intact = fs::read(&table).unwrap();
    for position in (0..block_bytes).step_by(13) {
        let mut damaged = intact.clone();
        damaged[position] ^= 1 << (position % 8);
        fs::write(&table, damaged).unwrap();
        assert_matches!(read(directory.path()), Err(StoreError::Damaged(_)), "byte {position}");
    }
}

#[test]
fn view_knows_the_space_that_a_copy_of_its_rows_needs() {
    use flotilla_storage::store::StoreView;
    let mut rng = Rng::new(1);
    for noise_bytes in [0, 500, 1_000] {
        let mut value = || {
            let mut bytes = Vec::from_iter((0..noise_bytes).map(|_| rng.next_u64() as u8));
            bytes.resize(1_000, 0);
            Bytes::from(bytes)
        };
        let rows: Rows = (1_000..2_000).map(|id| (format!("{id}").into(), value())).collect();
        let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let [source, copy] = [0, 1].map(|at| open(directories[at].path(), Compression::Lz4));
        write(&source, &rows);
        // A third of the source is garbage.
        write(&source, &rows[..500]);
        write(&copy, &rows);
        let bytes = source.view().unwrap().bytes().unwrap();
        let needed = copy.disk_bytes();
        assert!(bytes.least_bytes(1_004_000) <= needed, "{bytes:?}, {needed}");
        assert!(
            bytes.likely_bytes(1_004_000).abs_diff(needed) < needed / 10,
            "{bytes:?}, {needed}"
        );
    }
}
