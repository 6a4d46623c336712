//! No schema or query lets one document take unbounded time or memory.

use super::{Index, words};
use crate::{Edition, Schema, Search};

const TOO_MUCH_WORK: &str = "exceeds the limit of 5000000 steps";

fn repeat(count: usize, separator: &str, item: impl Fn(usize) -> String) -> String {
    Vec::from_iter((0..count).map(item)).join(separator)
}

#[track_caller]
fn assert_refused(index: &Index, query: &str, options: &str, cause: &str) {
    let error = index.search(query, options).map(|results| results.total).unwrap_err();
    assert!(error.contains(cause), "{error}");
}

#[test]
fn values_that_a_schema_multiplies_are_counted() {
    let document = format!("[[{}]]", repeat(25_000, ",", |_| "0".into()));
    let schema = format!("SCHEMA $[{}] AS n NUMERIC", repeat(400, ",", |_| "0".into()));
    assert!(Index::of_documents(&schema, &[&document]).rejections().1.contains(TOO_MUCH_WORK));
    assert_eq!(Index::of_documents("SCHEMA $[0] AS n NUMERIC", &[&document]).ranked("*", ""), "a");

    let schema = format!("SCHEMA {}", repeat(1_000, " ", |n| format!("t AS t{n} TEXT")));
    let index = Index::of_hashes(&schema, &[&format!("HSET a t {}", "x".repeat(60_000))]);
    assert!(index.rejections().1.contains(TOO_MUCH_WORK));
}

#[test]
fn many_conditions_pass_a_large_value_once() {
    let document = format!(r#"{{"t":"{}"}}"#, "word,".repeat(200_000));
    let index = Index::of_documents("SCHEMA $.t AS text TEXT $.t AS tags TAG", &[document]);
    let search =
        |query: String| index.search_in(&index.shards, &[query.into(), "NOCONTENT".into()]);
    for query in [
        repeat(1_000, "|", |n| format!("x{n}")),
        format!("\"{} x\"", repeat(1_000, " ", |_| "word".into())),
        format!("@tags:{{{}}}", repeat(1_000, "|", |n| format!("x{n}*"))),
    ] {
        assert_eq!(search(query).unwrap().total, 0);
    }
    assert_eq!(search("word -x1 -x2 @tags:{\"x\"* | wo*}".into()).unwrap().keys(), "a");
}

#[test]
fn work_of_patterns_in_one_segment_has_a_limit() {
    let document = format!(r#"{{"t":"{}"}}"#, repeat(30_000, " ", |n| format!("w{n}")));
    let index = Index::of_documents("SCHEMA $.t AS t TEXT", &[document]);
    let patterns = repeat(1_000, "|", |n| format!("*x{n}"));
    let error = index.search_in(&index.shards, &[patterns.into()]).unwrap_err();
    assert!(error.contains("phrases, ranges and highlights exceeds the limit"), "{error}");
}

#[test]
fn paths_of_one_command_share_the_limit_of_regular_expressions() {
    let path = |n| format!("$[?@=~'{n}']");
    let word = |n| format!("\"{}\"", path(n));
    let fields = |count| repeat(count, " ", |n| word(n) + " TAG");
    for definition in [
        format!("ON JSON SCHEMA {}", fields(9)),
        format!("ON JSON SCORE_FIELD {} SCHEMA {}", word(8), fields(8)),
    ] {
        let error = Schema::parse(&words(&definition)).unwrap_err().to_string();
        assert!(error.contains("limit of 8 regular expressions"), "{error}");
    }
    let index = Index::of_documents("SCHEMA $[0] AS t TAG", &[r#"["1"]"#]);
    let returned = |count| format!("RETURN {count} {}", repeat(count, " ", word));
    assert_refused(&index, "*", &returned(9), "limit of 8 regular expressions");
    assert_eq!(index.search("*", &returned(8)).unwrap().content(0), format!("{}=1", path(1)));
}

#[test]
fn repeated_names_count_for_the_limits() {
    let index = Index::of_documents("SCHEMA $.t AS t TEXT", &["{}"]);
    let returned = format!("RETURN 1025 {}", "$.a ".repeat(1_025));
    assert_refused(&index, "*", &returned, "RETURN exceeds the limit of 1024 fields");
    assert_refused(&index, &format!("@{}t:x", "t|".repeat(1_024)), "", "limit of 1024 fields");
}

/// Without a check of the lengths, it takes hours.
#[test]
fn long_part_costs_nothing_in_shorter_words() {
    let document = format!(r#"{{"t":"{}"}}"#, "x,".repeat(400_000));
    let index =
        Index::of_documents("SCHEMA $.t AS text TEXT $.t AS tags TAG SEPARATOR ,", &[document]);
    let part = "y".repeat(200_000);
    assert_eq!(index.ranked(&format!("*{part}* | @tags:{{*{part}*}}"), ""), "");
}

#[test]
fn memory_of_a_search_covers_its_paths_and_its_repeated_parameters() {
    let schema = Schema::parse(&words("ON JSON SCHEMA $.t AS t TEXT")).unwrap();
    let memory =
        |line: &str| Search::parse(&schema, &words(line), Edition::Current).unwrap().memory_bytes;
    assert!(schema.memory_bytes + memory("word") < 16 << 10);
    assert!(memory(&format!("word RETURN 1 ${}", ".a".repeat(8_000))) > 8_000 * 100);
    let parameter = "x".repeat(1_000);
    assert!(memory(&format!("'{}' PARAMS 2 p {parameter}", "$p ".repeat(1_000))) > 2_000_000);
}
