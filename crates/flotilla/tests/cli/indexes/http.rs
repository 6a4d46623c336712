//! The routes below `/v1/indexes`.

use super::{BIKES, FIRST_BIKE, TestCluster, call, call_with, found, store, store_bikes};
use crate::cli::databases::select;
use crate::releases::cluster::{items, send};
use flotilla_api::http::encode_segment;
use flotilla_api::redis::Value as Reply;
use serde_json::{Value, json};
use std::collections::BTreeSet;

fn names(list: &Value) -> Vec<&str> {
    items(&list["indexes"]).iter().map(|one| one["name"].as_str().expect("a name")).collect()
}

#[track_caller]
fn assert_refused((status, body): (u16, Value), expected: &str) {
    let [code, detail] = ["code", "detail"].map(|name| body[name].as_str().unwrap_or_default());
    let refusal = format!("{status} {code} {detail}");
    let (start, part) = expected.split_once(": ").unwrap_or((expected, ""));
    assert!(refusal.starts_with(start) && refusal.contains(part), "{refusal}, not {expected}");
}

#[test]
fn index_is_created_once_and_leaves_its_keys_when_it_is_dropped() {
    let cluster = TestCluster::small();
    store_bikes(&cluster);
    let (status, created) = call(&cluster, "PUT /v1/indexes/bikes", BIKES);
    assert_eq!(status, 201, "{created}");
    assert_eq!(created["definition"]["fields"]["kind"], json!({"type": "tag", "path": "$.kind"}));
    for same in [BIKES, &created["definition"].to_string()] {
        assert_eq!(call(&cluster, "PUT /v1/indexes/bikes", same), (200, created.clone()));
    }
    let other = BIKES.replace("l2", "ip");
    assert_refused(call(&cluster, "PUT /v1/indexes/bikes", &other), "409 name_taken");
    assert_eq!(cluster.json("/v1/indexes"), json!({"indexes": [created]}));
    assert_eq!(cluster.json("/v1/indexes?db=1"), json!({"indexes": []}));
    let details = cluster.json("/v1/indexes/bikes");
    assert_eq!([&details["documents"], &details["rejected"]], [3, 1]);
    assert_eq!(details["rejected_example"]["key"], "bike:4");

    assert_eq!(call(&cluster, "DELETE /v1/indexes/bikes", ""), (200, created));
    for line in
        ["DELETE /v1/indexes/bikes", "GET /v1/indexes/bikes", "GET /v1/indexes/bikes/search"]
    {
        assert_refused(call(&cluster, line, ""), "404 index_absent");
    }
    assert_eq!(cluster.json("/v1/kv/bike:1")["price"], 700);
}

#[test]
fn get_and_post_filter_sort_page_and_compare_vectors_on_any_node() {
    let cluster = TestCluster::replicated();
    cluster.ask("PUT /v1/indexes/bikes", "", BIKES.as_bytes());
    store_bikes(&cluster);
    for (parameters, expected) in [
        (json!({"sort": "price"}), "3 bike:1 bike:3 bike:2"),
        (json!({"q": "fold @kind:{city}", "sort": "-price"}), "2 bike:2 bike:1"),
        (json!({"q": "-@kind:{city}"}), "1 bike:3"),
        (json!({"q": " ", "sort": "price", "offset": 1, "limit": 1}), "3 bike:3"),
        (json!({"offset": 5}), "3"),
        (json!({"limit": 0}), "3"),
        (json!({"vector": [-1, 0.5], "limit": 2}), "2 bike:3 bike:2"),
        (json!({"vector": [-1, 0.5], "limit": 1, "offset": 1}), "2 bike:2"),
        (json!({"vector": [-1, 0.5], "limit": 2, "sort": "-price"}), "2 bike:2 bike:3"),
        (json!({"vector": [-1, 0], "vector_field": "look", "q": "fold"}), "2 bike:2 bike:1"),
    ] {
        let (_, posted) = call(&cluster, "POST /v1/indexes/bikes/search", &parameters.to_string());
        assert_eq!(found(&posted), expected, "{parameters}");
        let pairs = parameters.as_object().unwrap().iter().map(|(name, value)| {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            format!("{name}={}", encode_segment(text.as_bytes()))
        });
        let line = format!("GET /v1/indexes/bikes/search?{}", Vec::from_iter(pairs).join("&"));
        for node in cluster.nodes.addresses() {
            let ask = || send(node, &line, "", b"").filter(|response| response.status < 500);
            let body = cluster.wait_for(&line, ask).body;
            assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), posted, "{line}");
        }
    }
    let version = cluster.ask("GET /v1/kv/bike:1", "", b"").version().unwrap();
    let nearest = cluster.ask("GET /v1/indexes/bikes/search?vector=1,0.5&limit=1", "", b"").body;
    let first = format!(r#""key":"bike:1","version":{version}"#);
    let result = format!(r#"{{{first},"distance":0.25,"document":{FIRST_BIKE}}}"#);
    assert_eq!(
        str::from_utf8(&nearest).unwrap().trim_end(),
        format!(r#"{{"total":1,"results":[{result}],"rejected":1}}"#)
    );
    let keys = cluster.json("/v1/indexes/bikes/search?q=@price==700&keys_only=true");
    assert_eq!(keys["results"], json!([{"key": "bike:1", "version": version, "score": 1.0}]));
}

#[test]
fn text_has_no_syntax_and_is_fused_with_a_vector_and_facets_count_all_matches() {
    let cluster = TestCluster::small();
    cluster.ask("PUT /v1/indexes/bikes", "", BIKES.as_bytes());
    store_bikes(&cluster);
    let search = |mut parameters: Value| {
        parameters["facet"] = json!(["kind"]);
        let (_, body) = call(&cluster, "POST /v1/indexes/bikes/search", &parameters.to_string());
        let count = |one: &Value| format!(" {}={}", one["value"].as_str().unwrap(), one["count"]);
        found(&body) + &String::from_iter(items(&body["facets"]["kind"]).iter().map(count))
    };
    for (parameters, expected) in [
        (json!({"limit": 0}), "3 city=2 road=1 trail=1"),
        (json!({"q": "fold", "limit": 1, "facet_limit": 1}), "2 bike:1 city=2"),
        (
            json!({"text": "-light) | @x:\"folding", "q": "@price>1000"}),
            "2 bike:3 bike:2 city=1 road=1 trail=1",
        ),
        (json!({"text": "the?"}), "0"),
        (
            json!({"text": "light", "vector": [1, 0], "limit": 2}),
            "3 bike:3 bike:1 city=2 road=1 trail=1",
        ),
        (
            json!({"text": "the", "vector": [0, 1], "q": "fold", "offset": 1}),
            "2 bike:1 city=2 trail=1",
        ),
    ] {
        assert_eq!(search(parameters.clone()), expected, "{parameters}");
    }
    let best = &cluster.json("/v1/indexes/bikes/search?text=light&vector=-1,0")["results"][0];
    assert_eq!((&best["score"], &best["document"]["price"]), (&json!(2.0 / 61.0), &json!(1200)));
    for (query, expected) in [
        ("facet=kind,price", "400 bad_query: `price` is not an indexed TAG field"),
        ("text=a&vector=1,0&sort=price", "400 bad_parameter: both text and vector"),
    ] {
        assert_refused(
            call(&cluster, &format!("GET /v1/indexes/bikes/search?{query}"), ""),
            expected,
        );
    }
}

#[test]
fn pages_of_a_hybrid_search_belong_to_one_fusion() {
    let cluster = TestCluster::small();
    cluster.ask("PUT /v1/indexes/bikes", "", BIKES.as_bytes());
    let store = |n| format!(r#"JSON.SET bike:{n:03} $ {{"about":"x","look":[{},0]}}"#, 300 - n);
    select(&cluster, 0).commit((0..300).map(store));
    let page = |offset| {
        cluster
            .json(&format!("/v1/indexes/bikes/search?text=x&vector=0,0&limit=50&offset={offset}"))
    };
    let pages = [0, 50, 100, 150, 200].map(page);
    let keys = pages.iter().flat_map(|page| items(&page["results"])).map(|one| one["key"].as_str());
    assert_eq!((keys.clone().count(), BTreeSet::from_iter(keys).len()), (200, 200));
}

#[test]
fn hashes_have_their_own_fields_and_binary_values_in_base64() {
    let cluster = TestCluster::small();
    let definition = r#"{"type":"hash","prefix":"h","fields":{"t":"tag",
        "cost":{"type":"numeric","path":"price"},
        "v é":{"type":"vector","dimensions":1,"path":"v"}}}"#;
    let (_, created) = call(&cluster, "PUT /v1/indexes/h", definition);
    assert_eq!(call(&cluster, "PUT /v1/indexes/h", &created["definition"].to_string()).0, 200);
    select(&cluster, 0).run("HSET h\u{ff} t a,b price 5 v \0\0\u{80}? zero \0");
    for query in ["q=@t:%7Bb%7D", "sort=cost", "vector=2", "vector=2&sort=-cost"] {
        let result = &cluster.json(&format!("/v1/indexes/h/search?{query}"))["results"][0];
        assert_eq!(result["key_b64"], "aP8=", "{query}");
        assert_eq!(result["hash"], json!({"t": "a,b", "price": "5"}), "{query}");
        assert_eq!(result["hash_b64"], json!({"v": "AACAPw==", "zero": "AA=="}), "{query}");
    }
}

#[test]
fn fields_of_hashes_can_have_the_names_of_keywords() {
    let cluster = TestCluster::small();
    let mut redis = select(&cluster, 0);
    let define = |name: &str, fields: Value| {
        let definition = json!({"type": "hash", "prefix": "h", "fields": fields});
        call(&cluster, &format!("PUT /v1/indexes/{name}"), &definition.to_string())
    };
    let keywords = "sortable UNF noindex indexmissing indexempty withsuffixtrie nostem \
        casesensitive as weight separator phonetic schema tag text vector limit desc __distance";
    for name in keywords.split(' ') {
        redis.run(&format!("HSET h {name} 7"));
        for before in ["tag", "text"] {
            let fields = json!({"A": before, name: "numeric", "z": "tag"});
            let (status, created) = define(name, fields);
            assert_eq!(status, 201, "{name}: {created}");
            let field = &created["definition"]["fields"][name];
            assert_eq!(*field, json!({"type": "numeric", "path": name}));
            let body = cluster.json(&format!("/v1/indexes/{name}/search?q=@{name}==7&sort={name}"));
            assert_eq!(body["results"][0]["hash"][name], "7", "{name}");
            cluster.ask(&format!("DELETE /v1/indexes/{name}"), "", b"");
        }
    }
    let two = json!({"sortable": "tag", "unf": "tag"});
    assert_refused(define("two", two), "400 bad_body: only one field");
}

#[test]
fn redis_and_http_share_indexes_with_any_name() {
    let cluster = TestCluster::small();
    let mut redis = select(&cluster, 0);
    store(&cluster, "d1", r#"{"a b":1,"n":2}"#);
    redis.run("FT.CREATE a/b?%\u{c3}\u{a9} ON JSON PREFIX 1 d SCHEMA $.n AS n NUMERIC");
    redis.run("FT.CREATE hidden ON JSON PREFIX 1 d SCHEMA $.n AS n NUMERIC NOINDEX");
    let path = "/v1/indexes/a%2Fb%3F%25%C3%A9";
    assert_eq!(found(&cluster.json(&format!("{path}/search?q=@n==2"))), "1 d1");
    let plain = r#"{"prefix":"d","fields":{"n":"numeric"}}"#;
    assert_eq!(call(&cluster, &format!("PUT {path}"), plain).0, 200);
    assert_refused(call(&cluster, "PUT /v1/indexes/hidden", plain), "409 name_taken");

    cluster.ask("PUT /v1/indexes/search", "", br#"{"prefix":"d","fields":{"a b":"numeric"}}"#);
    assert_eq!(found(&cluster.json("/v1/indexes/search/search?q=@a%5C+b==1")), "1 d1");
    let expected = Reply::Array(vec![Reply::Integer(1), Reply::bulk("d1")]);
    assert_eq!(redis.run("FT.SEARCH search * NOCONTENT"), expected);
    assert_eq!(names(&cluster.json("/v1/indexes")), ["a/b?%é", "hidden", "search"]);
    redis.run("FT.DROPINDEX search");
    cluster.ask(&format!("DELETE {path}"), "", b"");
    assert_eq!(names(&cluster.json("/v1/indexes")), ["hidden"]);
}

#[test]
fn bad_input_gets_an_error_that_names_it() {
    let cluster = TestCluster::small();
    cluster.ask("PUT /v1/indexes/bikes", "", BIKES.as_bytes());
    for (query, expected) in [
        ("q=@colour:%7Bred%7D", "400 bad_query: colour"),
        ("q=(", "400 bad_query"),
        ("sort=colour", "400 bad_query: colour"),
        ("sort=look", "400 bad_query: look"),
        ("sort=$", "400 bad_parameter: cannot sort"),
        ("limit=-1", "400 bad_parameter: limit"),
        ("limit=18446744073709551615&offset=1&vector=1,2", "400 bad_query: 1000000"),
        ("vector=1", "400 bad_query: 2 dimensions"),
        ("vector=1,NaN", "400 bad_parameter: vector"),
        ("vector=1,2&vector_field=price", "400 bad_query: no vector field"),
        ("vector=1,2&sort=price&offset=1", "400 bad_parameter: offset"),
        ("vector_field=look", "400 bad_parameter: needs a vector"),
        ("query=x", "400 unknown_parameter"),
    ] {
        let line = format!("GET /v1/indexes/bikes/search?{query}");
        assert_refused(call(&cluster, &line, ""), expected);
    }
    for (body, expected) in [
        ("", "400 bad_body: empty"),
        (r#"{"query":"x"}"#, "400 bad_body: unknown field"),
        (r#"{"limit":-1}"#, "400 bad_body: limit: expected a whole number"),
        (r#"{"vector":["x"]}"#, "400 bad_body: expected a number"),
    ] {
        assert_refused(call(&cluster, "POST /v1/indexes/bikes/search", body), expected);
    }
    for (field, expected) in [
        (json!("number"), "400 bad_body: unknown type"),
        (json!({"type": "tag", "path": "$["}), "400 bad_body: field `a`"),
        (json!({"type": "text", "weight": -1}), "400 bad_body: WEIGHT"),
        (json!({"type": "vector", "dimensions": 0}), "400 bad_body: DIM"),
        (json!({"type": "vector", "dimensions": 1, "metric": "far"}), "400 bad_body: FAR"),
    ] {
        let definition = json!({"prefix": "p", "fields": {"a": field}}).to_string();
        assert_refused(call(&cluster, "PUT /v1/indexes/new", &definition), expected);
    }
    let long = format!("/v1/indexes/{}", "n".repeat(1_025));
    assert_refused(call(&cluster, &format!("PUT {long}"), BIKES), "400 bad_body: name");
    assert_refused(call(&cluster, &format!("GET {long}"), ""), "404 index_absent");
    assert_refused(call(&cluster, "GET /v1/indexes/%ff", ""), "404 index_absent");
    assert_eq!(names(&cluster.json("/v1/indexes")), ["bikes"]);
}

#[test]
fn rights_must_cover_the_database_and_all_prefixes() {
    let cluster = TestCluster::small();
    let of = |prefixes: &[&str]| json!({"prefixes": prefixes, "fields": {"t": "tag"}}).to_string();
    let user = |rights: Value| {
        let created = call(&cluster, "POST /v1/users", &rights.to_string()).1;
        format!("authorization: Bearer {}", created["token"].as_str().expect("a token"))
    };
    let shop = user(json!({"name": "shop", "read": ["shop/", "news/"], "write": ["shop/"]}));
    let reader = user(json!({"name": "reader", "read": [""]}));
    let confined = user(json!({"name": "one", "read": [""], "write": [""], "databases": [1]}));
    for (name, prefix) in [("all", ""), ("news", "news/")] {
        cluster.ask(&format!("PUT /v1/indexes/{name}"), "", of(&[prefix]).as_bytes());
    }
    for (user, line, body, expected) in [
        (&shop, "PUT /shop", of(&["shop/"]), 201),
        (&shop, "PUT /wide", of(&["shop/", "news/"]), 403),
        (&shop, "PUT /wide", of(&["shop"]), 403),
        (&shop, "GET /news/search", String::new(), 200),
        (&shop, "DELETE /news", String::new(), 403),
        (&shop, "GET /all", String::new(), 403),
        (&shop, "GET /all/search", String::new(), 403),
        (&shop, "POST /all/search", "{}".to_owned(), 403),
        (&reader, "POST /all/search", "{}".to_owned(), 200),
        (&reader, "PUT /own", of(&["shop/"]), 403),
        (&reader, "DELETE /shop", String::new(), 403),
        (&confined, "GET /all/search", String::new(), 403),
        (&confined, "DELETE /all", String::new(), 403),
        (&confined, "GET /all/search?db=1", String::new(), 404),
        (&confined, "PUT /all?db=1", of(&[""]), 201),
    ] {
        let line = line.replace(' ', " /v1/indexes");
        let (status, body) = call_with(&cluster, user, &line, &body);
        assert_eq!(status, expected, "{line}: {body}");
    }
    assert_eq!(names(&call_with(&cluster, &shop, "GET /v1/indexes", "").1), ["news", "shop"]);
    store(&cluster, "shop/1", "{}");
    let search = |user, query| {
        found(&call_with(&cluster, user, &format!("GET /v1/indexes/all/search{query}"), "").1)
    };
    assert_eq!([search(&reader, ""), search(&confined, "?db=1")], ["1 shop/1", "0"]);
}
