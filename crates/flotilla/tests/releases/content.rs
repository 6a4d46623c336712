//! Writes keys with any release, remembers what it acknowledged, and compares a cluster with that.

use super::cluster::items;
use crate::cluster::TestCluster;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::UNIX_EPOCH;

const FILE: &str = "content.json";
/// The longest that release 0.1 allows.
const TTL_MS: u64 = 3650 * 86_400_000;
/// How far the clock of a shard may be from that of the machine.
const CLOCK_ERROR_MS: u64 = 1_000;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Content {
    /// By percent-encoded key.
    keys: BTreeMap<String, Expected>,
    /// The last version of each deleted or expired key.
    deleted: BTreeMap<String, u64>,
    /// Of a user who may only read `a/`.
    token: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Expected {
    checksum: u32,
    version: u64,
    /// Release 0.1 shows no deadlines, so the time of the write bounds them.
    deadline: Option<RangeInclusive<u64>>,
}

/// What a copy of the data preserves, besides keys and values.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(crate) enum Preserved {
    Values,
    Deadlines,
    Versions,
}

impl Content {
    pub(crate) fn load(cluster: &TestCluster) -> Content {
        serde_json::from_slice(&std::fs::read(cluster.path(FILE)).expect("a file")).expect("JSON")
    }

    pub(crate) fn save(&self, cluster: &TestCluster) {
        let json = serde_json::to_vec(self).expect("JSON");
        std::fs::write(cluster.path(FILE), json).expect("a writable directory");
    }

    /// Uses each kind of write that release 0.1 has.
    pub(crate) fn write(&mut self, cluster: &TestCluster, prefix: &str) {
        let key = |name: &str| format!("{prefix}/{name}");
        let expired = cluster.ask(&format!("PUT /v1/kv/{}?ttl=1ms", key("expired")), "", b"x");
        self.deleted.insert(key("expired"), expired.version().expect("an ETag"));
        self.put(cluster, &key("empty"), b"");
        self.put(cluster, &key("Z%C3%BCrich%00%FF"), &[0, 255, 10]);
        self.put(cluster, &key("chunked"), &b"0123456".repeat(30_000));
        for number in 0..8 {
            self.put(cluster, &key(&format!("plain{number}")), b"first");
            self.put(cluster, &key(&format!("plain{number}")), number.to_string().as_bytes());
            self.put_with_ttl(cluster, &key(&format!("expiring{number}")));
            let id = format!("idempotency-key: {prefix}{number}");
            cluster.ask(&format!("POST /v1/kv/{}/incr", key("counter")), &id, b"");
        }
        self.note(cluster, &key("counter"), b"8");
        let refused =
            cluster.request(&format!("PUT /v1/kv/{}", key("empty")), "if-none-match: *", b"x");
        assert_eq!(refused.status, 412);
        // They come last, so that only the state of a shard has its highest version.
        for number in 0..8 {
            self.put(cluster, &key(&format!("deleted{number}")), b"x");
            self.delete(cluster, &key(&format!("deleted{number}")));
        }
    }

    /// Writes enough for a table and a purge of the log, then changes keys that are in the table.
    pub(crate) fn write_ballast(&mut self, cluster: &TestCluster, mebibytes: u8) {
        for number in 0..mebibytes {
            self.put(cluster, &format!("ballast{number}"), &vec![number; 1 << 20]);
        }
        self.delete(cluster, "ballast0");
        self.put(cluster, "ballast1", b"short");
    }

    /// Writes so much to shard 0 that its split takes seconds under a rate limit.
    pub(crate) fn fill_shard_0(&mut self, cluster: &TestCluster) {
        let keys = (0..1_000).map(|number| format!("bulk{number}"));
        let is_in_shard = |key: &String| cluster.json(&format!("/v1/locate/{key}"))["shard"] == 0;
        for key in keys.filter(is_in_shard).take(64) {
            self.put(cluster, &key, &[7; 48 << 10]);
        }
    }

    /// Adds a user, transactions and a split, which release 0.1 does not have.
    pub(crate) fn write_features_of_02(&mut self, cluster: &TestCluster, binary: &Path) {
        let created = cluster.command_of(binary, "user create reader --read a/");
        let token = created.split_whitespace().find(|word| word.starts_with("ft_"));
        self.token = Some(token.expect("a token").to_owned());
        self.put_atomically(cluster, "before");
        // A split is refused while the leader changes.
        let split = || cluster.try_command(binary, "cluster split 0").0;
        cluster.wait_for("a split", || (split() == 0).then_some(()));
        self.put_atomically(cluster, "after");
    }

    pub(crate) fn verify(&self, cluster: &TestCluster, preserved: Preserved) {
        let mut count = 0;
        for (key, expected) in &self.keys {
            let is_over = expected.deadline.as_ref().is_some_and(|range| *range.end() < now_ms());
            if is_over && preserved >= Preserved::Deadlines {
                continue;
            }
            count += 1;
            let found = cluster.ask(&format!("GET /v1/kv/{key}"), "", b"");
            assert_eq!(crc32c::crc32c(&found.body), expected.checksum, "value of {key}");
            if preserved >= Preserved::Versions {
                assert_eq!(found.version(), Some(expected.version), "version of {key}");
            }
            match (&expected.deadline, deadline_of(&found)) {
                (Some(range), Some(deadline)) => assert!(range.contains(&deadline), "{key}"),
                (Some(_), None) => assert!(preserved == Preserved::Values, "{key} has no deadline"),
                (None, deadline) => assert_eq!(deadline, None, "{key}"),
            }
        }
        let page = cluster.json("/v1/kv?keys_only=true&limit=1000");
        assert!(count > 0 && items(&page["items"]).len() == count, "not {count} keys: {page}");
    }

    /// Checks what only the cluster itself preserves: users, and the versions of deleted keys.
    pub(crate) fn verify_state(&self, cluster: &TestCluster) {
        for (key, last) in &self.deleted {
            let created = cluster.ask(&format!("PUT /v1/kv/{key}"), "", b"again");
            assert!(created.version() > Some(*last), "{key} has an earlier version again");
            cluster.ask(&format!("DELETE /v1/kv/{key}"), "", b"");
        }
        if let Some(token) = &self.token {
            let header = format!("authorization: Bearer {token}");
            cluster.ask("GET /v1/kv/a/empty", &header, b"");
            assert_eq!(cluster.request("GET /v1/kv/b/empty", &header, b"").status, 403);
        }
    }

    fn put(&mut self, cluster: &TestCluster, key: &str, value: &[u8]) {
        cluster.ask(&format!("PUT /v1/kv/{key}"), "", value);
        self.note(cluster, key, value);
    }

    fn put_with_ttl(&mut self, cluster: &TestCluster, key: &str) {
        let earliest = now_ms() + TTL_MS - CLOCK_ERROR_MS;
        cluster.ask(&format!("PUT /v1/kv/{key}?ttl=3650d"), "", b"for now");
        let latest = now_ms() + TTL_MS + CLOCK_ERROR_MS;
        self.note(cluster, key, b"for now").deadline.get_or_insert(earliest..=latest);
    }

    fn put_atomically(&mut self, cluster: &TestCluster, prefix: &str) {
        let keys: Vec<String> = (0..8).map(|number| format!("{prefix}{number}")).collect();
        let put = |key| serde_json::json!({"put": {"key": key, "value": "atomic"}});
        let body = serde_json::json!({"then": keys.iter().map(put).collect::<Vec<_>>()});
        let id = format!("idempotency-key: {prefix}");
        cluster.ask("POST /v1/txn", &id, body.to_string().as_bytes());
        for key in &keys {
            self.note(cluster, key, b"atomic");
        }
    }

    fn delete(&mut self, cluster: &TestCluster, key: &str) {
        cluster.ask(&format!("DELETE /v1/kv/{key}"), "", b"");
        let last = self.keys.remove(key).expect("it was written");
        self.deleted.insert(key.to_owned(), last.version);
    }

    fn note(&mut self, cluster: &TestCluster, key: &str, value: &[u8]) -> &mut Expected {
        let found = cluster.ask(&format!("GET /v1/kv/{key}"), "", b"");
        assert!(found.body == value, "{key} has another value");
        let expected = Expected {
            checksum: crc32c::crc32c(value),
            version: found.version().expect("an ETag"),
            deadline: deadline_of(&found).map(|deadline| deadline..=deadline),
        };
        self.keys.entry(key.to_owned()).insert_entry(expected).into_mut()
    }
}

fn deadline_of(response: &flotilla_client::Response) -> Option<u64> {
    response.header("flotilla-expires-at-ms").map(|text| text.parse().expect("a number"))
}

fn now_ms() -> u64 {
    UNIX_EPOCH.elapsed().expect("it is after 1970").as_millis() as u64
}
