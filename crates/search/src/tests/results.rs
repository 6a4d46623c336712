//! The order, the pages and the content of results.

use super::{Index, blob};
use crate::testing::MemoryShard;
use flotilla_types::Rng;

#[test]
fn sorting_puts_missing_values_last_and_ties_by_key() {
    let index = Index::of_hashes(
        "SCHEMA n NUMERIC s TEXT SORTABLE s AS raw TAG",
        &["HSET a n 10 s b", "HSET b s C", "HSET c n 9 s a", "HSET d n 10"],
    );
    assert_eq!(index.ranked("*", ""), "a b c d");
    assert_eq!(index.ranked("*", "SORTBY n"), "c a d b");
    assert_eq!(index.ranked("*", "SORTBY @n DESC"), "a d c b");
    assert_eq!(index.ranked("*", "SORTBY s ASC"), "c a b d");
    assert_eq!(index.ranked("*", "SORTBY raw"), "b c a d");
    for (limit, keys) in [("1 2", "a d"), ("3 9", "b"), ("4 1", ""), ("0 0", "")] {
        let results = index.search("*", &format!("SORTBY n LIMIT {limit}")).unwrap();
        assert_eq!((results.total, &*results.keys()), (4, keys));
    }
}

#[test]
fn rare_frequent_and_weighted_words_rank_first() {
    let index = Index::of_hashes(
        "SCORE_FIELD rank SCHEMA title TEXT WEIGHT 5 body TEXT",
        &[
            "HSET a body 'fox one two three'",
            "HSET b body 'fox one'",
            "HSET c body 'fox fox'",
            "HSET d title fox body one",
            "HSET e body 'owl one'",
            "HSET f title fox body one rank 0.01",
        ],
    );
    assert_eq!(index.ranked("fox", ""), "d c b a f");
    assert_eq!(index.ranked("fox|owl", "SCORER TFIDF"), "e d c b a f");
    assert_eq!(index.ranked("fox|owl=>{$weight: 0.1}", "LIMIT 0 1"), "d");
    assert_eq!(index.ranked("fox ~three", "LIMIT 0 1"), "a");
    // One of six documents has the word, and has 2 of their 14 words.
    let expected = (1.0f64 + 5.5 / 1.5).ln() * 2.2 / (1.0 + 1.2 * (0.25 + 0.75 * 12.0 / 14.0));
    let score = |options| index.search("owl", options).unwrap().hits[0].0.score;
    assert!((score("WITHSCORES") - expected).abs() < 1e-12);
    assert!((score("SCORER BM25STD.TANH") - (expected / 4.0).tanh()).abs() < 1e-12);
    assert_eq!(score("SCORER BM25STD.NORM"), 1.0);
}

#[test]
fn rarity_of_a_word_comes_from_the_whole_index() {
    let mut documents = vec![r#"["error w1 w2 w3 w4 w5"]"#; 100];
    documents[0] = r#"["kafka error error error error w1"]"#;
    documents[1] = r#"["kafka kafka kafka error w1 w2"]"#;
    let index = Index::of_documents("SCHEMA $[0] AS t TEXT", &documents);
    assert_eq!(index.ranked("kafka error", ""), "b a");
}

#[test]
fn tags_factors_and_the_exact_word_steer_the_order() {
    let index = Index::of_hashes(
        "SCORE_FIELD likes SCHEMA w TEXT g TAG",
        &["HSET a w cities g basic", "HSET b w city g basic", "HSET c w cities g premium"],
    );
    assert_eq!(index.ranked("city", ""), "b a c");
    assert_eq!(index.ranked("city ~@g:{premium}", ""), "c b a");
    assert_eq!(index.ranked("@g:{basic} | @g:{premium}=>{$weight: 10}", ""), "c a b");
    let index = Index::of_hashes(
        "SCORE_FIELD likes SCHEMA w TEXT",
        &[
            "HSET a w 'fox fox fox' likes 10",
            "HSET b w 'fox owl' likes 11",
            "HSET c w fox likes 1e4",
        ],
    );
    assert_eq!(index.ranked("fox", ""), "c a b");
    assert_eq!(index.ranked("fox", "SCORER DOCSCORE"), "c b a");
}

#[test]
fn large_integers_match_and_sort_exactly() {
    let ids = ["1234567890123456790", "1234567890123456789", "18446744073709551615"];
    let documents = Index::of_documents("SCHEMA $ AS id NUMERIC", &ids);
    let commands =
        ["a", "b", "c"].into_iter().zip(ids).map(|(key, id)| format!("HSET {key} id {id}"));
    let commands = Vec::from_iter(commands);
    let hashes =
        Index::of_hashes("SCHEMA id NUMERIC", &Vec::from_iter(commands.iter().map(|one| &one[..])));
    for index in [documents, hashes] {
        index.assert_finds(
            "",
            &[
                ("@id==1234567890123456789", "b"),
                ("@id:[(1234567890123456789 18446744073709551614]", "a"),
                ("@id!=1234567890123456790", "b c"),
            ],
        );
        assert_eq!(index.ranked("*", "SORTBY id"), "b a c");
    }
}

#[test]
fn nearest_vectors_are_chosen_after_the_filter_and_before_sorting() {
    let documents = [
        r#"{"v":[3,4],"n":1}"#,
        r#"{"v":[0.5,0],"n":2}"#,
        r#"{"v":[0,-1],"n":3}"#,
        r#"{"v":[0,0],"n":4}"#,
        r#"{"n":5}"#,
    ];
    let index = |metric: &str| {
        let vector = format!("VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC {metric}");
        Index::of_documents(&format!("SCHEMA $.n AS n NUMERIC $.v AS v {vector}"), &documents)
    };
    let vector = format!("PARAMS 4 k 3 v {}", blob(&[1.0, 0.0]));
    for (metric, keys, distances) in [
        ("L2", "b d c a", ["0.25", "1", "2", "20"]),
        ("IP", "a b c d", ["-2", "0.5", "1", "1"]),
        ("COSINE", "b a c d", ["0", "0.40000000596", "1", "1"]),
    ] {
        let options = format!("{vector} RETURN 1 __v_score");
        let results = index(metric).search("*=>[KNN 9 @v $v]", &options).unwrap();
        assert_eq!((results.total, &*results.keys()), (4, keys));
        let contents = [0, 1, 2, 3].map(|position| results.content(position));
        assert_eq!(contents, distances.map(|distance| format!("__v_score={distance}")));
    }
    let index = index("L2");
    let query = "@n:[3 9]=>[KNN 1 @v $v EF_RUNTIME 10 AS d]";
    assert_eq!(index.search(query, &vector).unwrap().content(0), format!("d=1 $={}", documents[3]));
    let query = "*=>[KNN $k @v $v]=>{$YIELD_DISTANCE_AS: d}";
    assert_eq!(index.ranked(query, &format!("{vector} SORTBY n DESC")), "d c b");
    assert_eq!(index.ranked(query, &format!("{vector} SORTBY d DESC LIMIT 0 1")), "c");
    let query = "@v:[VECTOR_RANGE 2 $v]=>{$yield_distance_as: d}";
    assert_eq!(index.ranked(query, &format!("{vector} SORTBY d")), "b d c");
}

#[test]
fn long_vectors_of_64_bits_count_every_dimension() {
    let numbers = Vec::from_iter((1..=19).map(f64::from));
    let index = Index::of_documents(
        "SCHEMA $.v AS v VECTOR FLAT 6 TYPE FLOAT64 DIM 19 DISTANCE_METRIC L2",
        &[format!(r#"{{"v":{numbers:?}}}"#)],
    );
    let options = format!("PARAMS 2 v {} RETURN 1 d", blob(&[0.0; 38]));
    assert_eq!(index.search("*=>[KNN 1 @v $v AS d]", &options).unwrap().content(0), "d=2470");
}

#[test]
fn return_selects_and_renames_values() {
    let index = Index::of_hashes("SCHEMA n AS number NUMERIC", &["HSET a z 1 n 2.50 b 3"]);
    let content = |index: &Index, options| index.search("*", options).unwrap().content(0);
    assert_eq!(content(&index, ""), "z=1 n=2.50 b=3");
    assert_eq!(content(&index, "SORTBY number"), "number=2.50 z=1 n=2.50 b=3");
    assert_eq!(content(&index, "RETURN 6 b absent number z AS y"), "b=3 number=2.50 y=1");
    assert_eq!(content(&index, "RETURN 1 __key"), "__key=a");
    let document = r#"{"s":"a\"b","t":true,"o":{"l":[1,2.5]},"z":null}"#;
    let index = Index::of_documents("SCHEMA $.s AS s TAG", &[document]);
    assert_eq!(content(&index, ""), format!("$={document}"));
    let options = "RETURN 8 s t $.t $.z $.o $.o.l[*] AS first";
    assert_eq!(content(&index, options), r#"s=a"b $.t=1 $.o={"l":[1,2.5]} first=1"#);
}

#[test]
fn results_do_not_depend_on_the_shards() {
    let mut rng = Rng::new(1);
    let documents = Vec::from_iter((0..60).map(|_| {
        let words = (0..=rng.below(6)).map(|_| ["ant ", "bee ", "cat "][rng.below(3) as usize]);
        let words = String::from_iter(words);
        format!(r#"{{"w":"{words}","n":{},"v":[{}]}}"#, rng.below(5), rng.below(9))
    }));
    let schema = "SCHEMA $.w AS w TEXT $.n AS n NUMERIC \
                  $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    let whole = Index::of_documents(schema, &documents);
    let mut shards = vec![MemoryShard::default(); 5];
    for (key, stored) in &whole.shards[0].keys {
        shards[rng.below(5) as usize].keys.insert(key.clone(), stored.clone());
    }
    let split = Index { definition: whole.definition.clone(), shards, edition: whole.edition };
    for query in ["*", "ant | bee -cat", "cat=>[KNN 7 @v $v]"] {
        for order in ["WITHSCORES", "SORTBY n DESC"] {
            let options = format!("PARAMS 2 v {} {order}", blob(&[4.0]));
            let all = whole.search(query, &format!("{options} LIMIT 0 99")).unwrap();
            let page = split.search(query, &format!("{options} LIMIT 2 3")).unwrap();
            assert_eq!((page.total, &page.hits[..]), (all.total, &all.hits[2..5]), "{query}");
        }
    }
}
