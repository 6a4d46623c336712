//! `flotilla check` on the data directory of a real node.

use super::{TestCluster, flotilla};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

pub(super) fn flip_bit(file: &Path, offset: usize) {
    let mut bytes = std::fs::read(file).expect("readable");
    bytes[offset] ^= 0x10;
    std::fs::write(file, bytes).expect("writable");
}

#[test]
fn check_finds_damage_and_changes_nothing() {
    let mut cluster = TestCluster::start_with(1, &["--shards", "4"]);
    let endpoint = cluster.endpoints();
    let long = "x".repeat(100_000);
    for key in ["a", "b", "c", "d", "e"] {
        assert_eq!(flotilla(&["put", key, &long, "--endpoint", &endpoint]).0, 0);
        assert_eq!(
            flotilla(&[
                "put",
                &format!("{key}-short"),
                "y",
                "--ttl",
                "1h",
                "--endpoint",
                &endpoint
            ])
            .0,
            0
        );
    }
    let data_dir = cluster.spec(0).data_dir.clone();
    let dir = data_dir.to_str().expect("text");
    let (code, _, error) = flotilla(&["check", "--data-dir", dir]);
    assert!(
        code == 1 && error.contains("a node uses the data directory") && error.lines().count() == 1,
        "{code} {error}"
    );
    cluster.stop(0);

    let before = files(&data_dir);
    let (code, out, error) = flotilla(&["check", "--data-dir", dir]);
    assert_eq!((code, error.as_str()), (0, ""), "{out}");
    assert!(out.ends_with(": no damage\n") && out.contains("including 10 keys"), "{out}");
    let (code, json, _) = flotilla(&["check", "--data-dir", dir, "--json"]);
    let summary: serde_json::Value =
        serde_json::from_str(json.lines().last().expect("a summary")).expect("JSON");
    assert_eq!(
        (code, summary["keys"].as_u64(), summary["damages"].as_u64()),
        (0, Some(10), Some(0)),
        "{json}"
    );
    assert_eq!(files(&data_dir), before);

    let segment = before
        .iter()
        .map(|file| file.0.clone())
        .find(|path| path.to_string_lossy().ends_with(".log"))
        .expect("a segment");
    assert!(
        !segment.to_string_lossy().contains("/000000000000"),
        "clients must not guess its number"
    );
    let current = data_dir.join("store/current");
    flip_bit(&segment, 200);
    flip_bit(&current, 9);
    std::fs::write(data_dir.join("flotilla-data"), "flotilla data-dir, formXt 2\n")
        .expect("writable");
    let (code, out, _) = flotilla(&["check", "--data-dir", dir]);
    assert_eq!(code, 1, "{out}");
    assert!(out.contains(&format!("damage: {} at byte 64", segment.display())), "{out}");
    assert!(out.contains("invalid marker file"), "{out}");
    assert!(out.contains("store/current: the list of tables"), "{out}");
}

#[test]
fn export_saves_the_readable_keys_of_a_damaged_node() {
    let mut cluster = TestCluster::start_with(1, &["--shards", "2"]);
    let (endpoint, file) = (cluster.endpoints(), cluster.path("keys"));
    let lines =
        (0..2_000).map(|number| format!("{{\"key\":\"k{number}\",\"value\":\"{number:0500}\"}}\n"));
    std::fs::write(&file, lines.collect::<String>()).expect("writable");
    assert_eq!(flotilla(&["import", file.to_str().expect("text"), "--endpoint", &endpoint]).0, 0);
    cluster.stop(0);
    let tables = files(&cluster.spec(0).data_dir.join("store/tables"));
    let (table, _, bytes) =
        tables.iter().max_by_key(|(.., bytes)| bytes.len()).expect("the stop has written a table");
    flip_bit(table, bytes.len() / 4);

    cluster.restart(0);
    cluster.wait_settled();
    let (code, _, error) = flotilla(&["export", "--endpoint", &endpoint]);
    assert!(code == 1 && error.contains("damaged"), "{code} {error}");
    let (code, out, error) = flotilla(&["export", "--skip-damaged", "--endpoint", &endpoint]);
    assert!(
        code == 0 && (1_980..2_000).contains(&out.lines().count()),
        "{code}, {} keys: {error}",
        out.lines().count()
    );

    let [_, after, _, before, cause] = error.splitn(5, '"').collect::<Vec<_>>()[..] else {
        panic!("no gap is reported: {error}");
    };
    let exported: BTreeSet<&str> = out.lines().filter_map(|line| line.split('"').nth(3)).collect();
    assert!(exported.contains(after) && exported.contains(before), "{error}");
    assert!(exported.range(after..before).count() < 100, "the gap is too wide: {error}");
    let keys = (0..2_000).map(|number| format!("k{number}"));
    for missing in keys.filter(|key| !exported.contains(key.as_str())) {
        assert!((after..before).contains(&missing.as_str()), "{missing}: {error}");
        let location = cluster.command(&["locate", &missing, "--json"]);
        let location: serde_json::Value = serde_json::from_str(&location).expect("JSON");
        assert!(cause.contains(&format!("shard s{}:", location["shard"])), "{location} {error}");
    }
}

#[test]
fn other_directory_is_usage_error() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (code, _, error) = flotilla(&["check", "--data-dir", dir.path().to_str().expect("text")]);
    assert_eq!((code, error.lines().count()), (2, 1), "{error}");
    assert_eq!(flotilla(&["check", "--data-dir", "/nonexistent/directory"]).0, 2);
    assert_eq!(flotilla(&["check"]).0, 2);
}

/// Path, modification time and content of each file.
fn files(dir: &Path) -> Vec<(PathBuf, SystemTime, Vec<u8>)> {
    let mut files = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).expect("readable") {
            let path = entry.expect("readable").path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let modified = path
                    .metadata()
                    .and_then(|metadata| metadata.modified())
                    .expect("a modification time");
                files.push((path.clone(), modified, std::fs::read(&path).expect("readable")));
            }
        }
    }
    files.sort();
    files
}
