//! Edits of a part of a large value leave what whole writes would, in each form of stored data.

use super::collections::start_with;
use super::current_binary;
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_local_cluster::spawn_bound;
use flotilla_types::Rng;
use std::process::{Command, Stdio};

const KEYS: usize = 4;
const STRING_BYTES: usize = 200_000;
const ELEMENTS: usize = 40_000;
/// The recorded node got this many changes before its checkpoint, and as many after it.
const RECORDED_CHANGES: usize = 100;

/// The strings `s0` and so on, and the documents `d0` and so on, which are arrays of numbers.
struct Model {
    rng: Rng,
    strings: Vec<Vec<u8>>,
    documents: Vec<Vec<u64>>,
}

impl Model {
    fn new() -> Model {
        let strings = vec![vec![b'a'; STRING_BYTES]; KEYS];
        Model { rng: Rng::new(1), strings, documents: vec![vec![0; ELEMENTS]; KEYS] }
    }

    /// Each value with the commands that write and read all of it.
    fn values(&self) -> Vec<(String, String, String)> {
        let mut values = Vec::new();
        for (number, (string, document)) in self.strings.iter().zip(&self.documents).enumerate() {
            let string = String::from_utf8(string.clone()).expect("ASCII");
            values.push((format!("SET s{number}"), format!("GET s{number}"), string));
            let document = serde_json::to_string(document).expect("numbers");
            values.push((format!("JSON.SET d{number} $"), format!("JSON.GET d{number}"), document));
        }
        values
    }

    fn write_whole(&self, redis: &mut Redis) {
        for (write, _, value) in self.values() {
            redis.run(&format!("{write} {value}"));
        }
    }

    #[track_caller]
    fn assert_stored(&self, redis: &mut Redis) {
        for (_, read, value) in self.values() {
            assert!(redis.run(&read) == Value::bulk(value), "{read}");
        }
    }

    /// Returns the command that makes the same change.
    fn change(&mut self) -> String {
        let key = self.rng.below(KEYS as u64) as usize;
        let (string, document) = (&mut self.strings[key], &mut self.documents[key]);
        let at = self.rng.below(string.len() as u64 - 3) as usize;
        let [first, second] = [(); 2].map(|()| self.rng.below(ELEMENTS as u64) as usize);
        let number = self.rng.below(100_000);
        match self.rng.below(6) {
            0 => {
                string.extend(b"more");
                format!("APPEND s{key} more")
            }
            1 => {
                string[at..at + 3].copy_from_slice(b"new");
                format!("SETRANGE s{key} {at} new")
            }
            2 => {
                string[at] |= 2;
                format!("SETBIT s{key} {} 1", 8 * at + 6)
            }
            3 => format!("EXPIREAT s{key} {}", 4_000_000_000 + number),
            4 => {
                document[first] += number;
                format!("JSON.NUMINCRBY d{key} $[{first}] {number}")
            }
            _ => {
                document[first] = number;
                document[second] = 7;
                format!("JSON.MSET d{key} $[{first}] {number} d{key} $[{second}] 7")
            }
        }
    }

    fn send_changes(&mut self, redis: &mut Redis, count: usize) {
        for _ in 0..count {
            redis.run(&self.change());
        }
    }
}

/// Leaves edits in the tables of the node, and in its log.
pub(super) fn fill(cluster: &mut TestCluster) {
    let mut model = Model::new();
    let mut redis = start_with(cluster, current_binary());
    model.write_whole(&mut redis);
    model.send_changes(&mut redis, RECORDED_CHANGES);
    cluster.stop_all();
    model.send_changes(&mut start_with(cluster, current_binary()), RECORDED_CHANGES);
    cluster.kill_all();
}

#[test]
fn node_with_edits_in_its_tables_and_its_log_opens_whole() {
    let mut model = Model::new();
    for _ in 0..2 * RECORDED_CHANGES {
        model.change();
    }
    let mut recorded = TestCluster::unpack("level-7", "one-parts");
    model.assert_stored(&mut start_with(&mut recorded, current_binary()));
}

#[test]
#[ignore = "long"]
fn edits_during_a_split_reach_the_new_shard_an_archive_and_a_backup() {
    let mut model = Model::new();
    let mut cluster = TestCluster::new(1);
    let mut redis = start_with(&mut cluster, current_binary());
    model.write_whole(&mut redis);
    let (archive, backup) = (cluster.path("archive"), cluster.path("backup"));
    let mut command = Command::new(current_binary());
    command.args(["backup", "--interval", "1s", "--endpoint", &cluster.endpoints(), "--follow"]);
    let mut writer = spawn_bound(command.arg(&archive).stdout(Stdio::null())).expect("it runs");
    let point = || cluster.json("/v1/cluster")["continuous_backup"]["point_ms"].as_u64();
    cluster.wait_for("the first point", point);

    model.send_changes(&mut redis, 50);
    let shards = || cluster.json("/v1/cluster")["shards"].as_array().map_or(0, Vec::len);
    let desired = 4 * shards();
    let mut command = Command::new(current_binary());
    command.args(["cluster", "split", "--endpoint", &cluster.endpoints(), "--total"]);
    command.arg(desired.to_string()).stdout(Stdio::null());
    let mut split = spawn_bound(&mut command).expect("it runs");
    let ended = cluster.wait_for("the split", || {
        model.send_changes(&mut redis, 10);
        split.try_wait().expect("our child")
    });
    assert!(ended.success() && shards() == desired);
    model.send_changes(&mut redis, 50);
    model.assert_stored(&mut redis);

    let Value::Array(time) = redis.run("TIME") else { panic!("no time") };
    let Value::Bulk(seconds) = &time[0] else { panic!("{time:?}") };
    let seconds: u64 = String::from_utf8_lossy(seconds).parse().expect("a number");
    cluster.wait_for("a later point", || point().filter(|ms| *ms > (seconds + 1) * 1_000));
    writer.kill().and_then(|()| writer.wait()).expect("our child");
    cluster.command_of(current_binary(), "backup backup");
    for source in [archive, backup] {
        let mut empty = TestCluster::new(1);
        let mut restored = start_with(&mut empty, current_binary());
        empty.command_of(current_binary(), &format!("restore {}", source.display()));
        model.assert_stored(&mut restored);
        for key in 0..KEYS {
            let deadline = format!("EXPIRETIME s{key}");
            assert_eq!(restored.run(&deadline), redis.run(&deadline));
        }
    }
    cluster.stop_all();
    cluster.command_of(current_binary(), "check --data-dir n1");
}
