//! Aliases and `FT.ALTER`, over both protocols.

use super::{TestCluster, call, found, store};
use crate::redis::Redis;
use flotilla_api::redis::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn list(names: &[&'static str]) -> Value {
    Value::Array(names.iter().map(Value::bulk).collect())
}

fn with_two_indexes() -> (TestCluster, Redis) {
    let cluster = TestCluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    for name in ["a", "b"] {
        store(&cluster, &format!("{name}:1"), r#"{"t":"x","n":1}"#);
        redis.run(&format!("FT.CREATE {name} ON JSON PREFIX 1 {name}: SCHEMA $.t AS t TAG"));
    }
    (cluster, redis)
}

#[test]
fn an_alias_stands_for_its_index_until_it_moves_or_either_ends() {
    let (cluster, mut redis) = with_two_indexes();
    let search = |name: &str| call(&cluster, &format!("GET /v1/indexes/{name}/search"), "");
    redis.run("FT.ALIASADD live a");
    assert_eq!(found(&search("live").1), "1 a:1");
    for (line, error) in [
        ("FT.ALIASADD live b", "Alias already exists"),
        ("FT.ALIASADD a b", "conflicts with an existing index"),
        ("FT.ALIASUPDATE other live", "not another alias"),
        ("FT.ALIASUPDATE live none", "no such index"),
        ("FT.ALIASDEL a", "Alias does not exist"),
        ("FT.CREATE live SCHEMA t TAG", "Index already exists"),
    ] {
        redis.assert_error(line, error);
    }
    assert_eq!(cluster.succeed(&words("index alias live b")), "live now stands for the index b\n");
    assert_eq!(found(&search("live").1), "1 b:1");
    let listed = ["FT.ALIASLIST a", "FT.ALIASLIST b", "FT._LIST"].map(|line| redis.run(line));
    assert_eq!(listed, [list(&[]), list(&["live"]), list(&["a", "b"])]);
    assert!(cluster.run(&words("index list")).1.contains(" live\n"));
    assert_eq!(call(&cluster, "DELETE /v1/indexes/live", "").0, 409);

    assert_eq!(call(&cluster, "PUT /v1/aliases/old", r#"{"index":"a"}"#).0, 201);
    assert_eq!(cluster.succeed(&words("index unalias old")), "deleted the alias old\n");
    assert_eq!((search("old").0, call(&cluster, "DELETE /v1/aliases/old", "").0), (404, 404));
    redis.run("FT.DROPINDEX live");
    redis.run("FT.CREATE b SCHEMA t TAG");
    assert_eq!(search("live").0, 404);
    redis.run("FT.ALIASADD live a");
    redis.run("FLUSHDB");
    redis.run("FT.CREATE live SCHEMA t TAG");
}

#[test]
fn an_alias_needs_the_rights_for_both_its_indexes() {
    let (cluster, mut redis) = with_two_indexes();
    redis.run("FT.ALIASADD live a");
    let token = cluster.succeed(&words("user create b --read=a: --read=b: --write=b:"));
    let code = |line: &str| cluster.run(&words(&format!("{line} --token {}", token.trim()))).0;
    for line in
        ["index alias live b", "index alias own a", "index unalias live", "index alter a n=tag"]
    {
        assert_ne!(code(line), 0, "{line}");
    }
    assert_eq!([code("index alias own b"), code("search live")], [0, 0]);
}

#[test]
fn an_altered_index_keeps_its_aliases_in_backups_and_exports() {
    let (cluster, mut redis) = with_two_indexes();
    redis.run("FT.ALIASADD live a");
    redis.run("FT.ALTER live SCHEMA ADD $.n AS n NUMERIC");
    redis.assert_error("FT.ALTER a SCHEMA ADD $.n AS n TAG", "Duplicate field");
    cluster.succeed(&words("index alter a about=text"));
    cluster.run(&words("backup backup"));
    std::fs::write(cluster.path("export"), cluster.run(&["export"]).1).unwrap();
    let of_backup = cluster.run(&words("export --from backup")).1;
    assert!(of_backup.contains(r#""aliases":["live"]"#), "{of_backup}");
    for (command, file) in [("restore", "backup"), ("import", "export")] {
        let empty = TestCluster::small();
        let (code, _, error) = empty.run(&[command, cluster.path(file).to_str().unwrap()]);
        assert_eq!(code, 0, "{error}");
        for cluster in [&cluster, &empty] {
            let (_, body) = call(cluster, "GET /v1/indexes/live/search?q=@n==1+-@about:x", "");
            assert_eq!(found(&body), "1 a:1");
        }
    }
}

#[test]
fn an_import_deletes_no_alias_and_adds_absent_ones() {
    let (cluster, mut redis) = with_two_indexes();
    redis.run("FT.ALIASADD old a");
    std::fs::write(cluster.path("export"), cluster.run(&["export"]).1).unwrap();
    redis.run("FT.ALIASDEL old");
    cluster.run(&words("import export --only-absent"));
    assert_eq!(redis.run("FT.ALIASLIST a"), list(&["old"]));

    redis.run("FT.ALIASADD live a");
    redis.run("FT.ALTER a SCHEMA ADD $.n AS n NUMERIC");
    let (code, _, error) = cluster.run(&words("import export"));
    assert!(code == 1 && error.contains("would delete its alias \"live\""), "{error}");
    assert_eq!(found(&call(&cluster, "GET /v1/indexes/live/search?q=@n==1", "").1), "1 a:1");

    redis.run("FT.ALIASDEL live");
    redis.run("FT.ALIASDEL old");
    redis.run("FT.CREATE old SCHEMA t TAG");
    let (code, _, error) = cluster.run(&words("import export"));
    assert!(code == 1 && error.contains("the alias \"old\" of the index \"a\""), "{error}");
    redis.assert_error("FT.SEARCH a @n==1", "Unknown field");
}

const KEYS: i64 = 40;
const GENERATIONS: u64 = 8;

/// Each generation has its own prefix, and its keys are deleted when the alias has left it.
#[test]
#[ignore = "long"]
fn an_alias_moves_under_writes_and_a_failover_and_no_search_fails_or_mixes() {
    let mut cluster = TestCluster::start_with(3, &["--shards", "3"]);
    let address = cluster.redis_address();
    let create = |redis: &mut Redis, generation: u64| {
        let write = |key| format!("HSET g{generation}:{key} t x n 0");
        redis.pipeline(&Vec::from_iter((0..KEYS).map(write)));
        redis.run(&format!("FT.CREATE g{generation} PREFIX 1 g{generation}: SCHEMA t TAG"));
        redis.run(&format!("FT.ALIASUPDATE live g{generation}"));
    };
    let mut redis = Redis::at(address);
    create(&mut redis, 0);
    let (present, searches, has_ended) =
        (AtomicU64::new(0), AtomicU64::new(0), AtomicBool::new(false));
    let search = || {
        let mut redis = Redis::at(address);
        while !has_ended.load(SeqCst) {
            let earliest = present.load(SeqCst);
            let reply = redis.run("FT.SEARCH live @t:{x} NOCONTENT LIMIT 0 100");
            let Value::Array(reply) = reply else { panic!("{reply:?}") };
            let is_of = |generation: u64| {
                let prefix = format!("g{generation}:");
                let has_prefix = |key: &Value| match key {
                    Value::Bulk(key) => key.starts_with(prefix.as_bytes()),
                    _ => false,
                };
                reply[0] == Value::Integer(KEYS) && reply[1..].iter().all(has_prefix)
            };
            assert!((earliest..=present.load(SeqCst) + 1).any(is_of), "{earliest}: {reply:?}");
            searches.fetch_add(1, SeqCst);
        }
    };
    let write = || {
        let mut redis = Redis::at(address);
        for key in (0..KEYS).cycle().take_while(|_| !has_ended.load(SeqCst)) {
            redis.run(&format!("HINCRBY g{}:{key} n 1", present.load(SeqCst)));
        }
    };
    std::thread::scope(|scope| {
        let clients = [scope.spawn(search), scope.spawn(search), scope.spawn(write)];
        let (cluster, redis, present, searches) = (&mut cluster, &mut redis, &present, &searches);
        let mover = scope.spawn(move || {
            for generation in 1..=GENERATIONS {
                if generation == GENERATIONS / 2 {
                    // The first shard has the definitions.
                    cluster.command(&["leader", "0", "--to", "n2"]);
                    cluster.kill(1);
                }
                create(redis, generation);
                present.store(generation, SeqCst);
                let delete = |key| format!("DEL g{}:{key}", generation - 1);
                redis.pipeline(&Vec::from_iter((0..KEYS).map(delete)));
                redis.run(&format!("FT.DROPINDEX g{}", generation - 1));
                redis.run("FT.ALTER live SCHEMA ADD n NUMERIC");
                let before = searches.load(SeqCst);
                let has_failed = || clients.iter().any(|client| client.is_finished());
                cluster.wait_for("searches", || {
                    (searches.load(SeqCst) > before + 4 || has_failed()).then_some(())
                });
            }
        });
        let moved = mover.join();
        has_ended.store(true, SeqCst);
        moved.expect("the alias has moved");
    });
}
