//! Indexes, from another cluster, from Redis, and in exports.

use super::stand_in::{self, reply_of};
use super::{assert_outcome, import, interrupt, key_count, spawn};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use serde_json::json;
use std::io::{BufRead, BufReader};

/// The database, the name, and the other arguments. Database 5 has no keys.
const INDEXES: [(u8, &str, &str); 3] = [
    (
        0,
        "shop",
        "PREFIX 2 a: \u{ff} SCORE 0.5 SCORE_FIELD rank NOHL STOPWORDS 1 the SCHEMA sortable TAG \
         SEPARATOR ; CASESENSITIVE t AS title TEXT WEIGHT 2.5 NOSTEM SORTABLE UNF n NUMERIC \
         SORTABLE NOINDEX g GEO INDEXMISSING v VECTOR HNSW 8 TYPE FLOAT64 DIM 2 DISTANCE_METRIC IP \
         M 8",
    ),
    (0, "\u{fe}", "STOPWORDS 0 SCHEMA t TEXT"),
    (5, "shop", "ON JSON SCORE 0 SCHEMA $.tags[*] AS tags TAG INDEXEMPTY WITHSUFFIXTRIE"),
];

fn indexed_cluster() -> TestCluster {
    let cluster = TestCluster::small();
    let mut redis = Redis::at(cluster.redis_address());
    redis.run("HSET a:1 t bike");
    for (database, name, arguments) in INDEXES {
        redis.run(&format!("SELECT {database}"));
        redis.run(&format!("FT.CREATE {name} {arguments}"));
    }
    cluster
}

/// `FT.INFO`, without the figures that change.
fn definition(cluster: &TestCluster, database: u8, name: &str) -> Vec<Value> {
    let mut redis = Redis::at(cluster.redis_address());
    redis.run(&format!("SELECT {database}"));
    let Value::Array(info) = redis.run(&format!("FT.INFO {name}")) else { panic!("a map") };
    let progress = [Value::bulk("indexing"), Value::bulk("percent_indexed")];
    info.chunks(2).filter(|pair| !progress.contains(&pair[0])).flatten().cloned().collect()
}

#[track_caller]
fn assert_same_indexes(copy: &TestCluster, source: &TestCluster) {
    for (database, name, _) in INDEXES {
        assert_eq!(definition(copy, database, name), definition(source, database, name));
    }
}

#[test]
fn indexes_of_another_cluster_are_copied_whole() {
    let [source, cluster] = [indexed_cluster(), TestCluster::small()];
    let url = format!("redis://{}", source.redis_address());
    // The second run finds the indexes of the first.
    for _ in 0..2 {
        cluster.succeed(&["import", "--from", &url]);
        assert_same_indexes(&cluster, &source);
    }
    assert_outcome(import(&cluster, &format!("{url}/0 --db 7")), 0, "");
    assert_eq!(definition(&cluster, 7, "shop"), definition(&source, 0, "shop"));
}

#[test]
fn follow_ends_with_the_last_indexes() {
    let [source, cluster] = [indexed_cluster(), TestCluster::small()];
    let mut redis = Redis::at(source.redis_address());
    for line in ["FT.CREATE kept SCHEMA t TAG", "FT.ALIASADD moved kept", "FT.ALIASADD gone kept"] {
        redis.run(line);
    }
    let mut follower = spawn(&cluster, &format!("redis://{} --follow", source.redis_address()));
    let mut message = String::new();
    BufReader::new(follower.stderr.as_mut().expect("piped")).read_line(&mut message).expect("read");
    assert!(message.starts_with("Following"), "{message}");
    let mut target = Redis::at(cluster.redis_address());
    // With this alias, the import would refuse to create the index again.
    assert_eq!(target.run("FT.ALIASADD own kept"), Value::Line("OK".into()));
    for line in ["FT.DROPINDEX shop", "FT.DROPINDEX \u{fe}", "FT.CREATE shop SCHEMA n NUMERIC"] {
        redis.run(line);
    }
    redis.run("FT.ALIASUPDATE moved shop");
    redis.run("FT.ALIASDEL gone");
    assert_outcome(interrupt(follower), 0, "");
    assert_eq!(target.run("FT._LIST"), redis.run("FT._LIST"));
    for (index, alias) in [("kept", "own"), ("shop", "moved")] {
        let aliases = target.run(&format!("FT.ALIASLIST {index}"));
        assert_eq!(aliases, Value::Array(vec![Value::bulk(alias)]));
    }
    assert_eq!(definition(&cluster, 0, "shop"), definition(&source, 0, "shop"));
}

#[test]
fn export_has_the_indexes_and_an_import_creates_them() {
    let [source, cluster] = [indexed_cluster(), TestCluster::small()];
    let lines = source.succeed(&["export"]);
    source.succeed(&["backup", "backup"]);
    assert_eq!(source.succeed(&["export", "--from", "backup"]), lines);
    assert_eq!(source.succeed(&["export", "--prefix", "a"]).lines().count(), 1);
    let commands = source.run(&["export", "--format=resp", "--db=5"]).1;
    assert!(commands.contains("SELECT\r\n$1\r\n5\r\n*13\r\n$9\r\nFT.CREATE"), "{commands}");

    std::fs::write(cluster.path("file"), lines).expect("written");
    Redis::at(cluster.redis_address()).run("FT.CREATE shop SCHEMA other TAG");
    let own = definition(&cluster, 0, "shop")[..8].to_vec();
    let summary = cluster.succeed(&["import", "file", "--only-absent", "--json"]);
    assert!(summary.contains("\"skipped\":1") && summary.contains("\"written\":3"), "{summary}");
    assert_eq!(definition(&cluster, 0, "shop")[..8], own);
    cluster.succeed(&["import", "file"]);
    assert_same_indexes(&cluster, &source);
}

#[test]
fn index_of_a_file_that_cannot_be_created_is_left_out() {
    let cluster = TestCluster::small();
    let write = |arguments| {
        let index = json!({"index": "i", "arguments": arguments});
        let lines = format!("{{\"key\":\"a/1\",\"value\":\"v\"}}\n{index}");
        std::fs::write(cluster.path("file"), lines).expect("written");
    };
    write(["SCHEMA", "shape", "GEOSHAPE"]);
    assert_outcome(cluster.run(&["import", "file"]), 1, "GEOSHAPE");
    assert_eq!(key_count(&cluster), 0);
    assert_outcome(cluster.run(&["import", "file", "--allow-incomplete"]), 0, "GEOSHAPE");
    assert_eq!(key_count(&cluster), 1);

    write(["SCHEMA", "t", "TAG"]);
    let token = cluster.succeed(&["user", "create", "a", "--read=a/", "--write=a/"]);
    let outcome = cluster.run(&["import", "file", "--token", token.trim()]);
    assert_outcome(outcome, 1, "left out the index \"i\"");
}

/// The shapes of RediSearch 8.12.
fn search_module(line: &str) -> Option<Value> {
    let info = |definition: &[&str], attributes| {
        let mut pairs = vec![json!("key_type"), json!("HASH"), json!("prefixes"), json!(["a:"])];
        pairs.extend(["default_score", "1"].iter().chain(definition).map(|word| json!(word)));
        json!(["index_options", [], "index_definition", pairs, "attributes", attributes])
    };
    let field = |rest: &str| {
        let words = format!("identifier f attribute f type {rest}");
        json!([Vec::from_iter(words.split(' '))])
    };
    let vector = "VECTOR algorithm HNSW data_type FLOAT32 dim 2 distance_metric L2 M 16 \
                  ef_construction 200 ef_runtime 10 alpha 1";
    Some(reply_of(&match line {
        "FT._LIST" => json!(["good", "filtered", "klingon", "shapes", "novel", "synonyms"]),
        "FT.SYNDUMP synonyms" => json!(["bike", ["1"]]),
        "FT.INFO good" => info(&["indexes_all", "false"], field(vector)),
        "FT.INFO filtered" => info(&["filter", "@n>1"], field("NUMERIC SORTABLE UNF")),
        "FT.ALIASLIST good" => json!(["best"]),
        "FT.INFO klingon" => info(&["default_language", "klingon"], field("TEXT WEIGHT 1")),
        "FT.INFO shapes" => info(&[], field("GEOSHAPE coord_system FLAT")),
        "FT.INFO novel" => info(&[], field("TAG SEPARATOR , NOVEL")),
        _ => return None,
    }))
}

#[test]
fn index_of_redis_that_cannot_be_copied_whole_stops_the_import_before_its_first_write() {
    let [data, cluster] = [TestCluster::small(), TestCluster::small()];
    data.succeed(&["put", "key", "v"]);
    let url = stand_in::start(&data, "8.12.2", search_module);
    let mut redis = Redis::at(cluster.redis_address());
    let outcome = import(&cluster, &url);
    for cause in ["FILTER", "'klingon'", "COORD_SYSTEM", "NOVEL", "has synonyms", "--allow"] {
        assert_outcome(outcome.clone(), 1, cause);
    }
    assert_eq!((key_count(&cluster), redis.run("FT._LIST")), (0, Value::Array(Vec::new())));

    let (code, _, error) = import(&cluster, &format!("{url} --allow-incomplete"));
    assert_eq!((code, error.lines().count()), (0, 5), "{error}");
    assert_eq!(redis.run("FT._LIST"), Value::Array(vec![Value::bulk("good")]));
    assert_eq!(redis.run("FT.ALIASLIST best"), Value::Array(vec![Value::bulk("best")]));
    assert_eq!(key_count(&cluster), 1);
}

#[test]
fn indexes_that_redis_hides_are_left_out() {
    let cluster = TestCluster::small();
    let refusal = |line: &str| (line == "FT._LIST").then(|| Value::Error("NOPERM no".to_owned()));
    assert_outcome(import(&cluster, &stand_in::start(&cluster, "8.8.0", refusal)), 1, "+ft._list");
}
