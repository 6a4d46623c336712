//! Aggregations, cursors and hybrid searches on real nodes.

use super::TestCluster;
use super::search::{ask, connect};
use flotilla_api::redis::Value;

#[test]
fn groups_tags_and_fused_rankings_cover_all_shards_in_both_protocols() {
    let cluster = TestCluster::start(3);
    let mut redis = connect(&cluster, 1);
    redis.run(
        "FT.CREATE docs PREFIX 1 doc: SCHEMA t TEXT kind TAG n NUMERIC \
         v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
    );
    let store =
        |n: u8| format!("HSET doc:{n} t w{n} kind K{} n {n} v {}", n % 3, char::from(b'A' + n));
    redis.commit((0..24).map(store));
    let groups = "FT.AGGREGATE docs @n>0 GROUPBY 1 @kind REDUCE SUM 1 @n AS s SORTBY 1 @s MAX 2";
    assert_eq!(ask(&mut redis, groups), "3 kind K0 s 84 kind K1 s 92");
    assert_eq!(ask(&mut redis, "FT.TAGVALS docs kind"), "k0 k1 k2");
    let hybrid = "FT.HYBRID docs SEARCH w20 VSIM @v $v KNN 2 K 2 LOAD 1 @n PARAMS 2 v A";
    let fused = ask(&mut redis, hybrid);
    assert!(fused.starts_with("total_results 3 results n 0 n 20 n 1 warnings"), "{fused}");

    redis.run("HELLO 3");
    assert_eq!(
        ask(&mut redis, &groups.replace("MAX 2", "MAX 1")),
        "attributes  format STRING results extra_attributes kind K0 s 84 values  total_results 3 \
         warning "
    );
    assert!(ask(&mut redis, "FT.TAGVALS docs n").contains("`n` is not an indexed TAG field"));
}

#[test]
fn cursor_sees_each_read_at_its_own_moment_and_obeys_rights() {
    let cluster = TestCluster::small();
    let [mut first, mut second, mut user] = [0; 3].map(|node| connect(&cluster, node));
    first.run("FT.CREATE docs SCHEMA t TAG");
    first.commit(["a", "c", "e", "g"].map(|key| format!("HSET {key} t x")));
    let mut open = || {
        let reply = first.run("FT.AGGREGATE docs * LOAD 1 @__key WITHCURSOR COUNT 2");
        let Value::Array(parts) = &reply else { panic!("{reply:?}") };
        let [_, Value::Integer(id @ 1..)] = parts[..] else { panic!("{reply:?}") };
        id
    };
    let (id, unused) = (open(), open());
    second.commit(["HSET b t x", "HSET d t x", "DEL e"].map(str::to_owned));
    let read = format!("FT.CURSOR READ docs {id}");

    let token = cluster.succeed(&["user", "create", "shop", "--read", "shop/"]);
    user.run(&format!("AUTH {}", token.trim()));
    for line in
        [&read, "FT.AGGREGATE docs *", "FT.TAGVALS docs t", "FT.HYBRID docs SEARCH a VSIM @v x"]
    {
        assert!(ask(&mut user, line).starts_with("NOPERM"), "{line}");
    }

    assert_eq!(ask(&mut second, &format!("{read} COUNT 1")), format!("1 __key d {id}"));
    assert_eq!(ask(&mut second, &read), "1 __key g 0");
    assert!(ask(&mut second, &read).contains("Cursor not found"));
    let delete = format!("FT.CURSOR DEL docs {unused}");
    second.run(&delete);
    assert_eq!(ask(&mut second, &delete), "ERR Cursor does not exist");
    assert!(ask(&mut second, "FT.CURSOR GC docs 0").contains("GC is not supported"));
}
