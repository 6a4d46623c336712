//! Tests nodes whose files are deleted or replaced while they run.
#![allow(clippy::disallowed_methods, reason = "real servers need files and time")]

use crate::servers::{config, on_one_thread, start};
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Starts a node that has tables, harms one path, and expects an exit that names it.
fn expect_exit(choose: impl FnOnce(&Path) -> PathBuf, harm: fn(&Path)) {
    on_one_thread(async |directory| {
        let data_dir = directory.path().join("data");
        let config = || config(&data_dir, |settings| settings.shards = Some(1));
        let first = start(config()).await.expect("a start");
        first.put("key", "old").await;
        first.stop().await;
        let second = start(config()).await.expect("a restart");
        second.put("key", "new").await;
        let path = choose(&data_dir);
        harm(&path);
        let reason = second.last_words().await;
        assert!(reason.contains(&path.display().to_string()), "{reason}");
        assert!(reason.contains("was deleted or replaced"), "{reason}");
    });
}

fn last_file(directory: &Path, suffix: &str) -> PathBuf {
    let paths =
        fs::read_dir(directory).expect("a directory").map(|file| file.expect("a file").path());
    paths.filter(|path| path.to_string_lossy().ends_with(suffix)).max().expect("such a file")
}

fn delete(path: &Path) {
    fs::remove_file(path).expect("a file");
}

fn replace_with_copy(path: &Path) {
    let copy = path.with_extension("copy");
    fs::copy(path, &copy).expect("a file");
    fs::rename(copy, path).expect("a file");
}

#[test]
fn node_exits_without_its_data_directory() {
    expect_exit(Path::to_owned, |path| {
        fs::rename(path, path.with_extension("moved")).expect("a move")
    });
}

#[test]
fn node_exits_if_a_segment_or_table_is_deleted_or_replaced() {
    for harm in [delete, replace_with_copy] {
        expect_exit(|data_dir| last_file(&data_dir.join("log"), ".log"), harm);
        expect_exit(|data_dir| last_file(&data_dir.join("store/tables"), ""), harm);
    }
}

#[test]
fn node_exits_if_a_small_file_is_deleted_or_overwritten() {
    for name in ["flotilla-data", "node-key", "store/current"] {
        expect_exit(|data_dir| data_dir.join(name), delete);
        expect_exit(
            |data_dir| data_dir.join(name),
            |path| fs::write(path, "other content").expect("a file"),
        );
    }
}

#[test]
fn node_exits_if_its_newest_segment_is_truncated_or_overwritten() {
    let truncate = |path: &Path| fs::write(path, "").expect("a file");
    let overwrite = |path: &Path| {
        let mut file = fs::File::options().write(true).open(path).expect("a file");
        file.write_all(&vec![0; 1 << 20]).expect("there is space");
    };
    for harm in [truncate, overwrite] {
        expect_exit(|data_dir| last_file(&data_dir.join("log"), ".log"), harm);
    }
}
