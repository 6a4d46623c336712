//! Indexes and searches on real nodes: protocols, shards, rights, flushes, kills and backups.

use super::TestCluster;
use super::databases::{is_full, select, set};
use crate::block_on;
use crate::redis::Redis;
use flotilla_api::redis::Value;

pub(super) fn connect(cluster: &TestCluster, node: usize) -> Redis {
    Redis::at(cluster.spec(node).resp.expect("a Redis port"))
}

/// All values in the reply, with spaces between them.
fn flat(value: &Value) -> String {
    let joined = |values: Vec<&Value>| Vec::from_iter(values.into_iter().map(flat)).join(" ");
    match value {
        Value::Array(values) | Value::Set(values) => joined(values.iter().collect()),
        Value::Pairs(pairs) => joined(pairs.iter().flat_map(|(key, value)| [key, value]).collect()),
        Value::Bulk(text) | Value::Line(text) => String::from_utf8_lossy(text).into_owned(),
        Value::Integer(number) => number.to_string(),
        Value::Error(text) => text.clone(),
        other => format!("{other:?}"),
    }
}

pub(super) fn ask(redis: &mut Redis, line: &str) -> String {
    flat(&redis.try_run(line))
}

#[test]
fn glide_gets_the_replies_of_resp2_in_resp3() {
    let cluster = TestCluster::small();
    let [mut plain, mut glide] = [0, 0].map(|node| connect(&cluster, node));
    plain.run("FT.CREATE docs PREFIX 1 doc: SCHEMA title TEXT n NUMERIC SORTABLE");
    plain.run("HSET doc:1 title soup n 7");
    cluster.wait_for("the end of the backfill", || {
        ask(&mut plain, "FT.INFO docs").contains("indexing 0").then_some(())
    });
    glide.pipeline(&["HELLO 3", "CLIENT SETINFO LIB-NAME GlidePy"].map(str::to_owned));
    for line in [
        "FT.SEARCH docs soup",
        "FT.SEARCH docs soup WITHSCORES SORTBY n WITHSORTKEYS",
        "FT.SEARCH docs salad",
        "FT.INFO docs",
        "FT._LIST",
    ] {
        assert_eq!(glide.run(line), plain.run(line), "{line}");
    }
}

#[test]
fn search_finds_the_keys_of_all_shards_through_any_node_and_after_kills() {
    let mut cluster = TestCluster::start(3);
    let mut redis = connect(&cluster, 0);
    // Each shard needs several steps, and these hashes have pages.
    let pad = "x".repeat(100_000);
    redis.commit((0..100).map(|n| format!("HSET doc:{n} n {n} kind k{}", n % 3)));
    for n in 0..100 {
        redis.run(&format!("HSET doc:{n} pad {pad}"));
    }
    let create = "FT.CREATE docs PREFIX 1 doc: SCHEMA n NUMERIC kind TAG";
    for line in ["SET doc:string 1", "HSET doc:bad n x", "HSET other n 1", create] {
        redis.run(line);
    }
    assert_eq!(ask(&mut redis, create), "Index already exists");
    // Most of them leave their pages in another shard.
    for n in 90..100 {
        redis.run(&format!("RENAME doc:{n} doc:moved{n}"));
    }
    let search = "FT.SEARCH docs @kind:{k0} SORTBY n DESC LIMIT 2 3 RETURN 1 n";
    let found = "34 doc:moved93 n 93 doc:moved90 n 90 doc:87 n 87";
    for node in 0..3 {
        assert_eq!(ask(&mut connect(&cluster, node), search), found);
    }
    let with_sort_key = "FT.SEARCH docs * SORTBY n DESC WITHSORTKEYS NOCONTENT LIMIT 0 1";
    assert_eq!(ask(&mut redis, with_sort_key), "100 doc:moved99 #99");
    let info = ask(&mut redis, "FT.INFO docs");
    assert!(info.contains("num_docs 100 hash_indexing_failures 1"), "{info}");
    assert!(info.ends_with("the NUMERIC field `n` last indexing error key doc:bad"), "{info}");

    cluster.kill_all();
    for node in 0..3 {
        cluster.restart(node);
    }
    cluster.wait_settled();
    let mut redis = connect(&cluster, 1);
    assert_eq!(ask(&mut redis, search), found);
    redis.run("HELLO 3");
    assert_eq!(
        ask(&mut redis, "FT.SEARCH docs @n==7 RETURN 1 kind"),
        "attributes  format STRING results id doc:7 extra_attributes kind k1 values  \
         total_results 1 warning "
    );
    redis.run("FT.DROPINDEX docs DD");
    assert_eq!(ask(&mut redis, "KEYS *"), "doc:bad doc:string other");
    assert!(ask(&mut redis, search).contains("no such index"));
    // Redis OM for Node.js compares the whole text.
    assert_eq!(ask(&mut redis, "FT.DROPINDEX docs"), "Unknown Index name");
}

#[test]
fn indexes_follow_databases_rights_flushes_and_backups() {
    let cluster = TestCluster::small();
    let mut admin = connect(&cluster, 0);
    for line in [
        "HSET shop/1 t a",
        "FT.CREATE all SCHEMA t TAG",
        "FT.CREATE news PREFIX 1 news/ SCHEMA t TAG",
        "SELECT 1",
        "FT.CREATE all SCHEMA t TAG",
    ] {
        admin.run(line);
    }
    assert_eq!(ask(&mut admin, "FT.SEARCH all *"), "0");

    let create = "user create shop --write shop/ --read shop/ --read news/";
    let token = cluster.succeed(&Vec::from_iter(create.split(' ')));
    let mut user = connect(&cluster, 0);
    user.run(&format!("AUTH {}", token.trim()));
    user.run("FT.CREATE shop PREFIX 1 shop/ SCHEMA t TAG");
    assert_eq!(ask(&mut user, "FT.SEARCH shop @t:{a}"), "1 shop/1 t a");
    assert_eq!(ask(&mut user, "FT.SEARCH news *"), "0");
    assert_eq!(ask(&mut user, "FT._LIST"), "news shop");
    for line in [
        "FT.SEARCH all *",
        "FT.INFO all",
        "FT.DROPINDEX news",
        "FT.CREATE wide PREFIX 2 shop/ news/ SCHEMA t TAG",
    ] {
        assert!(ask(&mut user, line).starts_with("NOPERM"), "{line}");
    }

    admin.run("FLUSHDB");
    assert_eq!(ask(&mut admin, "FT._LIST"), "");
    let backup = cluster.path("backup").display().to_string();
    cluster.succeed(&["backup", &backup]);
    admin.run("FLUSHALL");
    assert_eq!(ask(&mut user, "FT._LIST"), "");

    let line = r#"{"index":"news","db":0,"arguments":["PREFIX","1","news/","SCHEMA","t","TAG"]}"#;
    for (flag, has_line) in [("--db=0", true), ("--db=1", false), ("--prefix=shop", false)] {
        let (code, lines, error) = cluster.run(&["export", "--from", &backup, flag]);
        assert!(code == 0 && lines.contains(line) == has_line, "{flag}: {lines}{error}");
    }

    let target = TestCluster::small();
    target.succeed(&["restore", &backup]);
    let mut redis = connect(&target, 0);
    assert_eq!(ask(&mut redis, "FT._LIST"), "all news shop");
    assert_eq!(ask(&mut redis, "FT.SEARCH all * NOCONTENT"), "1 shop/1");
}

#[test]
fn search_without_results_explains_odd_field_names_and_rejected_documents() {
    let cluster = TestCluster::small();
    cluster.succeed(&["index", "create", "i", "--prefix=", "in-stock=tag", "price=numeric"]);
    cluster.succeed(&["put", "k", r#"{"in-stock":"yes","price":"3"}"#, "--type=json"]);
    let (code, _, error) = cluster.run(&["search", "i", "@in-stock:{yes}"]);
    assert!(code != 0 && error.contains(r"the index has in\-stock, price"), "{error}");
    cluster.wait_for("the cause of the missing result", || {
        let (code, _, notes) = cluster.run(&["search", "i", r"@in\-stock:{yes}", "--table"]);
        assert!(code == 0 && notes.contains("no matches"), "{notes}");
        notes.contains(r#"rejects "k""#).then_some(())
    });
}

#[test]
fn search_finds_documents_by_their_paths() {
    let cluster = TestCluster::small();
    let mut redis = connect(&cluster, 0);
    let long = format!(r#"JSON.SET c $ {{"tags":["x"],"n":3,"pad":"{}"}}"#, "x".repeat(200_000));
    for line in [
        r#"JSON.SET a $ {"tags":["x","y"],"n":1}"#,
        r#"JSON.SET b $ {"tags":["y"],"n":2}"#,
        &long,
        "HSET d tags x",
        "FT.CREATE docs ON JSON SCHEMA $.tags[*] AS tags TAG $.n AS n NUMERIC",
        "JSON.NUMINCRBY a $.n 3",
    ] {
        redis.run(line);
    }
    assert_eq!(ask(&mut redis, "FT.SEARCH docs @tags:{x} SORTBY n RETURN 1 n"), "2 c n 3 a n 4");
    assert_eq!(ask(&mut redis, "FT.SEARCH docs @n<3"), r#"1 b $ {"tags":["y"],"n":2}"#);
    assert!(ask(&mut redis, "MODULE LIST").contains("name search"));
}

#[test]
fn commands_outside_the_subset_and_searches_within_transactions_are_refused() {
    let cluster = TestCluster::small();
    let mut redis = connect(&cluster, 0);
    redis.run("FT.CREATE all SCHEMA t TAG");
    assert!(ask(&mut redis, "FT.SUGADD all a 1").contains("docs/guides/search.md lists"));
    let script = "EVAL return(redis.call('FT.SEARCH','all','*')) 0";
    assert!(ask(&mut redis, script).contains("not allowed from script"));
    redis.run("MULTI");
    assert!(ask(&mut redis, "FT.SEARCH all *").contains("not allowed"));
}

#[test]
fn documents_obey_quotas_and_leave_the_results_when_they_are_evicted() {
    let cluster = TestCluster::small();
    set(&cluster, "1 --cache --bytes-max 1MiB");
    set(&cluster, "2 --bytes-max 1MiB");
    let [mut cache, mut limited] = [1, 2].map(|database| select(&cluster, database));
    let store = |n: usize| format!(r#"JSON.SET d{n} $ {{"n":{n},"t":"{}"}}"#, "x".repeat(10_000));

    cache.run("FT.CREATE docs ON JSON SCHEMA $.n AS n NUMERIC");
    for n in 0..300 {
        cache.run(&store(n));
    }
    set(&cluster, "1 --none");
    let kept: usize = ask(&mut cache, "DBSIZE").parse().unwrap();
    assert!((50..200).contains(&kept), "{kept}");
    assert_eq!(ask(&mut cache, "FT.SEARCH docs * LIMIT 0 0"), kept.to_string());

    let stored = (0..300).position(|n| is_full(limited.try_run(&store(n)))).unwrap();
    assert!((100..150).contains(&stored), "{stored}");
    assert!(is_full(limited.try_run(r#"JSON.STRAPPEND d0 $.t "more""#)));
    assert_eq!(ask(&mut limited, "JSON.NUMINCRBY d1 n 1"), "2");
    assert_eq!(ask(&mut limited, "JSON.DEL d1 $.t"), "1");
}

#[test]
fn steps_of_searches_that_have_timed_out_do_not_run() {
    let cluster = TestCluster::small();
    let mut redis = connect(&cluster, 0);
    redis.run("FT.CREATE slow PREFIX 1 slow SCHEMA t TEXT");
    redis.run(&format!("HSET slow t {}", "walking,".repeat(120_000)));
    let search = "FT.SEARCH slow word1|word2|word3|word4|word5|word6 LIMIT 0 0";
    cluster.wait_for("a step that was dropped", || {
        std::thread::scope(|scope| {
            for mut client in (0..40).map(|_| connect(&cluster, 0)) {
                scope.spawn(move || {
                    let reply = ask(&mut client, &format!("{search} TIMEOUT 200"));
                    assert!(reply == "0" || reply.contains("TIMEOUT of 200 ms"), "{reply}");
                });
            }
        });
        let metrics = block_on(cluster.nodes.client().get("/metrics")).ok()?;
        let text = String::from_utf8_lossy(&metrics).into_owned();
        let count =
            text.lines().find_map(|line| line.strip_prefix("flotilla_reads_expired_total "));
        (count.expect("the metric") != "0").then_some(())
    });
    assert_eq!(ask(&mut redis, &format!("{search} TIMEOUT 0")), "0");
}
