//! Which documents a query finds.

use super::{Index, blob};
use proptest::prelude::*;

#[test]
fn tags_are_split_trimmed_and_compared_whole() {
    let index = Index::of_hashes(
        "SCHEMA t TAG INDEXEMPTY INDEXMISSING c TAG CASESENSITIVE SEPARATOR ;",
        &[
            "HSET a t 'Red, dark blue' c 'Up,Down;x'",
            "HSET b t 'a@b.c,x|y}' c up",
            "HSET c t '' c Ü",
            "HSET d other red",
            "HSET e t 'ÜBER,-1.5'",
            "SET f red",
        ],
    );
    index.assert_finds(
        "PARAMS 2 p 'x|y}'",
        &[
            ("*", "a b c d e"),
            ("@t:{RED}", "a"),
            ("@t:{ dark blue }", "a"),
            (r"@t:{dark\ blue}", "a"),
            ("@t:{dark}", ""),
            ("@t:{da* | *.c}", "a b"),
            ("@t:{*rk b*}", "a"),
            (r"@t:{a\@b\.c}", "b"),
            ("@t:{\"a@b.c\"}", "b"),
            (r"@t:{x\|y\}}", "b"),
            ("@t:{$p}", "b"),
            ("@t:{über} @t:{-1.5}", "e"),
            ("@t:{\"\"}", "c"),
            ("ismissing(@t)", "d"),
            ("-@t:{red}", "b c d e"),
            ("@c:{Up,Down}", "a"),
            ("@c:{Up | ü}", ""),
            ("red", ""),
        ],
    );
}

#[test]
fn ranges_include_their_bounds_unless_they_have_a_parenthesis() {
    let index = Index::of_hashes(
        "SCHEMA n NUMERIC h NUMERIC NOINDEX",
        &["HSET a n -1.5 h 1", "HSET b n 0", "HSET c n 1e3", "HSET d n inf", "HSET e m 1"],
    );
    index.assert_finds(
        "PARAMS 2 p 1.5",
        &[
            ("@n:[-inf +inf]", "a b c d"),
            ("@n:[-1.5 1000]", "a b c"),
            ("@n:[(-1.5, (1e3]", "b"),
            ("@n:[-0 -0]", "b"),
            ("@n:[0 (inf]", "b c"),
            ("@n:[5 1]", ""),
            ("@n:[1000]", "c"),
            ("@n:[-$p $p]", "a b"),
            ("@n>0", "c d"),
            ("@n >= 0 @n<1000", "b"),
            ("@n<=-1.5 | @n==0", "a b"),
            ("@n!=0", "a c d e"),
            ("@h:[1 1]", ""),
        ],
    );
}

#[test]
fn words_are_stemmed_and_phrases_are_not() {
    let hashes = [
        "HSET a title 'The Running Foxes' body 'jump over a lazy-dog'",
        "HSET b title 'A fox runs' raw 'running'",
        r#"HSET c body "dog\\-days\nof Ünter_wasser" title ''"#,
    ];
    let index = Index::of_hashes("SCHEMA title TEXT INDEXEMPTY body TEXT raw TEXT NOSTEM", &hashes);
    index.assert_finds(
        "PARAMS 2 p FOXES DIALECT 2",
        &[
            ("run", "a b"),
            ("$p", "a b"),
            ("@raw:run", ""),
            ("@raw:running", "b"),
            ("@body:fox", ""),
            ("@body|title:(fox jump)", "a"),
            ("@title:fox lazy", "a"),
            ("@title:(@body:jump)", ""),
            ("dog", "a"),
            (r"dog\-days", "c"),
            ("ÜNTER_wasser", "c"),
            ("lazy,dog!", "a"),
            ("lazy-dog", ""),
            ("\"lazy-dog\"", "a"),
            ("lazy'dog jump'lazy", "a"),
            ("\"running foxes\"", "a"),
            ("\"run fox\"", ""),
            ("\"foxes running\"", ""),
            ("\"foxes jump\"", ""),
            ("'over the lazy dog'", "a"),
            ("runn*", "a b"),
            ("*xes", "a"),
            ("*az*", "a"),
            ("the", ""),
            ("the fox", "a b"),
            ("", ""),
            ("@title:\"\"", "c"),
            ("fox -jump", "b"),
            ("-jump fox", "b"),
            ("fox ~jump", "a b"),
            ("jump lazy | ünter_wasser", "a c"),
            ("jump (lazy | ünter_wasser)", "a"),
        ],
    );
    index.assert_finds("VERBATIM", &[("run", ""), ("runs", "b")]);
    let index = Index::of_hashes("STOPWORDS 1 Fox SCHEMA title TEXT", &hashes);
    index.assert_finds("", &[("the", "a"), ("fox", "")]);
}

#[test]
fn tag_has_one_rule_for_backslashes_however_it_is_spelled() {
    let index = Index::of_hashes(
        "SCHEMA m TAG w TEXT",
        &["HSET a m ann@example.com", r#"HSET b m "ACME\\jo""#, r#"HSET c m 'New York' w "x\\-y""#],
    );
    index.assert_finds(
        r#"PARAMS 8 e "ann\\@example\\.com" j "ACME\\jo" b York x "x\\-y""#,
        &[
            ("@m:{$e}", "a"),
            ("-@m:{$e}", "b c"),
            (r#"@m:{"ACME\jo"}"#, "b"),
            (r"@m:{ACME\jo}", "b"),
            (r"@m:{ACME\\jo}", "b"),
            ("@m:{$j}", "b"),
            ("@m:{New $b}", "c"),
            ("@m:{ new   york | x }", "c"),
            ("@m:{new *}", "c"),
            ("$x", "c"),
        ],
    );
}

#[test]
fn typography_and_script_hide_no_word() {
    let index = Index::of_documents(
        "SCHEMA $[0] AS text TEXT $[0] AS tag TAG $[0] AS exact TAG CASESENSITIVE",
        &[
            "[\"she said “hello”—l’été\"]",
            "[\"\u{feff}Folding\u{a0}bike\"]",
            "[\"Zu\u{308}rich\"]",
            "[\"使用Linux文件系统。か\u{3099}\"]",
            "[\"fried rice ids\"]",
            "[\"fry id\"]",
        ],
    );
    index.assert_finds(
        "",
        &[
            ("hello été", "a"),
            ("“hello”", "a"),
            ("fold\u{a0}bike", "b"),
            ("zürich @tag:{zürich} @exact:{Zürich}", "c"),
            ("文件 linux が", "d"),
            ("文件* 用linux文", "d"),
            ("件文", ""),
            ("fry", "e f"),
            ("ids", "e f"),
        ],
    );
}

#[test]
fn circle_has_the_places_within_its_radius() {
    // From Paris, London is 344 km away, and Berlin 878 km. The last two are 22 km apart.
    let index = Index::of_hashes(
        "SCHEMA g GEO",
        &[
            "HSET berlin g 13.405,52.52",
            "HSET london g '-0.1276 51.5072'",
            "HSET east g 179.9,0",
            "HSET west g -179.9,0",
        ],
    );
    index.assert_finds(
        "",
        &[
            ("@g:[2.3522 48.8566 340 km]", ""),
            ("@g:[2.3522 48.8566 345000 m]", "london"),
            ("@g:[2.3522 48.8566 550 MI]", "berlin london"),
            ("@g:[179.9 0 75000 ft]", "east west"),
            ("@g:[179.9 0 0 m]", "east"),
        ],
    );
}

#[test]
fn path_can_select_several_values() {
    let index = Index::of_documents(
        "SCHEMA $.t AS t TAG $..n AS n NUMERIC INDEXMISSING $.w[*] AS w TEXT $.g AS g GEO",
        &[
            r#"{"t":["x,y","z",null],"n":1,"in":{"n":[5,7]},"w":["red fox","big dog"]}"#,
            r#"{"t":true,"n":null,"g":["1,1","50,50"]}"#,
            r#"{"t":"x"}"#,
            "17",
        ],
    );
    index.assert_finds(
        "",
        &[
            ("*", "a b c d"),
            ("@t:{x}", "c"),
            ("@t:{x,y} @t:{z}", "a"),
            ("@t:{true}", "b"),
            ("@n:[1 1] @n:[7 7]", "a"),
            ("@n:[2 4]", ""),
            ("ismissing(@n)", "c d"),
            ("fox dog", "a"),
            ("\"fox big\"", ""),
            ("@g:[50 50 1 km]", "b"),
        ],
    );
}

#[test]
fn value_that_does_not_fit_keeps_its_document_out() {
    let vector = "VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";
    let hashes = Index::of_hashes(
        &format!("SCHEMA n NUMERIC g GEO v {vector}"),
        &["HSET a n 1", "HSET b n one", "HSET c n nan", "HSET d g 200,0", "HSET e v short"],
    );
    let documents = Index::of_documents(
        &format!("SCHEMA $.n AS n NUMERIC $.t AS t TAG $.v AS v {vector}"),
        &[r#"{"n":1}"#, r#"{"n":"1"}"#, r#"{"t":1}"#, r#"{"t":{}}"#, r#"{"v":[1,2,3]}"#],
    );
    for index in [hashes, documents] {
        index.assert_finds("", &[("*", "a"), ("-@n:[5 5]", "a")]);
        assert_eq!(index.search("*", "").unwrap().rejected, 4);
    }
}

#[test]
fn vector_range_uses_the_nearest_vector_of_a_document() {
    let index = Index::of_documents(
        "SCHEMA $.v AS v VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 M 16",
        &[r#"{"v":[0,0.1]}"#, r#"{"v":[[9,9],[1,1]]}"#, r#"{"v":[3,4]}"#, "{}"],
    );
    index.assert_finds(
        &format!("PARAMS 2 v {}", blob(&[0.0, 0.0])),
        &[
            ("@v:[VECTOR_RANGE 2 $v]", "a b"),
            ("@v:[VECTOR_RANGE 1.99 $v]=>{$EPSILON: 0.5}", "a"),
            ("-@v:[VECTOR_RANGE 2 $v]", "c d"),
        ],
    );
}

/// A query, and for each of eight documents a bit that says whether it matches.
fn expression() -> impl Strategy<Value = (String, u8)> {
    let leaf = prop::sample::select(vec![
        ("@t:{one}".to_owned(), 0b1010_1010),
        ("@n:[1 1]".to_owned(), 0b1100_1100),
        ("word".to_owned(), 0b1111_0000),
        ("(*)".to_owned(), 0b1111_1111),
    ]);
    leaf.prop_recursive(5, 32, 3, |inner| {
        (inner.clone(), inner.clone(), inner, 0..4).prop_map(|((a, x), (b, y), (c, z), form)| {
            match form {
                0 => (format!("-{a}"), !x),
                1 => (format!("({a} {b})"), x & y),
                2 => (format!("({a} {b}|{c})"), x & y | z),
                _ => (format!("({a} | -{b} {c})"), x | !y & z),
            }
        })
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn operators_follow_boolean_logic((query, bits) in expression()) {
        let documents = Vec::from_iter((0..8).map(|bits| {
            let tag = ["zero", "one"][bits & 1];
            let word = ["other", "word"][bits >> 2];
            format!(r#"{{"t":"{tag}","n":{},"w":"{word}"}}"#, bits >> 1 & 1)
        }));
        let schema = "SCHEMA $.t AS t TAG $.n AS n NUMERIC $.w AS w TEXT";
        let keys = ["a", "b", "c", "d", "e", "f", "g", "h"].into_iter().enumerate();
        let expected = keys.filter(|(bit, _)| bits >> bit & 1 == 1).map(|(_, key)| key);
        let expected = Vec::from_iter(expected).join(" ");
        Index::of_documents(schema, &documents).assert_finds("DIALECT 2", &[(&query, &expected)]);
    }
}

#[test]
fn patterns_match_whatever_follows_them_or_their_last_letter() {
    let index = Index::of_documents(
        "SCHEMA $[0] AS tag TAG $[0] AS text TEXT",
        &[r#"["a@b.c"]"#, r#"["ΟΔΟΣΗΜΑ"]"#],
    );
    index.assert_finds("", &[("@tag:{ *.c | x }", "a"), ("@tag:{ΟΔΟΣ*}", "b"), ("ΟΔΟΣ*", "b")]);
    assert!(index.search("\"οδο\"*", "").unwrap_err().contains("not supported"));
}
