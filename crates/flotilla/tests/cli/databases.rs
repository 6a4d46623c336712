//! `flotilla db`: caches, quotas, and the bytes of databases.

use super::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_protocol::databases::DatabaseStatus;

const MIB: u64 = 1 << 20;

fn db(cluster: &TestCluster, line: &str) -> (i32, String, String) {
    cluster.run(&Vec::from_iter(["db"].into_iter().chain(line.split(' '))))
}

#[track_caller]
fn set(cluster: &TestCluster, line: &str) {
    let (code, _, error) = db(cluster, &format!("set {line} --timeout 60s"));
    assert_eq!(code, 0, "{error}");
}

fn list(cluster: &TestCluster) -> Vec<DatabaseStatus> {
    serde_json::from_str(&cluster.succeed(&["db", "list", "--json"])).expect("JSON")
}

fn select(cluster: &TestCluster, database: u8) -> Redis {
    let mut redis = Redis::at(cluster.redis_address());
    redis.run(&format!("SELECT {database}"));
    redis
}

impl TestCluster {
    /// Waits until each database is listed with about the sum of its `MEMORY USAGE`.
    pub(crate) fn wait_for_counted_bytes(&self) {
        let sums = Vec::from_iter((0..16).map(|database| select(self, database).memory_usage()));
        self.wait_for(&format!("the sizes {sums:?}"), || {
            let mut sizes = [0; 16];
            for one in list(self).iter().filter(|one| one.counted) {
                sizes[usize::from(one.db)] = one.bytes;
            }
            sizes.iter().zip(&sums).all(|(size, sum)| size.abs_diff(*sum) <= sum / 10).then_some(())
        });
    }
}

#[test]
fn cache_evicts_only_its_own_unread_keys_until_it_ends() {
    let cluster = TestCluster::replicated();
    set(&cluster, "1 --cache --bytes-max 2MiB");
    let [mut other, mut cache] = [0, 1].map(|database| select(&cluster, database));
    let value = "x".repeat(8_000);
    other.run("MSET k0 kept k1 kept");
    cache.run("SET hot kept");
    for number in 0..700 {
        cache.run(&format!("SET k{number} {value}"));
        assert_eq!(cache.run("GET hot"), Value::bulk("kept"), "after {number}");
    }
    assert!((MIB..MIB * 5 / 2).contains(&cache.memory_usage()));
    assert!(cluster.run(&["lock", "--db", "1", "l", "--", "true"]).2.contains("cache"));

    set(&cluster, "1 --none");
    let Value::Integer(before) = cache.run("DBSIZE") else { panic!("no count") };
    for number in 0..100 {
        cache.run(&format!("SET new{number} {value}"));
    }
    assert_eq!([cache.run("DBSIZE"), other.run("DBSIZE")], [before + 100, 2].map(Value::Integer));
    assert_eq!(list(&cluster)[1].evicted_keys as i64, 701 - before);
}

#[test]
fn full_database_refuses_only_its_own_new_data_and_can_be_drained() {
    let cluster = TestCluster::small();
    set(&cluster, "2 --bytes-max 1MiB");
    let mut redis = select(&cluster, 2);
    redis.run("HSET hash field 1");
    let push = format!("RPUSH jobs {}", "x".repeat(10_000));
    let is_full = |reply| matches!(reply, Value::Error(text) if text.starts_with("OOM"));
    let pushed = (0..200).position(|_| is_full(redis.try_run(&push))).unwrap();
    assert!((100..130).contains(&pushed), "{pushed}");
    assert_eq!(redis.run("LLEN jobs"), Value::Integer(pushed as i64));
    let mut other = select(&cluster, 0);
    other.run("SET k v");
    for line in ["MOVE k 2", "COPY k k DB 2"] {
        assert!(is_full(other.try_run(line)), "{line}");
    }
    for line in ["SET k v", "INCR n", "MSET a 1 b 2", "SETRANGE k 9999 x", "COPY jobs more"] {
        assert!(is_full(redis.try_run(line)), "{line}");
    }
    assert!(cluster.run(&["put", "k", "v", "--db", "2"]).2.contains("quota of 1MiB"));
    assert!(cluster.run(&["doctor"]).1.contains("flotilla db set 2 --bytes-max"));
    for line in [
        "EXPIRE jobs 1000",
        "HEXPIRE hash 1000 FIELDS 1 field",
        "LMOVE jobs active LEFT RIGHT",
        "EVAL redis.call('RPOPLPUSH','jobs','active')redis.call('SET','lock',1) 0",
        "BLPOP jobs 0",
        "LTRIM jobs 0 9",
    ] {
        redis.run(line);
    }
    cluster.wait_for("room", || (redis.try_run(&push) == Value::Integer(11)).then_some(()));
}

#[test]
fn bad_settings_change_nothing() {
    let cluster = TestCluster::small();
    select(&cluster, 1).run("SET k v");
    for (line, reason) in [
        ("16 --bytes-max 1GiB", "15"),
        ("1 --cache", "--bytes-max"),
        ("1 --bytes-max 100", "1MiB"),
        ("1 --bytes-max lots", "lots"),
        ("1 --none --cache", "cannot be used"),
        ("1 --cache --bytes-max 1GiB", "--yes"),
    ] {
        let (code, _, error) = db(&cluster, &format!("set {line}"));
        assert!(code != 0 && error.contains(reason), "{line}: {error}");
    }
    assert!(list(&cluster).iter().all(|one| one.limit().is_none()));
    assert!(db(&cluster, "set 0 --cache --bytes-max 1GiB").2.contains("locks"));
    assert!(db(&cluster, "set 0 --bytes-max 2GiB").2.contains("add --cache"));
}

#[test]
fn bytes_follow_large_collections_and_splits() {
    let cluster = TestCluster::small();
    select(&cluster, 0).fill();
    cluster.wait_for_counted_bytes();
    let mut redis = select(&cluster, 3);
    for line in [
        "MOVE zset 4",
        "RENAME hash other",
        "RENAME set list",
        "COPY other copy DB 5",
        "XTRIM stream MAXLEN 1",
    ] {
        redis.run(line);
    }
    cluster.wait_for_counted_bytes();
    cluster.command(&["split", "--total", "5"]);
    redis.run("DEL other");
    cluster.wait_for_counted_bytes();
}

/// Sends each line on its own connection, all at once. Returns the errors.
fn run_together(cluster: &TestCluster, lines: impl Iterator<Item = (u8, String)>) -> Vec<Value> {
    let clients = Vec::from_iter(lines.map(|(database, line)| (select(cluster, database), line)));
    let threads = Vec::from_iter(
        clients
            .into_iter()
            .map(|(mut redis, line)| std::thread::spawn(move || redis.try_run(&line))),
    );
    let replies = threads.into_iter().map(|thread| thread.join().expect("a reply"));
    replies.filter(|reply| matches!(reply, Value::Error(_))).collect()
}

#[test]
fn writers_that_have_waited_do_not_pass_a_full_quota() {
    let cluster = TestCluster::small();
    let value = "x".repeat(50_000);
    let mut source = select(&cluster, 0);
    for number in 0..60 {
        source.run(&format!("RPUSH k{number} {value}"));
    }
    for database in [1, 2] {
        set(&cluster, &format!("{database} --bytes-max 1MiB"));
        let line = |number| {
            if database == 1 {
                (1, format!("SET k{number} {value}"))
            } else {
                (0, format!("MOVE k{number} 2"))
            }
        };
        run_together(&cluster, (0..60).map(line));
        let bytes = select(&cluster, database).memory_usage();
        assert!((MIB / 4..MIB * 3 / 2).contains(&bytes), "{bytes} in {database}");
    }
}

#[test]
fn waiting_writers_of_a_cache_leave_memory_to_other_databases() {
    let cluster = TestCluster::start_with(1, &["--shards=2", "--request-bytes-max=2MiB"]);
    set(&cluster, "1 --cache --bytes-max 1MiB");
    for (count, bytes) in [(60, 60_000), (320, 7_000)] {
        let value = "x".repeat(bytes);
        let lines = (1..=count)
            .map(|number| (u8::from(number % 15 > 0), format!("SET {{t}}{number} {value}")));
        assert_eq!(run_together(&cluster, lines), []);
    }
}
