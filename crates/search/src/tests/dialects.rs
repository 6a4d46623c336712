//! Where the dialects differ, and what changes with the format level.

use super::{Index, words};
use crate::{Edition, Schema, Search};

/// Two queries have the same meaning if they have the same tree.
fn tree(query: &str, options: &str, edition: Edition) -> String {
    let schema = Schema::parse(&words("SCHEMA t TEXT u TEXT g TAG n NUMERIC")).unwrap();
    let all = [vec![query.to_owned().into()], words(&format!("PARAMS 2 p x {options}"))].concat();
    format!("{:?}", Search::parse(&schema, &all, edition).unwrap().query)
}

#[test]
fn query_without_a_dialect_has_the_meaning_of_dialect_1() {
    for (first, second) in [
        ("@t:james brown", "@t:(james brown)"),
        ("@t:x y @u:z", "@t:(x y) @u:z"),
        ("@t:x|y", "@t:(x|y)"),
        ("@t:x \"y\"", "@t:x \"y\""),
        ("@t:x y*", "@t:x y*"),
        ("@t:x the y", "@t:x y"),
        ("@t:x 5 y 6", "@t:(x 5 y) 6"),
        ("@t:'shoes'", "@t:shoes"),
        ("x y | z w", "(x y) | (z w)"),
        ("x y | \"z\" w", "((x y) | \"z\") w"),
        ("@g:{x} @g:{y} | @g:{z}", "@g:{x} (@g:{y} | @g:{z})"),
        ("-x y", "-(x y)"),
        ("-x @g:{y}", "-(x @g:{y})"),
        ("-x | y", "-(x | y)"),
        ("-x -y \"z\"", "-x -y \"z\""),
        ("x | -\"y\" z", "x | -(\"y\" z)"),
        ("x ~-\"y\" ~z", "x ~(-\"y\") ~z"),
        ("~x -y", "~(x -y)"),
        ("x y=>{$weight: 2}", "(x y)=>{$weight: 2}"),
    ] {
        let expected = tree(second, "DIALECT 2", Edition::Current);
        assert_eq!(
            tree(first, "VERBATIM", Edition::Current),
            tree(second, "VERBATIM DIALECT 2", Edition::Current),
            "{first}"
        );
        assert_eq!(tree(first, "DIALECT 1", Edition::Current), expected, "{first}");
        assert_eq!(
            tree(first, "NOCONTENT", Edition::Level6),
            tree(first, "DIALECT 2", Edition::Current)
        );
    }
}

#[test]
fn query_that_dialect_1_lacks_is_read_as_dialect_2() {
    for query in ["-x $p", "-x @n>1", "-x @n:[1]", "-x @g:{\"y\"}", "-x @g:{$p}", "-x *"] {
        let second = tree(query, "DIALECT 2", Edition::Current);
        assert_eq!(tree(query, "NOCONTENT", Edition::Current), second, "{query}");
    }
}

#[test]
fn level_6_keeps_the_scores_and_sort_values_of_release_0_7() {
    let mut index = Index::of_hashes(
        "SCORE_FIELD rank SCHEMA w TEXT t TAG n NUMERIC",
        &[
            "HSET a w cities rank 2 n 9007199254740993",
            "HSET b w city t x rank 9 n 9007199254740992",
            "HSET c w other",
        ],
    );
    assert_eq!([index.ranked("city", ""), index.ranked("city", "SORTBY n")], ["b a", "b a"]);
    index.edition = Edition::Level6;
    assert_eq!(index.ranked("city", "SORTBY n"), "a b");
    let hits = index.search("city ~@t:{x}", "SCORER DISMAX").unwrap().hits;
    // Both of two documents have the word: ln(1 + 0.5 / 2.5).
    assert!(hits.iter().all(|(hit, _)| (hit.score - 0.182_322).abs() < 1e-6), "{hits:?}");
    assert!(index.search("city", "DIALECT 1").unwrap_err().contains("needs format level 7"));
}
