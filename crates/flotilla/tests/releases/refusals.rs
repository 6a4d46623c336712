//! A refused start and `flotilla check` change no file.

use super::archive::{fingerprint, walk};
use super::{RELEASE_01, RELEASE_02, current_binary};
use crate::cluster::TestCluster;
use flotilla_storage::store::{EngineOptions, EngineStore, StateStore, WriteBatch, layout};
use flotilla_types::{GroupId, ReplicaId, ReplicaKey};
use std::fs::{self, File};
use std::path::PathBuf;

#[track_caller]
fn assert_refused(cluster: &TestCluster, reason: &str) {
    let before = fingerprint(&cluster.path("n1"));
    let output = cluster.refusal(0, current_binary());
    assert!(output.contains(reason), "{output}");
    assert_eq!(fingerprint(&cluster.path("n1")), before, "{output}");
}

fn check(cluster: &TestCluster) -> (i32, String) {
    let before = fingerprint(&cluster.path("n1"));
    let result = cluster.try_command(current_binary(), "check --data-dir n1");
    assert_eq!(fingerprint(&cluster.path("n1")), before);
    result
}

#[track_caller]
fn assert_other_format(cluster: &TestCluster, reason: &str) {
    assert_refused(cluster, reason);
    let (code, output) = check(cluster);
    assert!(code == 1 && output.contains(reason) && !output.contains("damage"), "{output}");
    let (_, json) = cluster.try_command(current_binary(), "check --data-dir n1 --json");
    assert!(
        json.contains(r#""kind":"unreadable""#) && json.contains(r#""kind":"summary""#),
        "{json}"
    );
}

/// Damages the first file whose path contains `part`.
fn flip_bit(cluster: &TestCluster, part: &str, offset: usize) {
    let matches = |path: &PathBuf| path.is_file() && path.to_string_lossy().contains(part);
    let file = walk(&cluster.path("n1")).into_iter().find(matches).expect("such a file");
    let mut bytes = fs::read(&file).expect("a readable file");
    bytes[offset] ^= 1;
    fs::write(file, bytes).expect("a writable file");
}

#[test]
fn wrong_settings_change_nothing() {
    let mut other = TestCluster::new(1);
    other.start_all(current_binary());
    for release in [RELEASE_01, RELEASE_02] {
        let mut cluster = TestCluster::unpack(release, "one-killed");
        let lock = File::open(cluster.path("n1/log/LOCK")).expect("a lock file");
        lock.lock().expect("a lock");
        assert_refused(&cluster, "in use by another process");
        fs::remove_file(cluster.path("n1/log/LOCK")).expect("a lock file");

        cluster.nodes.spec_mut(0).join = vec![other.spec(0).http];
        assert_refused(&cluster, "of --join belongs to cluster");
        cluster.nodes.spec_mut(0).name = "n7".to_owned();
        assert_refused(&cluster, "belongs to node n1, not to n7");
        fs::remove_dir_all(cluster.path("n1/log")).expect("a log");
        assert_refused(&cluster, "no raft log");
    }
}

#[test]
fn other_formats_are_not_damage() {
    let cluster = TestCluster::unpack(RELEASE_01, "one-killed");
    let marker = cluster.path("n1/flotilla-data");
    fs::write(&marker, "flotilla data-dir, format 9\n").expect("a marker");
    assert_other_format(&cluster, "has format 9");
    fs::write(&marker, "flotilla data-dir, format 2\n").expect("a marker");
    assert_other_format(&cluster, "a record of another release");

    let cluster = TestCluster::unpack(RELEASE_02, "one-killed");
    let key = layout::state_key(ReplicaKey { group: GroupId(1), replica: ReplicaId(2) });
    let mut batch = WriteBatch::default();
    batch.put(key.to_vec().into(), layout::seal(&key, &[99]));
    let store = EngineStore::open(&cluster.path("n1/store"), EngineOptions::default());
    store.and_then(|store| store.write(batch)).expect("a row of a later release");
    assert_other_format(&cluster, "has format 99");
}

#[test]
#[ignore = "long"]
fn damage_to_the_only_replica_changes_nothing() {
    for (release, name, file, offset) in [
        (RELEASE_01, "one-killed", ".log", 50_000),
        (RELEASE_01, "one-stopped", "keyspaces/1/tables/", 5_000_000),
        (RELEASE_01, "one-stopped", "keyspaces/1/current", 9),
        (RELEASE_02, "one-stopped", "store/current", 9),
    ] {
        let cluster = TestCluster::unpack(release, name);
        flip_bit(&cluster, file, offset);
        assert_refused(&cluster, "damaged");
        assert_eq!(check(&cluster).0, 1, "{file}");
    }
}

#[test]
fn node_continues_without_the_log_that_02_deleted_only_on_request() {
    let mut cluster = TestCluster::unpack(RELEASE_01, "one-ruined");
    assert_refused(&cluster, "accept-lost-log");
    fs::write(cluster.path("n1/accept-lost-log"), "").expect("a new file");
    cluster.start_all(current_binary());
    assert_eq!(cluster.json("/v1/kv/a/counter"), 8);
    super::content::Content::load(&cluster).verify_state(&cluster);
    super::replicas::verify(&mut cluster);
}

#[test]
fn check_names_release_01_and_finds_no_damage() {
    let (code, output) = check(&TestCluster::unpack(RELEASE_01, "one-stopped"));
    assert!(output.contains("release 0.1 wrote it") && output.contains("converts"), "{output}");
    assert!(code == 0 && output.ends_with("no damage\n"), "{output}");
}

#[test]
fn conversion_needs_plain_links_and_a_place_for_the_old_files() {
    let mut cluster = TestCluster::unpack(RELEASE_01, "three-killed");
    fs::rename(cluster.path("n1/log"), cluster.path("log")).expect("a log");
    std::os::unix::fs::symlink("../log", cluster.path("n1/log")).expect("a link");
    assert_refused(&cluster, "a mount point or a link");
    fs::create_dir_all(cluster.path("n1/release-0.1/log")).expect("a new directory");
    assert_refused(&cluster, "an earlier conversion");
    cluster.nodes.spec_mut(0).flags.push("--require-credentials".into());
    assert_refused(&cluster, "plain links");
}

#[test]
#[ignore = "needs root, for a small file system"]
fn conversion_says_how_much_space_it_needs() {
    let mut cluster = TestCluster::unpack(RELEASE_01, "one-killed");
    fs::rename(cluster.path("n1"), cluster.path("original")).expect("a directory");
    let script = "cd \"$0\" && mkdir n1 && mount -t tmpfs -o size=120m none n1 && cp -a \
                  original/. n1 && { \"$@\"; code=$?; diff -r original n1 && echo unchanged; exit \
                  $code; }";
    cluster.nodes.spec_mut(0).wrapper =
        ["unshare", "--mount", "sh", "-c", script].map(Into::into).into();
    let dir = cluster.path("");
    cluster.nodes.spec_mut(0).wrapper.push(dir.into());
    let output = cluster.refusal(0, current_binary());
    assert!(output.contains("MiB of free space") && output.ends_with("unchanged\n"), "{output}");
}
